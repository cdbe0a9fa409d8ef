// Errors, two devices that describe themselves as an A100 does, and the few functions of the driver that PyTorch and
// emad call.
#include "state.hpp"

using namespace emulated;

namespace
{

int attribute(int which)
{
	switch (which) {
	case cudaDevAttrComputeCapabilityMajor:
		return 8;
	case cudaDevAttrComputeCapabilityMinor:
		return 0;
	case cudaDevAttrMultiProcessorCount:
		return 108;
	case cudaDevAttrWarpSize:
		return 32;
	case cudaDevAttrMaxThreadsPerBlock:
		return 1024;
	case cudaDevAttrMaxGridDimX:
		return INT32_MAX;
	case cudaDevAttrMaxSharedMemoryPerBlock:
		return 48 << 10;
	case cudaDevAttrMaxThreadsPerMultiProcessor:
		return 2048;
	default:
		return 1;
	}
}

struct ErrorText {
	cudaError_t code;
	const char *name, *text;
};
constexpr ErrorText ERRORS[] = {
	{cudaSuccess, "cudaSuccess", "no error"},
	{cudaErrorInvalidValue, "cudaErrorInvalidValue", "invalid argument"},
	{cudaErrorMemoryAllocation, "cudaErrorMemoryAllocation", "out of memory"},
	{cudaErrorInitializationError, "cudaErrorInitializationError", "initialization error"},
	{cudaErrorInvalidDevice, "cudaErrorInvalidDevice", "invalid device ordinal"},
	{cudaErrorInvalidResourceHandle, "cudaErrorInvalidResourceHandle", "invalid resource handle"},
	{cudaErrorNotReady, "cudaErrorNotReady", "device not ready"},
	{cudaErrorHostMemoryAlreadyRegistered, "cudaErrorHostMemoryAlreadyRegistered", "registered already"},
	{cudaErrorHostMemoryNotRegistered, "cudaErrorHostMemoryNotRegistered", "not registered"},
	{cudaErrorNotSupported, "cudaErrorNotSupported", "not supported"},
	{cudaErrorStreamCaptureUnsupported, "cudaErrorStreamCaptureUnsupported",
	 "not permitted while a stream captures"},
	{cudaErrorStreamCaptureInvalidated, "cudaErrorStreamCaptureInvalidated",
	 "an earlier error has invalidated the capture"},
	{cudaErrorStreamCaptureIsolation, "cudaErrorStreamCaptureIsolation",
	 "the capture would depend on work outside of it"},
	{cudaErrorCapturedEvent, "cudaErrorCapturedEvent", "the event was recorded in a capture"},
	{cudaErrorIllegalState, "cudaErrorIllegalState", "illegal state"},
};

ErrorText text_of(cudaError_t code)
{
	for (const ErrorText &error : ERRORS)
		if (error.code == code)
			return error;
	return {code, "cudaErrorUnknown", "unknown error"};
}

} // namespace

extern "C" {

cudaError_t cudaGetLastError()
{
	return std::exchange(last_error, cudaSuccess);
}

cudaError_t cudaPeekAtLastError()
{
	return last_error;
}

const char *cudaGetErrorName(cudaError_t error)
{
	return text_of(error).name;
}

const char *cudaGetErrorString(cudaError_t error)
{
	return text_of(error).text;
}

cudaError_t cudaDriverGetVersion(int *version)
{
	*version = CUDART_VERSION;
	return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int *version)
{
	*version = CUDART_VERSION;
	return cudaSuccess;
}

cudaError_t cudaGetDeviceCount(int *number)
{
	BEGIN_CALL;
	*number = DEVICE_COUNT;
	return cudaSuccess;
}

cudaError_t cudaGetDevice(int *device)
{
	BEGIN_CALL;
	*device = current_device;
	return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr which, int)
{
	*value = attribute(which);
	return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest)
{
	*least = 0;
	*greatest = -5;
	return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int *can, int, int)
{
	*can = 1;
	return cudaSuccess;
}

cudaError_t cudaDeviceEnablePeerAccess(int, unsigned)
{
	return cudaSuccess;
}

cudaError_t cudaSetDevice(int device)
{
	BEGIN_CALL;
	if (device < 0 || device >= DEVICE_COUNT)
		return fail(cudaErrorInvalidDevice);
	make_context(current_device = device); // since CUDA 12
	return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp *found, int)
{
	BEGIN_CALL;
	*found = {};
	strcpy(found->name, "emulated GPU");
	found->totalGlobalMem = DEVICE_BYTES;
	found->major = 8;
	found->multiProcessorCount = 108;
	found->warpSize = 32;
	found->maxThreadsPerBlock = found->maxThreadsDim[0] = found->maxThreadsDim[1] = 1024;
	found->maxThreadsDim[2] = 64;
	found->maxGridSize[0] = INT32_MAX;
	found->maxGridSize[1] = found->maxGridSize[2] = 65535;
	found->maxThreadsPerMultiProcessor = 2048;
	found->maxBlocksPerMultiProcessor = 32;
	found->regsPerBlock = found->regsPerMultiprocessor = 65536;
	found->sharedMemPerBlock = 48 << 10;
	found->sharedMemPerBlockOptin = found->sharedMemPerMultiprocessor = 160 << 10;
	found->l2CacheSize = 40 << 20;
	found->unifiedAddressing = found->canMapHostMemory = found->hostRegisterSupported = 1;
	return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize()
{
	BEGIN_CALL;
	make_context(current_device);
	for (auto *capture : state.captures)
		if (capture->streams[0]->device == current_device)
			return invalidate(capture, cudaErrorStreamCaptureUnsupported);
	await_device(lock, current_device);
	return cudaSuccess;
}

// ---- the driver -----------------------------------------------------------------------------------------------------

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *is_active)
{
	*flags = 0;
	*is_active = state.has_context[device];
	return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext *context)
{
	*context = (CUcontext)&state.has_context[current_device];
	return CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult, const char **text)
{
	*text = "an error of the emulated driver";
	return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode *mode)
{
	return CUresult(cudaThreadExchangeStreamCaptureMode((cudaStreamCaptureMode *)mode));
}

// PyTorch wants to find the functions for virtual memory, although it calls them for expandable segments only.
cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned, unsigned long long,
					     cudaDriverEntryPointQueryResult *result)
{
	*function = !strcmp(name, "cuGetErrorString") ? (void *)cuGetErrorString
						      : (void *)+[] { return CUDA_ERROR_NOT_SUPPORTED; };
	if (result)
		*result = cudaDriverEntryPointSuccess;
	return cudaSuccess;
}
}
