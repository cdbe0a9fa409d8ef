// Kernels and cuBLAS. A launch takes its turn in the stream and does nothing; values.cpp computes the results.
#include "state.hpp"

using namespace emulated;

namespace
{

struct Launch {
	dim3 grid, block;
	size_t shared;
	void *stream;
};
thread_local Launch pending;

cudaError_t launch(cudaStream_t given)
{
	CUstream_st *stream = stream_of(given);

	if (stream->device != current_device)
		return fail(cudaErrorInvalidResourceHandle);
	launches++;
	return enqueue(stream, {KERNEL});
}

} // namespace

extern "C" {

void **__cudaRegisterFatBinary(void *)
{
	static void *handle;
	return &handle;
}

void __cudaRegisterFatBinaryEnd(void **)
{
}

void __cudaUnregisterFatBinary(void **)
{
}

void __cudaRegisterVar()
{
}

void __cudaRegisterFunction()
{
}

cudaError_t __cudaGetKernel(const void **kernel, const void *function)
{
	*kernel = function;
	return cudaSuccess;
}

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void *stream)
{
	pending = {grid, block, shared, stream};
	return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared, void **stream)
{
	*grid = pending.grid, *block = pending.block, *shared = pending.shared, *stream = pending.stream;
	return cudaSuccess;
}

cudaError_t cudaLaunchKernel(const void *, dim3, dim3, void **, size_t, cudaStream_t stream)
{
	BEGIN_CALL;
	return launch(stream);
}

cudaError_t __cudaLaunchKernel(const void *function, dim3 grid, dim3 block, void **given, size_t shared,
			       cudaStream_t stream)
{
	return cudaLaunchKernel(function, grid, block, given, shared, stream);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *how, const void *, void **)
{
	BEGIN_CALL;
	return launch(how->stream);
}

cudaError_t cudaFuncSetAttribute(const void *, cudaFuncAttribute, int)
{
	return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *number, const void *, int, size_t)
{
	*number = 2;
	return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *number, const void *, int, size_t, unsigned)
{
	*number = 2;
	return cudaSuccess;
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes *found, const void *)
{
	*found = {};
	found->maxThreadsPerBlock = 1024;
	found->ptxVersion = found->binaryVersion = 80;
	return cudaSuccess;
}

// ---- cuBLAS: a product is one kernel --------------------------------------------------------------------------------

static thread_local cudaStream_t blas_stream;

int cublasSetStream_v2(void *, cudaStream_t stream)
{
	blas_stream = stream;
	return 0;
}

int cublasLtMatmulAlgoGetHeuristic(void *, void *, void *, void *, void *, void *, void *, int, void *, int *found)
{
	*found = 1;
	return 0;
}

// clang-format off
#define DOES_NOTHING(name) int name() { return 0; }
#define MAKES_HANDLE(name) int name(void **handle) { *handle = malloc(1); return 0; }
#define FREES_HANDLE(name) int name(void *handle) { free(handle); return 0; }
#define GETS_MODE(name) int name(void *, int *mode) { return *mode = 0; }
#define MULTIPLIES(name) int name() { Lock lock(state.mutex); launch(blas_stream); return 0; }
MAKES_HANDLE(cublasCreate_v2)
MAKES_HANDLE(cublasLtMatmulDescCreate)
MAKES_HANDLE(cublasLtMatmulPreferenceCreate)
MAKES_HANDLE(cublasLtMatrixLayoutCreate)
FREES_HANDLE(cublasDestroy_v2)
FREES_HANDLE(cublasLtMatmulDescDestroy)
FREES_HANDLE(cublasLtMatmulPreferenceDestroy)
FREES_HANDLE(cublasLtMatrixLayoutDestroy)
GETS_MODE(cublasGetMathMode)
GETS_MODE(cublasGetPointerMode_v2)
DOES_NOTHING(cublasSetMathMode)
DOES_NOTHING(cublasSetPointerMode_v2)
DOES_NOTHING(cublasSetWorkspace_v2)
DOES_NOTHING(cublasLtMatmulDescSetAttribute)
DOES_NOTHING(cublasLtMatmulPreferenceSetAttribute)
DOES_NOTHING(cublasLtMatrixLayoutSetAttribute)
MULTIPLIES(cublasSgemm_v2)
MULTIPLIES(cublasDgemm_v2)
MULTIPLIES(cublasSgemv_v2)
MULTIPLIES(cublasDgemv_v2)
MULTIPLIES(cublasSdot_v2)
MULTIPLIES(cublasGemmEx)
MULTIPLIES(cublasSgemmEx)
MULTIPLIES(cublasSgemmStridedBatched)
MULTIPLIES(cublasGemmStridedBatchedEx)
MULTIPLIES(cublasDgemmStridedBatched)
MULTIPLIES(cublasDotEx)
MULTIPLIES(cublasLtMatmul)
// clang-format on
}
