"""Unpickles NumPy arrays, scalars and dtypes as tensors and Python numbers.

NumPy's own unpickling is avoided, because it does not validate the memory layout that a pickle describes.
"""

from __future__ import annotations

from typing import Any

import torch

# Maps NumPy's type codes to torch dtype names.
_DTYPES = {
    "b1": "bool", "i1": "int8", "i2": "int16", "i4": "int32", "i8": "int64", "u1": "uint8", "u2": "uint16", "u4": "uint32",
    "u8": "uint64", "f2": "float16", "f4": "float32", "f8": "float64", "c8": "complex64", "c16": "complex128",
}  # fmt: skip


class Dtype:
    """Replaces numpy.dtype. It records the type code, such as "f4", and the byte order."""

    def __init__(self, code: Any) -> None:
        self.code = str(code).lstrip("<>|=")
        self._is_big = False

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._is_big = state[1] == ">"

    @property
    def torch_dtype(self) -> torch.dtype | None:
        return getattr(torch, _DTYPES.get(self.code, ""), None)

    def values(self, data: Any) -> torch.Tensor | None:
        """Converts bytes to a flat tensor. Returns None if PyTorch has no such dtype."""
        dtype = self.torch_dtype
        if dtype is None:
            return None
        if len(data) == 0:
            return torch.empty(0, dtype=dtype)
        found = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        if self._is_big:
            number_bytes = int(self.code[1:]) // (2 if dtype.is_complex else 1)
            found = found.reshape(-1, number_bytes).flip(1).reshape(-1)
        return found.view(dtype)


class Array:
    """Replaces numpy.ndarray while unpickling. Call value() afterwards."""

    _state: tuple[Any, ...] = ()

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._state = state[-4:]  # The state may start with a version number, which is dropped.

    def value(self) -> Any:
        """Returns the array as a tensor, or a list for an object array. Returns `self` if PyTorch lacks the dtype."""
        if not self._state:
            return self
        shape, dtype, is_fortran, data = self._state
        if isinstance(data, list):
            return data
        values = dtype.values(_bytes_of(data))
        if values is None:
            return self
        if not is_fortran:
            return values.reshape(shape)
        return values.reshape(shape[::-1]).permute(*reversed(range(len(shape)))).contiguous()


def _bytes_of(data: Any) -> Any:
    """Returns `data` as bytes. Pickles from Python 2 store bytes as strings."""
    return data.encode("latin1") if isinstance(data, str) else data


def _dtype(code: Any = "", *_: Any) -> Dtype:
    return Dtype(code)


def _reconstruct(*_: Any) -> Array:
    return Array()


def _from_buffer(buffer: Any, dtype: Dtype, shape: tuple[int, ...], order: str, *_: Any) -> Array:
    array = Array()
    array.__setstate__((shape, dtype, order == "F", buffer))
    return array


def _scalar(dtype: Dtype, data: Any = b"") -> Any:
    if dtype.code[:1] == "O":
        return data
    data = _bytes_of(data)
    if dtype.code[:1] == "U":
        return data.decode("utf-32-le", "replace").rstrip("\0")
    values = dtype.values(data)
    return data if values is None else values.item()


# Replacements for NumPy's constructors by (module, name), for NumPy 1 and 2. They are functions and not classes,
# because a pickle could modify a class for all later loads.
MAKERS: dict[tuple[str, str], Any] = {
    ("numpy", "dtype"): _dtype,
    **{(f"numpy.{core}.multiarray", "_reconstruct"): _reconstruct for core in ("core", "_core")},
    **{(f"numpy.{core}.multiarray", "scalar"): _scalar for core in ("core", "_core")},
    **{(f"numpy.{core}.numeric", "_frombuffer"): _from_buffer for core in ("core", "_core")},
}
