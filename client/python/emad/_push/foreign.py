"""Converts the arrays of other frameworks (JAX, TensorFlow, MLX, CuPy) to NumPy, through __array__ or DLPack."""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
from typing import Any

from .._tensors import is_native, numpy_dtype

_DLPACK_CPU = 1
_DLPACK_UINT = 1
_DLPACK_DTYPES = {4: "BF16", 10: "F8_E4M3", 12: "F8_E5M2"}  # The type codes in dlpack.h that NumPy rejects.


def native(tensors: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the tensors as NumPy arrays or torch tensors. Arrays on the CPU are not copied.

    Raises:
        TypeError: An array offers ``__array__`` or ``__dlpack__``, but cannot be read on the CPU.
    """
    if not isinstance(tensors, Mapping) or all(map(is_native, tensors.values())):
        return tensors
    return {name: _native(name, tensor) for name, tensor in tensors.items()}


def _native(name: str, tensor: Any) -> Any:
    if is_native(tensor):
        return tensor
    if isinstance(tensor, (list, tuple)):  # A list holds several shards of one tensor.
        return [_native(name, piece) for piece in tensor]
    failure = None
    for protocol, convert in (("__array__", _from_array), ("__dlpack__", _from_dlpack)):
        if hasattr(tensor, protocol):
            try:
                return convert(tensor)
            except (TypeError, ValueError, RuntimeError, BufferError) as error:
                # CuPy, for example, refuses __array__, so try the next protocol.
                failure = error
    if failure is None:
        return tensor  # describe() will reject this type with a helpful message.
    kind = f"{type(tensor).__module__}.{type(tensor).__qualname__}"
    raise TypeError(
        f"tensor '{name}' is a {kind} that cannot be read on the CPU: {failure}. Convert it to a NumPy array or a "
        "torch.Tensor"
    ) from failure


def _from_array(tensor: Any) -> Any:
    import numpy

    return numpy.asarray(tensor)


def _from_dlpack(tensor: Any) -> Any:
    import numpy

    if tensor.__dlpack_device__()[0] != _DLPACK_CPU:
        return numpy.from_dlpack(tensor, device="cpu")
    try:
        return numpy.from_dlpack(tensor)
    except (RuntimeError, BufferError):
        bits = _AsBits(tensor)
        if bits.dtype is None:
            raise
        return numpy.from_dlpack(bits).view(bits.dtype)


class _DLTensor(ctypes.Structure):
    """The first fields of struct DLTensor in dlpack.h."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("device", ctypes.c_int32 * 2),
        ("ndim", ctypes.c_int32),
        ("code", ctypes.c_uint8),
    )


class _AsBits:
    """Exports a bfloat16 or float8 tensor through DLPack as same-width unsigned integers, which NumPy accepts."""

    def __init__(self, tensor: Any) -> None:
        self._capsule = tensor.__dlpack__()
        pointer_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
            ("PyCapsule_GetPointer", ctypes.pythonapi)
        )
        header = _DLTensor.from_address(pointer_of(self._capsule, b"dltensor"))
        self.dtype = numpy_dtype(_DLPACK_DTYPES.get(header.code, ""))
        if self.dtype is not None:
            header.code = _DLPACK_UINT

    def __dlpack__(self, **_: Any) -> Any:
        return self._capsule

    def __dlpack_device__(self) -> tuple[int, int]:
        return _DLPACK_CPU, 0
