// Streams, events and graphs of the simulated accelerator.
//
// A stream is a thread with a queue. Operators, copies and events are jobs, and the host runs ahead of them, as it does
// of a GPU. Copies between host and device also need the copy engine of their direction. While a thread captures a graph,
// its jobs go into the graph, which puts them into a queue when it is replayed.
#pragma once

#include <ATen/core/GraphImplInterface.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/grad_mode.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <sys/types.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <cstdio>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

namespace simulated {

using c10::Device;
using c10::DeviceIndex;
using c10::Stream;
using Job = std::function<void()>;
constexpr auto KIND = c10::DeviceType::PrivateUse1;
constexpr int DEVICE_COUNT = 2;

struct Counters {
  std::atomic<int64_t> host_waits{0}, jobs{0}, free_copies{0}, blocking_copies{0};
};
inline Counters counters;

// Only the main thread's waits are of interest: those of others hold up no training.
inline void count_wait() {
  if (getpid() == gettid())
    counters.host_waits++;
}

// Jobs of a kind wait while their gate is closed, so that a test decides which of two things is late.
class Gate {
 public:
  void close(bool closed) {
    std::lock_guard<std::mutex> held(lock_);
    closed_ = closed;
    changed_.notify_all();
  }
  void pass() {
    std::unique_lock<std::mutex> held(lock_);
    changed_.wait(held, [this] { return !closed_; });
  }

 private:
  std::mutex lock_;
  std::condition_variable changed_;
  bool closed_ = false;
};
inline Gate download_gate, operator_gate;

// A GPU has one copy engine for each direction. It serves streams in the order in which they ask, whatever their priority, and stays
// with a stream as long as that has one copy directly behind another: https://github.com/meta-pytorch/torchrec/pull/4315
class CopyEngine {
 public:
  // Returns how many bytes the engine has copied for others meanwhile.
  size_t acquire() {
    std::unique_lock<std::mutex> held(lock_);
    const uint64_t ticket = tickets_++;
    const size_t before = copied_bytes_;
    changed_.notify_all();
    changed_.wait(held, [&] { return serving_ == ticket; });
    return copied_bytes_ - before;
  }
  // Ends a copy. A slow engine does not end it before another stream waits, so that a test decides who is late.
  void finish(size_t bytes) {
    std::unique_lock<std::mutex> held(lock_);
    is_copying = true;
    changed_.wait(held, [&] { return !is_slow_ || bytes <= SMALL_BYTES || tickets_ > serving_ + 1; });
    is_copying = false;
    copied_bytes_ += bytes;
  }
  void release() {
    std::lock_guard<std::mutex> held(lock_);
    serving_++;
    changed_.notify_all();
  }
  void slow(bool is_slow) {
    std::lock_guard<std::mutex> held(lock_);
    is_slow_ = is_slow;
    changed_.notify_all();
  }
  std::atomic<bool> is_copying{false};

 private:
  static constexpr size_t SMALL_BYTES = 16;  // of item(), which is never slow
  std::mutex lock_;
  std::condition_variable changed_;
  uint64_t tickets_ = 0, serving_ = 0;
  size_t copied_bytes_ = 0;
  bool is_slow_ = false;
};
inline CopyEngine download_engines[DEVICE_COUNT], upload_engines[DEVICE_COUNT];
inline std::atomic<size_t> item_waited_bytes{0};  // that were copied while the latest item() waited for the engine

// A bit for each device on which CUDA would have made a context, which takes hundreds of MiB there.
inline std::atomic<unsigned> touched_devices{0};
inline void touch(int device) { touched_devices |= 1u << device; }

// As with CUDA, a refused call leaves its error behind for the thread's next operator, unless somebody takes it before.
inline thread_local int last_error = 0;

inline thread_local std::vector<Job>* capture = nullptr;  // of the graph that this thread records

// As with CUDA, a thread that asks for an event spoils the graph that another one records, unless it has said that it may.
inline std::atomic<bool> is_spoiled = false;
inline thread_local bool spares_captures = false;

// What a job needs of a copy engine.
struct Transfer {
  CopyEngine* engine = nullptr;  // none: the job is no copy between host and device
  size_t bytes = 0;
  Gate* gate = nullptr;  // passed before the engine is asked for
  bool is_item = false;
};

class Queue {
 public:
  explicit Queue(int device) : device_(device) { std::thread([this] { run(); }).detach(); }
  void put(Job job, Transfer transfer = {}) {
    touch(device_);
    const int error = std::exchange(last_error, 0);
    TORCH_CHECK(!error, "simulated device: error ", error, ", which may be that of an earlier call");
    counters.jobs++;
    if (capture)
      return capture->push_back(std::move(job));
    std::lock_guard<std::mutex> held(lock_);
    jobs_.emplace_back(std::move(job), transfer);
    given_++;
    changed_.notify_all();
  }
  void wait() {
    TORCH_CHECK(!capture, "simulated device: a graph cannot be captured across a wait of the host");
    std::unique_lock<std::mutex> held(lock_);
    const uint64_t until = given_;
    if (done_ < until)
      count_wait();
    changed_.wait(held, [&] { return done_ >= until; });
  }
  bool is_idle() {
    std::lock_guard<std::mutex> held(lock_);
    return done_ == given_;
  }

 private:
  void run() {
    at::NoGradGuard no_grad;
    at::AutoDispatchBelowADInplaceOrView below;
    CopyEngine* engine = nullptr;  // that this stream has
    for (;;) {
      Job job;
      Transfer transfer;
      {
        std::unique_lock<std::mutex> held(lock_);
        changed_.wait(held, [this] { return !jobs_.empty(); });
        std::tie(job, transfer) = std::move(jobs_.front());
        jobs_.pop_front();
      }
      if (transfer.gate && !engine)
        transfer.gate->pass();
      const size_t waited_bytes = transfer.engine && !engine ? transfer.engine->acquire() : 0;
      if (transfer.is_item)
        item_waited_bytes = waited_bytes;
      engine = transfer.engine;
      try {
        job();
      } catch (const std::exception& error) {
        fprintf(stderr, "simulated device: a job failed: %s\n", error.what());
        abort();
      }
      job = nullptr;  // what it held is let go before anybody hears that it is done
      if (engine)
        engine->finish(transfer.bytes);
      std::lock_guard<std::mutex> held(lock_);
      if (engine && (jobs_.empty() || jobs_.front().second.engine != engine))
        std::exchange(engine, nullptr)->release();
      done_++;
      changed_.notify_all();
    }
  }

  const int device_;
  std::mutex lock_;
  std::condition_variable changed_;
  std::deque<std::pair<Job, Transfer>> jobs_;
  uint64_t given_ = 0, done_ = 0;
};

inline std::mutex queues_lock;
inline std::map<std::pair<int, int64_t>, Queue*> queues;  // never destroyed, like a driver's
inline std::atomic<int64_t> next_stream{1};
inline thread_local int current_device = 0;
inline thread_local int64_t current_stream[DEVICE_COUNT] = {};

inline Queue& queue_of(int device, int64_t stream) {
  std::lock_guard<std::mutex> held(queues_lock);
  Queue*& queue = queues[{device, stream}];
  if (!queue)
    queue = new Queue(device);
  return *queue;
}
inline Queue& queue_of(const Stream& stream) { return queue_of(stream.device_index(), stream.id()); }
inline int index_of(const Device& device) { return device.has_index() ? device.index() : current_device; }
inline Queue& current_queue(int device) { return queue_of(device, current_stream[device]); }

// What an event knows; the jobs that record it and wait for it hold it as well.
struct EventState {
  std::mutex lock;
  std::condition_variable changed;
  uint64_t recorded = 0, reached = 0;
  void reach(uint64_t version) {
    std::lock_guard<std::mutex> held(lock);
    reached = std::max(reached, version);
    changed.notify_all();
  }
  void wait(uint64_t version) {
    std::unique_lock<std::mutex> held(lock);
    changed.wait(held, [&] { return reached >= version; });
  }
};
using Event = std::shared_ptr<EventState>;

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return KIND; }
  DeviceIndex deviceCount() const noexcept override { return DEVICE_COUNT; }
  Device getDevice() const override { return Device(KIND, current_device); }
  void setDevice(Device device) const override { current_device = index_of(device); }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index_of(device); }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }

  Stream getStream(Device device) const override {
    return Stream(Stream::UNSAFE, Device(KIND, index_of(device)), current_stream[index_of(device)]);
  }
  Stream getDefaultStream(Device device) const override {
    return Stream(Stream::UNSAFE, Device(KIND, index_of(device)), 0);
  }
  Stream getNewStream(Device device, int) const override {
    touch(index_of(device));
    return Stream(Stream::UNSAFE, Device(KIND, index_of(device)), next_stream++);
  }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream exchangeStream(Stream stream) const override {
    Stream before = getStream(stream.device());
    current_stream[stream.device_index()] = stream.id();
    return before;
  }
  bool queryStream(const Stream& stream) const override { return queue_of(stream).is_idle(); }
  void synchronizeStream(const Stream& stream) const override { queue_of(stream).wait(); }
  void synchronizeDevice(const DeviceIndex device) const override {
    std::vector<Queue*> all;
    {
      std::lock_guard<std::mutex> held(queues_lock);
      for (auto& [key, queue] : queues)
        if (key.first == device)
          all.push_back(queue);
    }
    for (Queue* queue : all)
      queue->wait();
  }

  void record(void** event, const Stream& stream, const DeviceIndex, const c10::EventFlag) const override {
    if (!*event)
      *event = new Event(std::make_shared<EventState>());
    Event state = *static_cast<Event*>(*event);
    uint64_t version;
    {
      std::lock_guard<std::mutex> held(state->lock);
      version = ++state->recorded;
    }
    queue_of(stream).put([state, version] { state->reach(version); });
  }
  void block(void* event, const Stream& stream) const override {
    if (!event)
      return;
    TORCH_CHECK(!capture, "simulated device: a graph cannot wait for what is outside of it");
    Event state = *static_cast<Event*>(event);
    std::unique_lock<std::mutex> held(state->lock);
    const uint64_t version = state->recorded;
    held.unlock();
    queue_of(stream).put([state, version] { state->wait(version); });
  }
  bool isStreamCapturing(const Stream&) const override { return capture; }
  bool queryEvent(void* event) const override {
    is_spoiled = is_spoiled || !spares_captures;
    if (!event)
      return true;
    EventState& state = **static_cast<Event*>(event);
    std::lock_guard<std::mutex> held(state.lock);
    return state.reached >= state.recorded;
  }
  void synchronizeEvent(void* event) const override {
    if (queryEvent(event))
      return;
    count_wait();
    EventState& state = **static_cast<Event*>(event);
    std::unique_lock<std::mutex> held(state.lock);
    const uint64_t version = state.recorded;
    held.unlock();
    state.wait(version);
  }
  void destroyEvent(void* event, const DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
};

struct Graph final : at::GraphImplInterface {
  explicit Graph(const at::GraphImplArgs&) {}
  void capture_begin(at::MempoolId_t, at::GraphCaptureMode) override {
    TORCH_CHECK(!capture, "simulated device: a graph is being captured already");
    TORCH_CHECK(current_stream[current_device], "simulated device: the default stream cannot be captured");
    capture = &jobs;
    is_spoiled = false;
  }
  void capture_end() override {
    capture = nullptr;
    TORCH_CHECK(!is_spoiled, "simulated device: another thread has spoiled the graph");
  }
  void instantiate() override {}
  void replay() override {
    current_queue(current_device).put([all = jobs] {
      for (const Job& job : all)
        job();
    });
  }
  void reset() override { jobs.clear(); }
  at::MempoolId_t pool() const override { return {0, 0}; }
  void enable_debug_mode() override {}
  void debug_dump(const std::string&) override {}
  std::vector<Job> jobs;
};

}  // namespace simulated
