// A second torch device whose memory is the host's, and whose kernels are the CPU's. It has the limits of both kinds
// of GPU: it refuses the CPU's tensors and generators, as CUDA does, and float64, as MPS does. As on CUDA, a value
// out of range in a kernel makes the device unusable.
#include <ATen/EmptyTensor.h>
#include <ATen/autocast_mode.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/convolution.h>
#include <ATen/ops/convolution_backward.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <regex>

extern "C" {
int64_t waits = 0;         // how often the CPU has needed a result of the device
int64_t fetched_bytes = 0; // by the CPU
int64_t copied_bytes = 0;  // within the device
int64_t assertions = 0;    // that kernels have tripped
int64_t has_float64 = 0;
}

namespace {
using namespace at;
using std::optional;

constexpr auto TYPE = DeviceType::PrivateUse1;
constexpr DispatchKeySet KEYS(DispatchKey::PrivateUse1);
constexpr size_t MAX_BYTES = size_t(1) << 32;
optional<Generator> generator;
thread_local int open_kernels = 0;  // A kernel's own copies are not counted.

struct Open {
  Open() { open_kernels++; }
  ~Open() { open_kernels--; }
};

struct Memory : Allocator {
  DataPtr allocate(size_t bytes) override {
    TORCH_CHECK_WITH(OutOfMemoryError, bytes <= MAX_BYTES, "simulated device out of memory");
    void* data = aligned_alloc(64, bytes / 64 * 64 + 64);
    return {data, data, free, Device(TYPE, 0)};
  }
  DeleterFnPtr raw_deleter() const override { return free; }
  void copy_data(void* target, const void* source, size_t bytes) const override { memcpy(target, source, bytes); }
} memory;
REGISTER_ALLOCATOR(TYPE, &memory);

struct Guard : c10::impl::DeviceGuardImplInterface {
  DeviceType type() const override { return TYPE; }
  Device exchangeDevice(Device) const override { return {TYPE, 0}; }
  Device getDevice() const override { return {TYPE, 0}; }
  void setDevice(Device) const override {}
  void uncheckedSetDevice(Device) const noexcept override {}
  Stream getStream(Device) const noexcept override { return Stream(Stream::DEFAULT, {TYPE, 0}); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  DeviceIndex deviceCount() const noexcept override { return 1; }
  void record(void**, const Stream&, DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks : PrivateUse1HooksInterface {
  Hooks() { RegisterPrivateUse1HooksInterface(this); }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
} hooks;

ScalarType supported(optional<ScalarType> type) {
  TORCH_CHECK_TYPE(has_float64 || dtype_or_default(type) != kDouble, "this device has no float64");
  return dtype_or_default(type);
}

Tensor make(IntArrayRef sizes, optional<ScalarType> type, optional<Layout>, optional<Device>, optional<bool>,
            optional<MemoryFormat> format) {
  return at::detail::empty_generic(sizes, &memory, KEYS, supported(type), format);
}

Tensor make_strided(IntArrayRef sizes, IntArrayRef strides, optional<ScalarType> type, optional<Layout>,
                    optional<Device>, optional<bool>) {
  return at::detail::empty_strided_generic(sizes, strides, &memory, KEYS, supported(type));
}

const Tensor& resized(const Tensor& tensor, IntArrayRef sizes, optional<MemoryFormat>) {
  if (tensor.sizes() == sizes) return tensor;
  tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  size_t bytes = (tensor.numel() + tensor.storage_offset()) * tensor.element_size();
  if (bytes > tensor.storage().nbytes()) {
    auto larger = memory.allocate(bytes);
    memcpy(larger.get(), tensor.storage().data(), tensor.storage().nbytes());
    tensor.storage().set_data_ptr_noswap(std::move(larger));
    tensor.storage().set_nbytes(bytes);
  }
  return tensor;
}

Tensor on_host(const Tensor& tensor) {
  if (tensor.is_cpu()) return tensor;
  return from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), tensor.options().device(kCPU));
}

Tensor copied(const Tensor& source, const Tensor& target, bool) {
  if (!open_kernels && target.is_cpu()) waits++;
  if (!open_kernels && target.is_cpu()) fetched_bytes += source.nbytes();
  if (!open_kernels && !target.is_cpu() && !source.is_cpu()) copied_bytes += source.nbytes();
  if (target.numel()) on_host(target).copy_(on_host(source));
  return target;
}

Tensor copied_resized(const Tensor& source, const Tensor& target) {
  return copied(source, target.resize_(source.sizes()), false);
}

Tensor& with_view(Tensor& tensor, Storage storage, int64_t offset, IntArrayRef sizes, IntArrayRef strides) {
  tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(sizes, strides, offset);
  return tensor;
}

Tensor& with_storage(Tensor& tensor, Storage storage) {
  return with_view(tensor, storage, 0, {int64_t(storage.nbytes() / tensor.element_size())}, {1});
}

void run_kernel(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  const auto& name = operation.schema().name();
  TORCH_CHECK(!assertions, "device-side assert triggered");
  bool takes_numbers = !name.starts_with("aten::_fused_");  // Those need even their counts of steps on the device.
  auto verify = [&](const Tensor& tensor) {
    bool is_number = tensor.defined() && !tensor.dim() && takes_numbers;
    TORCH_CHECK(!tensor.defined() || !tensor.is_cpu() || is_number, "tensors of two devices in ", name);
  };
  for (auto& argument : torch::jit::last(stack, operation.schema().arguments().size())) {
    if (argument.isTensor()) verify(argument.toTensor());
    if (argument.isTensorList()) {
      for (auto& tensor : argument.toTensorVector()) verify(tensor);
    }
    TORCH_CHECK(!argument.isGenerator(), "a generator of the CPU in ", name);
  }
  if (auto index = operation.schema().argumentIndexWithName("generator")) {
    torch::jit::peek(*stack, *index, operation.schema().arguments().size()) = generator;
  }
  waits += name == "aten::_local_scalar_dense" || name == "aten::equal" || name == "aten::nonzero";
  Open open;
  try {
    native::cpu_fallback(operation, stack);
  } catch (const c10::Error& error) {
    static const std::regex of_values("out of (bounds|range|DATA)|between 0 and 1|valid range|probability|p_in|offsets");
    assertions += std::regex_search(error.msg(), of_values) && !error.msg().starts_with("Dimension");
    throw;
  }
}

// The CPU has no kernels under the names that torch gives the convolutions of another device.
Tensor convolve(const Tensor& input, const Tensor& weight, const optional<Tensor>& bias, IntArrayRef stride,
                IntArrayRef padding, IntArrayRef dilation, bool transposed, IntArrayRef more, int64_t groups) {
  Open open;
  auto own_bias = bias && bias->defined() ? optional(on_host(*bias)) : std::nullopt;
  return convolution(on_host(input), on_host(weight), own_bias, stride, padding, dilation, transposed, more, groups)
      .to(input.device());
}

std::tuple<Tensor, Tensor, Tensor> convolve_back(const Tensor& slopes, const Tensor& input, const Tensor& weight,
                                                 IntArrayRef stride, IntArrayRef padding, IntArrayRef dilation,
                                                 bool transposed, IntArrayRef more, int64_t groups,
                                                 std::array<bool, 3> wanted) {
  Open open;
  auto [a, b, c] = convolution_backward(on_host(slopes), on_host(input), on_host(weight), slopes.size(1), stride,
                                        padding, dilation, transposed, more, groups, wanted);
  auto back = [&](const Tensor& each) { return each.defined() ? each.to(input.device()) : each; };
  return {back(a), back(b), back(c)};
}

TORCH_LIBRARY(simulated, library) {
  library.def("use_generator", [](optional<Generator> own) { generator = own; });
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&run_kernel>());
}

TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, library) { library.fallback(torch::CppFunction::makeFallthrough()); }

TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m) {  // The macros need this name.
  KERNEL_PRIVATEUSEONE(linear, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(conv1d, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(conv2d, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(scaled_dot_product_attention, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(layer_norm, fp32)
  KERNEL_PRIVATEUSEONE(cross_entropy_loss, fp32)
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", make);
  library.impl("empty_strided", make_strided);
  library.impl("resize_", resized);
  library.impl("_copy_from", copied);
  library.impl("_copy_from_and_resize", copied_resized);
  library.impl("as_strided", native::as_strided_tensorimpl);
  library.impl("view", native::view);
  library.impl("_reshape_alias", native::_reshape_alias);
  library.impl("convolution_overrideable", convolve);
  library.impl("convolution_backward_overrideable", convolve_back);
  library.impl("unfold", native::unfold);
  library.impl("set_.source_Storage", with_storage);
  library.impl("set_.source_Storage_storage_offset", with_view);
}
}  // namespace
