"""Tensors as they are given: NumPy arrays and torch tensors, and where their values lie in memory.

Neither library is imported here. A torch tensor can only be given where torch has been imported already, so it is found
in sys.modules; the same for NumPy.
"""

from __future__ import annotations

import ctypes
import functools
import importlib
import math
import operator
import sys
from ctypes import byref, c_uint
from typing import Any, Dict, NamedTuple, Optional, Tuple

from . import _library
from ._errors import ManifestError

# By the names of safetensors: the number of enum emad_dtype, and the bytes of an element.
DTYPES = {
    "F64": (0, 8), "F32": (1, 4), "F16": (2, 2), "BF16": (3, 2), "F8_E4M3": (4, 1), "F8_E5M2": (5, 1),
    "I64": (6, 8), "I32": (7, 4), "I16": (8, 2), "I8": (9, 1), "U8": (10, 1), "BOOL": (11, 1),
}  # fmt: skip

# What NumPy and torch call them; bfloat16 and float8 arrays come from the ml_dtypes package.
_NAMES = {
    "float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16", "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2", "int64": "I64", "int32": "I32", "int16": "I16", "int8": "I8", "uint8": "U8",
    "bool": "BOOL",
}  # fmt: skip
_PLAIN = {short: long for long, short in _NAMES.items()}
FLOATS = frozenset(("F64", "F32", "F16", "BF16", "F8_E4M3", "F8_E5M2"))
_BY_NUMBER = {number: short for short, (number, _) in DTYPES.items()}

_ADAPT = "if the model has changed on purpose, call Client.trainer() again with resume='adapt'"
_NOWHERE = ctypes.create_string_buffer(8)  # stands for the memory of empty tensors


class Piece(NamedTuple):
    """The position of a rank's shard in the unsharded tensor."""

    shape: Tuple[int, ...]
    """The shape of the unsharded tensor."""
    offset: Tuple[int, ...]
    """Where the shard begins, per dimension; its extent is the shape of the array that is pushed."""


def torch_dtype(short: str) -> Any:
    """The torch dtype for a safetensors name, or None where this torch has no such type."""
    import torch

    return getattr(torch, _PLAIN.get(short, ""), None)


def numpy_dtype(short: str) -> Any:
    """The NumPy dtype for a safetensors name, or None. bfloat16 and float8 need the package ml_dtypes."""
    import numpy

    long = _PLAIN.get(short)
    if long not in ("bfloat16", "float8_e4m3fn", "float8_e5m2"):
        return None if long is None else numpy.dtype(long)
    try:
        return numpy.dtype(getattr(importlib.import_module("ml_dtypes"), long))
    except ImportError:
        return None


def is_native(tensor: Any) -> bool:
    """Whether it is a NumPy array or a torch tensor. _push/foreign.py converts the arrays of other frameworks."""
    return _is_torch(tensor) or _is_array(tensor)


def unaveraged_kind(tensor: Any) -> str:
    """Layout and dtype of a tensor whose values cannot be averaged, as packed ones; "" for all others."""
    if _is_array(tensor):
        return tensor.dtype.name if tensor.dtype.kind == "u" and tensor.dtype.name not in _NAMES else ""
    if not _is_torch(tensor) or hasattr(tensor, "to_local") or tensor.is_meta or tensor.is_complex():
        return ""
    is_dense = tensor.layout is sys.modules["torch"].strided
    return "" if is_dense and not tensor.is_quantized and dtype_is_known(tensor.dtype) else kind_text(tensor)


def is_opaque(tensor: Any) -> bool:
    """Whether a torch tensor is of a subclass that has no plain storage, as the quantized ones of torchao. DTensors do not count."""
    torch = sys.modules["torch"]
    if type(tensor) in (torch.Tensor, torch.nn.Parameter) or hasattr(tensor, "to_local") or tensor.device.type == "meta":
        return False
    try:
        return hasattr(tensor, "__tensor_flatten__") or (tensor.numel() > 0 and not tensor.data_ptr())
    except (RuntimeError, TypeError):
        return True


def opaque_error(name: str, tensor: Any) -> TypeError:
    return TypeError(
        f"tensor '{name}' is a {type(tensor).__name__}, a tensor subclass that cannot be averaged. Train it as a "
        "plain tensor, or freeze it with requires_grad_(False) so that ModelEMA skips it. With Client.trainer(), "
        "leave it out"
    )


def kind_text(tensor: Any) -> str:
    """Layout and dtype of a torch tensor, as in "sparse_coo float32"; without the layout for ordinary ones."""
    if is_opaque(tensor):
        return type(tensor).__name__
    kinds = [tensor.dtype] if tensor.layout is sys.modules["torch"].strided else [tensor.layout, tensor.dtype]
    return " ".join(str(kind).rpartition(".")[2] for kind in kinds)


@functools.cache
def _name_of(dtype: Any) -> str:
    return str(dtype).rpartition(".")[2]


@functools.cache
def dtype_is_known(dtype: Any) -> bool:
    """Whether tensors of that torch dtype can be averaged or carried along: as they are, or as pairs of real numbers."""
    name = _name_of(dtype)
    return {"complex32": "float16", "complex64": "float32", "complex128": "float64"}.get(name, name) in _NAMES


def is_complex(tensor: Any) -> bool:
    if _is_torch(tensor):
        return bool(tensor.is_complex())
    return _is_array(tensor) and tensor.dtype.kind == "c"


def local_part(tensor: Any) -> Any:
    """What this process has of a DTensor, unknown to autograd. Any other tensor is returned as it is."""
    if not hasattr(tensor, "to_local"):
        return tensor
    with sys.modules["torch"].no_grad():
        return tensor.to_local()


def as_real(tensor: Any) -> Any:
    """A complex tensor as pairs of real numbers, which can be averaged: they are a further dimension behind the others."""
    if not is_complex(tensor):
        return tensor
    if _is_torch(tensor):
        return sys.modules["torch"].view_as_real(tensor.detach().resolve_conj())
    dense = sys.modules["numpy"].ascontiguousarray(tensor)
    return dense.view(dense.real.dtype).reshape((*tensor.shape, 2))


def served_number(dtype: Any) -> int:
    """The number of enum emad_served_dtype for what was asked for: None (as kept), a name, a torch or NumPy dtype."""
    if dtype is None:
        return 0
    number = c_uint()
    _library.check(_library.load().emad_dtype_parse(_library.text(dtype_text(dtype, "dtype"), "dtype"), byref(number)))
    return number.value


def served_name(number: int) -> Optional[str]:
    """The safetensors name for a number of enum emad_served_dtype; None for 0, as kept."""
    return _BY_NUMBER[number - 1] if number else None


def kept_name(number: int) -> str:
    """The safetensors name for a number of enum emad_dtype."""
    return _BY_NUMBER[number]


def dtype_text(dtype: Any, what: str) -> str:
    """The name of a dtype that is given as a text, or as one of torch or NumPy. what: the argument's name, for the error."""
    if isinstance(dtype, str):
        return dtype.rpartition("torch.")[2]
    torch_kind, numpy = _kind("torch", "dtype"), sys.modules.get("numpy")
    if torch_kind is not None and isinstance(dtype, torch_kind):
        return str(dtype).rpartition(".")[2]
    is_scalar = numpy is not None and isinstance(dtype, type) and issubclass(dtype, numpy.generic)
    if is_scalar or (numpy is not None and isinstance(dtype, numpy.dtype)):
        found = numpy.dtype(dtype)
        return found.name if found.isnative else f"{found.name} in non-native byte order"
    raise TypeError(f"{what} is {dtype!r}; expected a name such as 'bf16', a torch.dtype or a NumPy dtype")


class Source:
    """One tensor of a registration: what it must look like, and where its values lie at present."""

    __slots__ = (
        "name", "dtype", "shape", "bytes", "address", "is_direct", "held", "origin", "seen", "stage", "native",
        "is_torch", "is_buffer",
    )  # fmt: skip

    def __init__(self, name: str, tensor: Any):
        if not isinstance(name, str):
            raise TypeError(f"a tensor's name is {name!r}, a {type(name).__name__}; expected a str")
        self.name = name
        self.dtype, self.shape = describe(name, tensor)
        self.bytes = DTYPES[self.dtype][1]
        for extent in self.shape:
            self.bytes *= extent
        self.address = 0
        self.is_direct = False  # address is that of the tensor itself, not of a copy
        self.held: Any = None  # owns the memory at address: it must live while the library may read it
        self.origin: Any = None  # owns the memory that the torch tensor had, so that no other tensor gets its address
        self.seen: Any = None  # the object that was given last
        self.stage: Any = None  # copies of tensors whose values do not lie here, or not densely
        self.native: Any = None  # the dtype object of seen
        self.is_torch = False
        self.is_buffer = False  # registered as a buffer, which emad_push_begin copies at once

    def is_unchanged(self, tensor: Any) -> bool:
        """Whether the values lie where they lay at the last take(). Cheap."""
        if tensor is not self.seen or not self.is_direct or tensor.dtype is not self.native:
            return False
        if tensor.shape != self.shape:
            return False
        # origin keeps the storage alive, so an equal address is the same storage and no other one in its place.
        # It may have been transposed in place, though.
        return tensor.data_ptr() == self.address and tensor.is_contiguous() if self.is_torch else _is_dense(tensor)

    def check(self, tensor: Any) -> None:
        """Compares a tensor with the registration. ManifestError, TypeError: its dtype or shape is another one."""
        try:
            dtype, shape = describe(self.name, tensor)
        except TypeError as error:
            if not unaveraged_kind(tensor) and not is_complex(tensor):
                raise
            raise TypeError(
                f"{error}; the EMA was created with this tensor as {self.dtype} {list(self.shape)}: {_ADAPT}"
            ) from None
        if dtype != self.dtype or shape != self.shape:
            raise ManifestError(
                f"tensor '{self.name}' is {dtype} {list(shape)}, but the EMA was created with {self.dtype} "
                f"{list(self.shape)}: "
                + _ADAPT
            )

    def take(self, tensor: Any) -> None:
        """Checks a tensor and finds its values.

        The memory of the tensor taken before is let go: no copy out of it may be under way.
        """
        self.check(tensor)
        self.is_torch = _is_torch(tensor)
        if self.is_torch:
            self._take_torch(tensor)
        else:
            self._take_array(tensor)
        self.seen = tensor
        self.native = tensor.dtype
        if not self.bytes:
            self.address = ctypes.addressof(_NOWHERE)
            self.is_direct = False

    def forget(self) -> None:
        """Lets go of all memory: the next take() begins anew. No copy out of it may be under way."""
        self.held = self.origin = self.seen = self.stage = None
        self.is_direct = False

    def _take_torch(self, tensor: Any) -> None:
        torch = sys.modules["torch"]
        # The detached tensor shares the memory, and keeps it alive if the caller gives the tensor other memory.
        self.origin = tensor = tensor.detach()
        self.is_direct = tensor.is_cpu and tensor.is_contiguous() and not tensor.is_neg()
        if self.is_direct:
            self.held = tensor
        else:
            is_pinned = _copies_itself(tensor)
            if not isinstance(self.stage, torch.Tensor):
                with torch.inference_mode(False):  # what is made in that mode could not be written to outside of it
                    self.stage = _pinned_like(tensor) if is_pinned else torch.empty(self.shape, dtype=tensor.dtype, device="cpu")
            if is_pinned:  # settle() waits once for all tensors
                from ._device.pieces import in_pieces  # the GPU gathers a piece that is not contiguous in memory of its own

                for target, value in in_pieces(self.stage, tensor):
                    target.copy_(value, non_blocking=True)
            else:
                self.stage.copy_(tensor)
            self.held = self.stage
        self.address = self.held.data_ptr()

    def _take_array(self, array: Any) -> None:
        numpy = sys.modules["numpy"]
        self.is_direct = isinstance(array, numpy.ndarray) and array.flags.c_contiguous
        if self.is_direct:
            self.held = array
        else:
            if not isinstance(self.stage, numpy.ndarray):
                self.stage = numpy.empty(self.shape, dtype=array.dtype)
            self.stage[...] = array
            self.held = self.stage
        self.address = self.held.__array_interface__["data"][0]


def settle(sources: "list[Source]") -> None:
    """Waits for copies from accelerators that are under way into the sources' memory."""
    for device in {source.seen.device for source in sources if source.is_torch and _copies_itself(source.seen)}:
        from ._device.accelerator import current_stream

        current_stream(device).synchronize()


def free_pinned(sources: "list[Source]") -> None:
    """Returns the pinned memory of the sources that were copied from accelerators to the system."""
    pinned = [source for source in sources if source.is_torch and source.seen is not None and _copies_itself(source.seen)]
    devices = {source.seen.device for source in pinned}
    for source in pinned:
        source.forget()
    for device in devices:
        from ._device.accelerator import free_cached_pinned

        free_cached_pinned(device)


def _pinned_like(tensor: Any) -> Any:
    from ._device.accelerator import pinned_bytes

    return pinned_bytes(tensor.device, tensor.numel() * tensor.element_size()).view(tensor.dtype).view(tensor.shape)


def _copies_itself(tensor: Any) -> bool:
    """Whether a tensor lies on a device that copies while the host goes on."""
    if tensor.is_cpu:
        return False
    from ._device.accelerator import has_streams  # which imports torch, as the caller has done

    return has_streams(tensor.device)


def describe(name: str, tensor: Any) -> Tuple[str, Tuple[int, ...]]:
    """The safetensors name of the dtype, and the shape. TypeError says what was given and what is accepted."""
    if _is_torch(tensor):
        _torch_check(name, tensor)
        long = _name_of(tensor.dtype)
    elif _is_array(tensor):
        long = tensor.dtype.name if tensor.dtype.isnative else f"{tensor.dtype.name} in non-native byte order"
    else:
        raise TypeError(
            f"tensor '{name}' is a {type(tensor).__module__}.{type(tensor).__qualname__}; expected a NumPy array, a "
            "torch.Tensor, or any array with __array__ or __dlpack__"
        )
    short = _NAMES.get(long)
    if short is None:
        raise TypeError(f"tensor '{name}' has dtype {long}; the supported dtypes are {', '.join(_NAMES)}")
    return short, tuple(tensor.shape)


def _torch_check(name: str, tensor: Any) -> None:
    torch = sys.modules["torch"]
    if hasattr(tensor, "to_local"):
        raise TypeError(
            f"tensor '{name}' is a DTensor: use emad.torch.ModelEMA for sharded models, or pass tensor.to_local() and "
            "give its offset with pieces="
        )
    if is_opaque(tensor):
        raise opaque_error(name, tensor)
    if tensor.layout is not torch.strided or tensor.is_meta or tensor.is_quantized:
        kind = "quantized" if tensor.is_quantized else f"{tensor.layout} on {tensor.device}"
        raise TypeError(
            f"tensor '{name}' is {kind}; expected a dense tensor that has values. Sparse, quantized and meta tensors "
            "cannot be averaged"
            + (": create the EMA after model.to_empty(), when the weights have values" if tensor.is_meta else "")
        )


def _kind(module: str, name: str) -> Optional[type]:
    """A class of a module; None while the module has not been imported, or another thread is about to."""
    return getattr(sys.modules.get(module), name, None)


def _is_torch(tensor: Any) -> bool:
    return isinstance(tensor, getattr(sys.modules.get("torch"), "Tensor", ()))


def _is_array(tensor: Any) -> bool:
    kind, scalar = _kind("numpy", "ndarray"), _kind("numpy", "generic")  # an array without dimensions becomes a scalar by `array + 1`
    return kind is not None and scalar is not None and isinstance(tensor, (kind, scalar))


def _is_dense(array: Any) -> bool:
    return bool(array.flags.c_contiguous)


def check_piece(source: Source, piece: Optional[Piece]) -> Optional[Piece]:
    """The piece as plain tuples. ValueError: the source's tensor is no such part of the whole one."""
    if piece is None:
        return None
    shape, offset = (tuple(operator.index(number) for number in numbers) for numbers in piece)
    if not len(shape) == len(offset) == len(source.shape):
        raise ValueError(
            f"the piece of tensor '{source.name}' has shape {list(shape)} and offset {list(offset)}, but the tensor "
            f"has {len(source.shape)} dimensions: in pieces=, give one size and one offset for each dimension"
        )
    for whole, begin, extent in zip(shape, offset, source.shape):
        if begin < 0 or begin + extent > whole:
            raise ValueError(
                f"the piece of tensor '{source.name}' at {list(offset)} with extent {list(source.shape)} does not fit "
                f"into {list(shape)}, the shape of the whole tensor: check its offset and shape in pieces="
            )
    return Piece(shape, offset)


def check_names(sources: "list[Source]", tensors: Dict[str, Any]) -> None:
    """Raises for the first name that only one of the two sides has."""
    for source in sources:
        if source.name not in tensors:
            raise ManifestError(
                f"tensor '{source.name}' is part of the EMA, but is missing from the {len(tensors)} tensors of this "
                f"update: {_ADAPT}"
            )
    known = {source.name for source in sources}
    for name in tensors:
        if name not in known:
            raise ManifestError(
                f"tensor '{name}' is in this update, but is not among the {len(sources)} tensors that the EMA was "
                f"created with: {_ADAPT}"
            )


@functools.lru_cache(maxsize=1024)
def strides_of(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the strides of a contiguous tensor."""
    return tuple(math.prod(shape[axis + 1 :]) for axis in range(len(shape)))
