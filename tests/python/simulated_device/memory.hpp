// Memory of the simulated accelerator, and memory of the host that is page-locked for it.
//
// Device memory is a memfd mapped twice. The addresses that tensors have cannot be read or written by the host, which
// dies of trying, as with a GPU. The streams' threads reach the same pages through the second mapping.
#pragma once

#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <sys/mman.h>

#include "streams.hpp"

namespace simulated {

constexpr size_t ARENA_BYTES = size_t(2) << 30;
inline std::atomic<size_t> free_bytes{ARENA_BYTES};  // as the device tells it

class Arena {
 public:
  Arena() {
    const int fd = memfd_create("simulated-device", MFD_CLOEXEC);
    TORCH_CHECK(fd >= 0 && ftruncate(fd, ARENA_BYTES) == 0, "simulated device: no memory");
    device_ = (char*)mmap(nullptr, ARENA_BYTES, PROT_NONE, MAP_SHARED, fd, 0);
    inside_ = (char*)mmap(nullptr, ARENA_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE, fd, 0);
    close(fd);
  }
  // As PyTorch's allocator for CUDA: what is given back is reused at once, but only by the same stream.
  char* take(size_t bytes, int device) {
    const Block block{device, current_stream[device], (std::max<size_t>(bytes, 1) + 511) & ~size_t(511)};
    std::lock_guard<std::mutex> held(lock_);
    char* found;
    if (auto it = unused_.find(block); it != unused_.end()) {
      found = it->second;
      unused_.erase(it);
    } else {
      TORCH_CHECK(top_ + std::get<2>(block) <= ARENA_BYTES, "simulated device: out of memory");
      found = device_ + top_;
      top_ += std::get<2>(block);
    }
    blocks_[found] = block;
    allocated_[device].increase(std::get<2>(block));
    return found;
  }
  void give_back(char* address) {
    std::lock_guard<std::mutex> held(lock_);
    auto it = blocks_.find(address);
    unused_.insert({it->second, address});
    allocated_[std::get<0>(it->second)].decrease(std::get<2>(it->second));
    blocks_.erase(it);
  }
  c10::CachingAllocator::Stat allocated(int device) {
    std::lock_guard<std::mutex> held(lock_);
    return allocated_[device];
  }
  void reset_peak(int device) {
    std::lock_guard<std::mutex> held(lock_);
    allocated_[device].reset_peak();
  }
  void* inside(const void* address) { return address ? inside_ + ((const char*)address - device_) : nullptr; }

 private:
  using Block = std::tuple<int, int64_t, size_t>;  // device, stream, bytes
  char *device_, *inside_;
  size_t top_ = 0;
  std::mutex lock_;
  std::multimap<Block, char*> unused_;
  std::map<char*, Block> blocks_;
  c10::CachingAllocator::Stat allocated_[DEVICE_COUNT];
};
inline Arena& arena() {
  static auto* one = new Arena();
  return *one;
}

struct DeviceMemory final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    const Device device(KIND, current_device);
    touch(current_device);
    char* found = bytes ? arena().take(bytes, current_device) : nullptr;
    return {found, found, found ? &release : &c10::detail::deleteNothing, device};
  }
  static void release(void* block) { arena().give_back((char*)block); }
  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, size_t bytes) const override {
    current_queue(current_device).put([=] { memcpy(arena().inside(to), arena().inside(from), bytes); });
  }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr&, Stream) override {}
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(DeviceIndex device) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0] = arena().allocated(device);  // 0: of all pools together
    return stats;
  }
  void resetAccumulatedStats(DeviceIndex) override {}
  void resetPeakStats(DeviceIndex device) override { arena().reset_peak(device); }
  std::pair<size_t, size_t> getMemoryInfo(DeviceIndex) override { return {free_bytes, ARENA_BYTES}; }
};

// Ranges of host memory that copies may run to and from on their own.
class PageLocks {
 public:
  enum { SUCCESS = 0, REFUSED = 2, ALREADY_REGISTERED = 712, NOT_REGISTERED = 713 };
  int add(uintptr_t address, size_t bytes) {
    touch(current_device);
    std::lock_guard<std::mutex> held(lock_);
    if (refuses)
      return REFUSED;
    for (auto& [begin, length] : ranges_)
      if (address < begin + length && begin < address + bytes)
        return ALREADY_REGISTERED;
    ranges_[address] = bytes;
    return SUCCESS;
  }
  int remove(uintptr_t address) {
    std::lock_guard<std::mutex> held(lock_);
    return ranges_.erase(address) ? SUCCESS : NOT_REGISTERED;
  }
  bool holds(const void* address, size_t bytes) {
    std::lock_guard<std::mutex> held(lock_);
    auto it = ranges_.upper_bound((uintptr_t)address);
    if (it == ranges_.begin())
      return false;
    --it;
    return (uintptr_t)address + bytes <= it->first + it->second;
  }
  size_t count() {
    std::lock_guard<std::mutex> held(lock_);
    return ranges_.size();
  }
  std::atomic<bool> refuses{false};

 private:
  std::mutex lock_;
  std::map<uintptr_t, size_t> ranges_;
};
inline PageLocks page_locks;

struct PinnedMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    bytes = (std::max<size_t>(bytes, 1) + 4095) & ~size_t(4095);
    void* found = aligned_alloc(4096, bytes);
    const bool refuses = page_locks.refuses.exchange(false);  // that is of memory that others have made
    page_locks.add((uintptr_t)found, bytes);
    page_locks.refuses = refuses;
    return {found, found, &release, Device(c10::DeviceType::CPU)};
  }
  static void release(void* block) {
    page_locks.remove((uintptr_t)block);
    free(block);
  }
  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
};

inline DeviceMemory device_memory;
inline PinnedMemory pinned_memory;

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return DEVICE_COUNT; }
  void setCurrentDevice(DeviceIndex device) const override { current_device = device; }
  DeviceIndex getCurrentDevice() const override { return (DeviceIndex)current_device; }
  DeviceIndex exchangeDevice(DeviceIndex device) const override {
    return (DeviceIndex)std::exchange(current_device, device);
  }
  DeviceIndex maybeExchangeDevice(DeviceIndex device) const override {
    return device < 0 ? getCurrentDevice() : exchangeDevice(device);
  }
  // FSDP frees gathered weights, and gets their memory back, by resizing the storage. It needs none of the old values.
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t bytes) const override {
    c10::DeviceGuard guard(storage.device());
    storage.set_data_ptr_noswap(device_memory.allocate(bytes));
    storage.set_nbytes(bytes);
  }
  bool isPinnedPtr(const void* data) const override { return page_locks.holds(data, 1); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
};

}  // namespace simulated
