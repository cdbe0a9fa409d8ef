// A simulated accelerator for tests on machines without one: a PrivateUse1 backend of PyTorch on the CPU.
//
// It behaves as a GPU does where that matters to whoever moves tensors: streams run beside the host, a non_blocking copy
// to page-locked memory reads its source when its turn comes, one to other memory holds up the host. streams.hpp and
// memory.hpp have these parts; here are the operators, and what tests ask and set (simulated_...).
#include <ATen/core/Tensor.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/unfold_native.h>
#include <c10/core/DeviceGuard.h>
#include <ATen/EmptyTensor.h>
#include <ATen/InferSize.h>
#include <ATen/TensorUtils.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <torch/library.h>

#include "memory.hpp"

namespace simulated {
namespace {

bool is_ours(const at::Tensor& tensor) { return tensor.defined() && tensor.device().type() == KIND; }

// The tensor's memory as the streams' threads see it.
at::Tensor seen_inside(const at::Tensor& tensor) {
  auto options = at::TensorOptions().dtype(tensor.scalar_type()).device(at::kCPU);
  if (tensor.numel() == 0)
    return at::empty_strided(tensor.sizes(), tensor.strides(), options);
  void* first = (char*)tensor.storage().data() + tensor.storage_offset() * tensor.itemsize();
  return at::from_blob(arena().inside(first), tensor.sizes(), tensor.strides(), options);
}

// ---- any operator: the CPU's, as a job ------------------------------------------------------------------------------

using Change = std::function<at::Tensor(const at::Tensor&)>;

// An argument or a result with other tensors in it, for another device.
c10::IValue changed(const c10::IValue& value, const Change& change, const Device& device) {
  if (value.isTensor())
    return change(value.toTensor());
  if (value.isTensorList()) {
    c10::List<at::Tensor> list;
    for (const at::Tensor& tensor : value.toTensorVector())
      list.push_back(change(tensor));
    return list;
  }
  if (value.isOptionalTensorList()) {
    c10::List<std::optional<at::Tensor>> list;
    for (const std::optional<at::Tensor>& tensor : value.toOptionalTensorList())
      list.push_back(tensor ? std::optional<at::Tensor>(change(*tensor)) : std::nullopt);
    return list;
  }
  return value.isDevice() ? c10::IValue(device) : value;
}

// Tensors of the device as seen inside, those of the host as they are now.
at::Tensor for_job(const at::Tensor& tensor, int& device) {
  if (!tensor.defined())
    return tensor;
  if (is_ours(tensor)) {
    device = index_of(tensor.device());
    return seen_inside(tensor);
  }
  at::Tensor copy = tensor.dim() == 0 ? tensor.detach().clone() : tensor;
  copy.unsafeGetTensorImpl()->set_wrapped_number(tensor.unsafeGetTensorImpl()->is_wrapped_number());
  return copy;
}

at::Tensor for_shape(const at::Tensor& tensor) {
  if (!tensor.defined() || (tensor.device().is_cpu() && tensor.dim() == 0))
    return tensor;
  return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.options().device(at::kMeta));
}

struct Results {
  std::vector<c10::IValue> values;
  std::vector<std::pair<size_t, at::Tensor>> targets;  // by index: new tensors, which the job fills
  bool need_values = false;                            // their shapes depend on values, as nonzero()'s do
};

// Arguments that are written to are returned as they are; the meta device tells the shapes of all other results.
Results results_of(const c10::OperatorHandle& op, const std::vector<c10::IValue>& given, int device) {
  const auto& schema = op.schema();
  Results results;
  torch::jit::Stack told;
  for (size_t i = 0; i < schema.returns().size(); i++) {
    const auto* alias = schema.returns()[i].alias_info();
    int argument = -1;
    for (size_t k = 0; alias && k < given.size(); k++)
      if (const auto* other = schema.arguments()[k].alias_info(); other && *other == *alias)
        argument = (int)k;
    if (argument >= 0) {
      results.values.push_back(given[argument]);
      continue;
    }
    if (told.empty()) {
      for (const auto& value : given)
        told.push_back(changed(value, for_shape, at::kMeta));
      try {
        at::AutoDispatchBelowADInplaceOrView below;
        op.callBoxed(&told);
      } catch (const std::exception&) {
        return {{}, {}, true};
      }
    }
    if (!told[i].isTensor())
      return {{}, {}, true};
    at::Tensor made = told[i].toTensor();
    if (made.defined()) {
      made = at::empty_strided(made.sizes(), made.strides(), made.options().device(Device(KIND, device)));
      results.targets.emplace_back(i, seen_inside(made));
    }
    results.values.push_back(made);
  }
  return results;
}

// Operators such as abs() and arange() make an empty tensor, and leave it to their out= form to give that its size.
void resize_out(const c10::OperatorHandle& op, const std::vector<c10::IValue>& given) {
  if (given.empty() || !op.schema().arguments().back().is_out() || !given.back().isTensor() || given.back().toTensor().numel())
    return;
  torch::jit::Stack told;
  for (const auto& value : given)
    told.push_back(changed(value, for_shape, at::kMeta));
  const at::Tensor out = given.back().toTensor(), shape = told.back().toTensor();
  at::AutoDispatchBelowADInplaceOrView below;
  op.callBoxed(&told);
  out.set_(at::empty_strided(shape.sizes(), shape.strides(), out.options()));
}

void any_operator(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const size_t count = op.schema().arguments().size();
  const std::vector<c10::IValue> given(stack->end() - count, stack->end());
  resize_out(op, given);
  int device = current_device;
  torch::jit::Stack arguments;
  for (const auto& value : given)
    arguments.push_back(changed(value, [&](const at::Tensor& t) { return for_job(t, device); }, at::kCPU));
  const Results results = results_of(op, given, device);
  torch::jit::drop(*stack, count);
  Queue& queue = current_queue(device);
  if (!results.need_values) {
    queue.put([op, arguments, targets = results.targets] {
      operator_gate.pass();
      torch::jit::Stack made;
      for (const auto& value : arguments)  // lists of its own: a graph may run the job again
        made.push_back(changed(value, [](const at::Tensor& t) { return t; }, at::kCPU));
      op.callBoxed(&made);
      for (const auto& [i, target] : targets)
        if (made[i].toTensor().defined())
          target.copy_(made[i].toTensor());
    });
    stack->insert(stack->end(), results.values.begin(), results.values.end());
    return;
  }
  queue.wait();
  at::NoGradGuard no_grad;
  at::AutoDispatchBelowADInplaceOrView below;
  op.callBoxed(&arguments);
  const Device ours(KIND, device);
  for (auto& result : arguments)
    stack->push_back(changed(result, [&](const at::Tensor& t) { return t.defined() ? t.to(ours) : t; }, ours));
}

// ---- operators that are the device's own ----------------------------------------------------------------------------

// What comes next in one queue waits for what is in another one.
void wait_for(Queue& first, Queue& then) {
  const auto state = std::make_shared<EventState>();
  first.put([state] { state->reach(1); });
  then.put([state] { state->wait(1); });
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  const bool is_download = !is_ours(to), is_inside = is_ours(from) && is_ours(to);
  const at::Tensor& host = is_download ? to : from;
  const bool runs_free = is_inside || (non_blocking && page_locks.holds(host.data_ptr(), host.nbytes()));
  const int device = index_of(is_ours(from) ? from.device() : to.device());
  Queue& queue = current_queue(device);
  at::Tensor source = is_ours(from) ? seen_inside(from) : runs_free ? from : from.clone();
  at::Tensor target = is_ours(to) ? seen_inside(to) : to.detach();
  CopyEngine* engine = is_inside ? nullptr : &(is_download ? download_engines : upload_engines)[device];
  queue.put([=] { target.copy_(source); }, {engine, target.nbytes(), is_download ? &download_gate : &operator_gate});
  if (is_inside && from.device() != to.device())
    wait_for(queue, current_queue(index_of(to.device())));
  if (!is_download)
    return to;
  (runs_free ? counters.free_copies : counters.blocking_copies)++;
  if (!runs_free)
    queue.wait();
  return to;
}
at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) { return copy_from(from, to, false); }

at::Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> dtype,
                         std::optional<at::Layout>, std::optional<Device> device, std::optional<bool>) {
  c10::DeviceGuard guard(Device(KIND, index_of(device.value_or(Device(KIND)))));
  return at::detail::empty_strided_generic(size, stride, &device_memory, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                           dtype.value_or(at::kFloat));
}
at::Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                 std::optional<Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  c10::DeviceGuard guard(Device(KIND, index_of(device.value_or(Device(KIND)))));
  return at::detail::empty_generic(size, &device_memory, c10::DispatchKeySet(c10::DispatchKey::PrivateUse1),
                                   dtype.value_or(at::kFloat), format);
}

at::Scalar local_scalar(const at::Tensor& self) {
  const int device = index_of(self.device());
  Queue& queue = current_queue(device);
  queue.put([] {}, {.engine = &download_engines[device], .bytes = self.nbytes(), .is_item = true});
  queue.wait();
  return seen_inside(self).item();
}

at::Tensor view_of(const at::Tensor& self, c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<int64_t> offset) {
  auto made = at::detail::make_tensor<c10::TensorImpl>(c10::TensorImpl::VIEW, c10::Storage(self.storage()), self.key_set(),
                                                       self.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset.value_or(self.storage_offset()));
  return made;
}
at::Tensor view(const at::Tensor& self, c10::IntArrayRef size) {
  const auto found = at::infer_size_dv(size, self.numel());
  const auto stride = at::detail::computeStride(self.sizes(), self.strides(), found);
  TORCH_CHECK(stride, "view: not possible without a copy");
  return view_of(self, found, *stride, self.storage_offset());
}
at::Tensor reshape_alias(const at::Tensor& self, c10::IntArrayRef size, c10::IntArrayRef stride) {
  return view_of(self, size, stride, self.storage_offset());
}


// copy.deepcopy copies the storage and sets a new tensor on it.
at::Tensor& set_place(at::Tensor& self, at::Storage storage, int64_t offset, c10::IntArrayRef size, c10::IntArrayRef stride) {
  self.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  self.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride, offset);
  return self;
}
at::Tensor& set_all(at::Tensor& self, at::Storage storage) {
  const int64_t count = (int64_t)(storage.nbytes() / self.itemsize());
  return set_place(self, std::move(storage), 0, {count}, {1});
}
at::Tensor& set_alike(at::Tensor& self, const at::Tensor& other) {
  return set_place(self, other.storage(), other.storage_offset(), other.sizes(), other.strides());
}

}  // namespace

C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);
REGISTER_ALLOCATOR(KIND, &device_memory);

TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty_strided", &empty_strided);
  m.impl("empty.memory_format", &empty);
  m.impl("_copy_from", &copy_from);
  m.impl("_copy_from_and_resize", &copy_from_and_resize);
  m.impl("_local_scalar_dense", &local_scalar);
  m.impl("as_strided", &view_of);
  m.impl("view", &view);
  m.impl("unfold", &at::native::unfold);
  m.impl("_reshape_alias", &reshape_alias);
  m.impl("set_.source_Storage_storage_offset", &set_place);
  m.impl("set_.source_Storage", &set_all);
  m.impl("set_.source_Tensor", &set_alike);
  m.impl("record_stream", [](at::Tensor&, Stream) {});  // only FSDP calls it, which has one stream here
  m.impl("_foreach_copy_", torch::CppFunction::makeFromBoxedFunction<&any_operator>());  // fused, as for CUDA
}
TORCH_LIBRARY_IMPL(_, PrivateUse1, m) {
  m.fallback(torch::CppFunction::makeFromBoxedFunction<&any_operator>());
}

struct Start {
  Start() { at::RegisterPrivateUse1HooksInterface(new Hooks()); }
} start;

}  // namespace simulated

namespace at {
using SimulatedGraph = simulated::Graph;
REGISTER_GRAPH_IMPL(SIMULATED, SimulatedGraph);  // the name that the backend is given when it is loaded
}  // namespace at

extern "C" {
int simulated_page_lock(uintptr_t address, size_t bytes) {
  return simulated::last_error = simulated::page_locks.add(address, bytes);
}
int simulated_page_unlock(uintptr_t address) {
  simulated::touch(simulated::current_device);
  return simulated::last_error = simulated::page_locks.remove(address);
}
size_t simulated_page_lock_count() { return simulated::page_locks.count(); }
void simulated_page_locks_refuse(bool refuse) { simulated::page_locks.refuses = refuse; }
void simulated_downloads_hold(bool hold) { simulated::download_gate.close(hold); }
void simulated_operators_hold(bool hold) { simulated::operator_gate.close(hold); }
int simulated_captures_spare(int*) { return simulated::spares_captures = true, 0; }
void simulated_downloads_slow(bool slow) { simulated::download_engines[0].slow(slow); }
bool simulated_download_runs() { return simulated::download_engines[0].is_copying; }
size_t simulated_item_waited_bytes() { return simulated::item_waited_bytes; }
unsigned simulated_touched_devices() { return simulated::touched_devices.exchange(0); }
void simulated_free_bytes(size_t bytes) { simulated::free_bytes = bytes; }

// Counts since the last call: waits of the main thread for the device, jobs, copies to the host that did not hold it up,
// copies that did.
void simulated_counts(int64_t* counts) {
  simulated::Counters& counters = simulated::counters;
  counts[0] = counters.host_waits.exchange(0);
  counts[1] = counters.jobs.exchange(0);
  counts[2] = counters.free_copies.exchange(0);
  counts[3] = counters.blocking_copies.exchange(0);
}
}
