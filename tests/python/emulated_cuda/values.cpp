// Gives kernels their results. Each CUDA operator first runs as it is, with its checks, allocations, copies and
// launches. If it launched a kernel itself, the CPU's operator is queued behind that in the same stream, on the same
// memory. The queued job holds addresses and no tensors, as a kernel does: memory that is freed too early gives wrong
// values.
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/InferenceMode.h>
#include <c10/cuda/CUDAStream.h>
#include <torch/library.h>

#include <set>

extern "C" {
size_t emulated_offset();
uint64_t emulated_launches();
void emulated_enqueue(int device, cudaStream_t stream, std::function<void()> *run);
}

namespace
{

thread_local uint64_t claimed; // of this thread's launches, those whose results are queued already

c10::IValue on_host(const c10::IValue &value, int &device)
{
	if (value.isDevice())
		return c10::Device(c10::kCPU);
	if (value.isGenerator())
		return {};
	if (value.isList() && !value.isIntList()) {
		c10::impl::GenericList members(value.toList().elementType());
		for (const c10::IValue &member : value.toListRef())
			members.push_back(on_host(member, device));
		return members;
	}
	if (!value.isTensor() || !value.toTensor().defined())
		return value;
	const at::Tensor &tensor = value.toTensor();
	if (!tensor.is_cuda()) // a number: a kernel gets it by value
		return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
	if (device < 0)
		device = tensor.get_device();
	char *address = tensor.numel() ? (char *)tensor.const_data_ptr() + emulated_offset() : nullptr;
	return at::from_blob(address, tensor.sizes(), tensor.strides(), at::TensorOptions(tensor.dtype()));
}

void store(const c10::IValue &target, const c10::IValue &value)
{
	if (target.isTensorList())
		for (size_t i = 0; i < target.toListRef().size(); i++)
			store(target.toListRef()[i], value.toListRef()[i]);
	if (!target.isTensor() || !target.toTensor().defined() || !value.toTensor().defined())
		return;
	if (!target.toTensor().is_alias_of(value.toTensor()) && target.toTensor().sizes() == value.toTensor().sizes())
		target.toTensor().copy_(value.toTensor());
}

// CUDA's operators take mixtures of dtypes that the CPU's refuse. Those that change no argument get a second try in
// float32.
void compute(const c10::OperatorHandle &op, torch::jit::Stack &stack)
{
	const torch::jit::Stack given = stack;

	try {
		op.callBoxed(stack);
	} catch (const c10::Error &) {
		if (op.schema().is_mutable())
			throw;
		for (c10::IValue &value : stack = given)
			if (value.isTensor() && value.toTensor().defined() && value.toTensor().is_floating_point())
				value = value.toTensor().to(at::kFloat);
		op.callBoxed(stack);
	}
}

// Where an operator reads a size or an answer back, it would read it from a kernel that did nothing. The host waits, as
// it does on a GPU, and computes all of it.
void compute_at_once(const c10::OperatorHandle &op, torch::jit::Stack &stack)
{
	c10::Device device = c10::kCPU;

	for (auto value = stack.end() - op.schema().arguments().size(); value != stack.end(); ++value)
		if (value->isTensor() && value->toTensor().is_cuda())
			device = value->toTensor().device(), *value = value->toTensor().cpu();
	op.callBoxed(stack);
	for (auto value = stack.end() - op.schema().returns().size(); value != stack.end(); ++value)
		if (value->isTensor())
			*value = value->toTensor().to(device);
}

struct WithValues final : c10::OperatorKernel {
	c10::SafeKernelFunction real;

	explicit WithValues(c10::SafeKernelFunction kernel) : real(std::move(kernel))
	{
	}

	void operator()(const c10::OperatorHandle &op, c10::DispatchKeySet keys, torch::jit::Stack *stack)
	{
		const std::string &name = op.schema().name();

		if (name == "aten::equal" ||
		    (op.hasTag(at::Tag::dynamic_output_shape) && !op.schema().is_mutable() && name != "aten::index"))
			return compute_at_once(op, *stack);
		std::vector<c10::IValue> given(stack->end() - op.schema().arguments().size(), stack->end());
		const uint64_t open = emulated_launches() - claimed;

		real.callBoxed(op, keys, stack);
		if (emulated_launches() - claimed == open)
			return;
		claimed = emulated_launches() - open;
		std::vector<c10::IValue> results(stack->end() - op.schema().returns().size(), stack->end());
		c10::InferenceMode plain;
		int device = -1;
		for (auto *values : {&results, &given})
			for (c10::IValue &value : *values)
				value = on_host(value, device);
		std::function<void()> run = [op, given, results] {
			c10::InferenceMode plain;
			torch::jit::Stack found = given;
			try {
				compute(op, found);
				for (size_t i = 0; i < results.size(); i++)
					store(results[i], found[i]);
			} catch (const c10::Error &error) {
				fprintf(stderr, "emulated CUDA: no values for %s: %s\n", op.schema().name().c_str(),
					error.what_without_backtrace());
				abort();
			}
		};
		emulated_enqueue(device, c10::cuda::getCurrentCUDAStream(device).stream(), &run);
	}
};

struct Silent : c10::WarningHandler {
	void process(const c10::Warning &) override
	{
	}
};

// Only CUDA has an operator of its own for this.
at::Tensor depthwise(const at::Tensor &input, const at::Tensor &weight, at::IntArrayRef,
		     const std::optional<at::Tensor> &bias, at::IntArrayRef stride, at::IntArrayRef padding,
		     at::IntArrayRef dilation)
{
	return at::convolution(input, weight, bias, stride, padding, dilation, false, {0, 0}, input.size(1));
}

} // namespace

TORCH_LIBRARY_IMPL(aten, CPU, library)
{
	library.impl("_conv_depthwise2d", depthwise);
}

extern "C" void emulated_values_begin()
{
	Silent silent; // PyTorch warns of each kernel that is overridden
	c10::WarningUtils::WarningHandlerGuard guard(&silent);
	auto &dispatcher = c10::Dispatcher::singleton();
	auto *library = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);

	for (const c10::OperatorName &name : dispatcher.getAllOpNames()) {
		const auto op = dispatcher.findSchema(name);

		if (!op || !name.name.starts_with("aten::") || name.name.starts_with("aten::empty"))
			continue;
		if (!op->hasKernelForDispatchKey(c10::DispatchKey::CUDA) &&
		    name.name + name.overload_name != "aten::copy_")
			continue;
		auto kernel = std::make_unique<WithValues>(op->getComputedKernelForDispatchKey(c10::DispatchKey::CUDA));
		const std::string full = name.name + (name.overload_name.empty() ? "" : "." + name.overload_name);
		library->impl(full.c_str(), torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
	}
}
