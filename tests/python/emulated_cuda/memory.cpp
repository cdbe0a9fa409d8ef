// Device memory, pinned memory, and copies. A copy with pageable memory makes the host wait, as in CUDA.
#include "state.hpp"

#include <unistd.h>

#include <memory>

using namespace emulated;

namespace
{

constexpr size_t STAGED_BYTES_MAX = 64 << 10;
constexpr int POPULATE_WRITE = 23; // for madvise(); older headers lack it

std::map<uintptr_t, Range>::iterator find(std::map<uintptr_t, Range> &ranges, const void *address)
{
	auto found = ranges.upper_bound((uintptr_t)address);

	if (found == ranges.begin() || (--found, (uintptr_t)address >= found->first + found->second.bytes))
		return ranges.end();
	return found;
}

enum Place { PAGEABLE, PINNED, DEVICE, INVALID };

// Also turns a device's address into that of its bytes.
Place place_of(char *&address, size_t bytes)
{
	if (address >= state.arena && address < state.arena + ARENA_BYTES) {
		auto found = find(state.on_device, address);

		if (found == state.on_device.end() || (uintptr_t)address + bytes > found->first + found->second.bytes)
			return INVALID;
		address += ARENA_BYTES;
		return DEVICE;
	}
	auto found = find(state.pinned, address);
	if (found == state.pinned.end())
		return PAGEABLE;
	return (uintptr_t)address + bytes > found->first + found->second.bytes ? INVALID : PINNED;
}

cudaError_t copy(Lock &lock, void *target, const void *source, size_t bytes, CUstream_st *stream)
{
	char *to = (char *)target, *from = (char *)source;

	if (!bytes)
		return cudaSuccess;
	const Place into = place_of(to, bytes), out_of = place_of(from, bytes);
	if (into == INVALID || out_of == INVALID)
		return fail(cudaErrorInvalidValue);
	if (into == DEVICE && out_of == DEVICE) {
		return enqueue(stream, {KERNEL, [=] { memmove(to, from, bytes); }});
	}
	const bool is_up = into == DEVICE, is_pageable = into == PAGEABLE || out_of == PAGEABLE;
	if (!is_up)
		(is_pageable ? counts.blocking_copies : counts.free_copies)++;
	if (is_pageable && stream->capture)
		return invalidate(stream->capture, cudaErrorStreamCaptureUnsupported);
	std::shared_ptr<std::vector<char>> staged; // CUDA takes a small upload from pageable memory at once
	if (is_up && is_pageable && bytes <= STAGED_BYTES_MAX)
		from = (staged = std::make_shared<std::vector<char>>(from, from + bytes))->data();
	const cudaError_t error =
		enqueue(stream, {is_up ? UPLOAD : DOWNLOAD, [=, staged = staged] { memcpy(to, from, bytes); }});
	if (is_pageable && !staged)
		await(lock, {stream, stream->queued});
	return error;
}

cudaError_t set_bytes(char *to, int value, size_t bytes, CUstream_st *stream)
{
	if (bytes && place_of(to, bytes) == INVALID)
		return fail(cudaErrorInvalidValue);
	return enqueue(stream, {KERNEL, [=] { memset(to, value, bytes); }});
}

} // namespace

extern "C" {

cudaError_t cudaMalloc(void **address, size_t bytes)
{
	BEGIN_CALL;
	REFUSE_DURING_CAPTURE;
	make_context(current_device);
	bytes += -bytes % GRAIN_BYTES;
	if (state.used[current_device] + bytes > DEVICE_BYTES || state.arena_used + bytes > ARENA_BYTES)
		return fail(cudaErrorMemoryAllocation);
	*address = state.arena + state.arena_used; // no address comes twice, so a late access to freed memory crashes
	mprotect((char *)*address + ARENA_BYTES, bytes, PROT_READ | PROT_WRITE);
	state.arena_used += bytes + GRAIN_BYTES;
	state.used[current_device] += bytes;
	state.on_device[(uintptr_t)*address] = {bytes, current_device, false};
	return cudaSuccess;
}

cudaError_t cudaFree(void *address)
{
	BEGIN_CALL;
	REFUSE_DURING_CAPTURE;
	make_context(current_device);
	if (!address)
		return cudaSuccess;
	if (!state.on_device.count((uintptr_t)address))
		return fail(cudaErrorInvalidValue);
	const Range range = state.on_device[(uintptr_t)address];
	await_device(lock, range.device);
	mmap((char *)address + ARENA_BYTES, range.bytes, PROT_NONE,
	     MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED, -1, 0);
	state.used[range.device] -= range.bytes;
	state.on_device.erase((uintptr_t)address);
	return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t *free, size_t *total)
{
	BEGIN_CALL;
	make_context(current_device);
	*total = DEVICE_BYTES;
	*free = *total - std::min(*total, state.used[current_device]);
	return cudaSuccess;
}

cudaError_t cudaHostAlloc(void **address, size_t bytes, unsigned)
{
	BEGIN_CALL;
	REFUSE_DURING_CAPTURE;
	make_context(current_device);
	*address = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
	if (*address == MAP_FAILED)
		return fail(cudaErrorMemoryAllocation);
	state.pinned[(uintptr_t)*address] = {bytes, current_device, false};
	return cudaSuccess;
}

cudaError_t cudaFreeHost(void *address)
{
	BEGIN_CALL;
	REFUSE_DURING_CAPTURE;
	make_context(current_device);
	await_device(lock, -1);
	auto found = state.pinned.find((uintptr_t)address);
	if (found == state.pinned.end() || found->second.is_registered)
		return fail(cudaErrorInvalidValue);
	munmap(address, found->second.bytes);
	state.pinned.erase(found);
	return cudaSuccess;
}

cudaError_t cudaHostRegister(void *address, size_t bytes, unsigned)
{
	BEGIN_CALL;
	REFUSE_DURING_CAPTURE;
	make_context(current_device);
	const uintptr_t begin = (uintptr_t)address, first = begin - begin % getpagesize();
	if (state.refuses_page_locks)
		return fail(cudaErrorMemoryAllocation);
	auto next = state.pinned.lower_bound(begin);
	if (find(state.pinned, address) != state.pinned.end() ||
	    (next != state.pinned.end() && next->first < begin + bytes))
		return fail(cudaErrorHostMemoryAlreadyRegistered);
	if (!bytes || madvise((void *)first, begin + bytes - first, POPULATE_WRITE) != 0) // read-only, or not mapped
		return fail(cudaErrorInvalidValue);
	state.pinned[begin] = {bytes, current_device, true};
	return cudaSuccess;
}

// It does not wait for copies, which the documentation does not promise: to unmap too early crashes.
cudaError_t cudaHostUnregister(void *address)
{
	BEGIN_CALL;
	REFUSE_DURING_CAPTURE;
	make_context(current_device);
	auto found = state.pinned.find((uintptr_t)address);
	if (found == state.pinned.end() || !found->second.is_registered)
		return fail(cudaErrorHostMemoryNotRegistered);
	state.pinned.erase(found);
	return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *found, const void *address)
{
	BEGIN_CALL;
	*found = {cudaMemoryTypeUnregistered, -2};
	if (auto there = find(state.on_device, address); there != state.on_device.end())
		*found = {cudaMemoryTypeDevice, there->second.device, (void *)address, nullptr};
	if (auto here = find(state.pinned, address); here != state.pinned.end())
		*found = {cudaMemoryTypeHost, here->second.device, (void *)address, (void *)address};
	return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t bytes, cudaMemcpyKind, cudaStream_t stream)
{
	BEGIN_CALL;
	return copy(lock, to, from, bytes, stream_of(stream));
}

cudaError_t cudaMemcpyPeerAsync(void *to, int, const void *from, int, size_t bytes, cudaStream_t stream)
{
	BEGIN_CALL;
	return copy(lock, to, from, bytes, stream_of(stream));
}

cudaError_t cudaMemcpy(void *to, const void *from, size_t bytes, cudaMemcpyKind)
{
	BEGIN_CALL;
	const cudaError_t error = copy(lock, to, from, bytes, stream_of(nullptr));
	return error ? error : ask_stream(lock, stream_of(nullptr), true);
}

cudaError_t cudaMemsetAsync(void *to, int value, size_t bytes, cudaStream_t stream)
{
	BEGIN_CALL;
	return set_bytes((char *)to, value, bytes, stream_of(stream));
}

cudaError_t cudaMemset(void *to, int value, size_t bytes)
{
	BEGIN_CALL;
	return set_bytes((char *)to, value, bytes, stream_of(nullptr));
}
}
