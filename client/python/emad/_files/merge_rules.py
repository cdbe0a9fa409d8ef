"""Applies libemad's rules of a merge, which safetensors files follow too, to PyTorch's checkpoints."""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .. import _library
from .._base import abi
from .stored_tensors import Dtype, StoredTensor

_WARNING_BYTES = 2048
_READER = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.POINTER(ctypes.c_void_p))
_CHECKSUM = ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.POINTER(ctypes.c_uint64)
)


def _encoded(name: str) -> bytes:
    return name.encode(errors="backslashreplace")


def _callback(kind: Any, function: Callable[..., int], raised: list[BaseException]) -> ctypes.c_void_p:
    """Wraps a function whose result libemad takes through the last argument. Its exception is put into `raised`."""

    def call(_context: Any, *arguments: Any) -> int:
        try:
            arguments[-1][0] = function(*arguments[:-1])
        except BaseException as error:  # noqa: BLE001  ctypes would drop it.
            raised.append(error)
        return len(raised)

    return ctypes.cast(kind(call), ctypes.c_void_p)


def inspect(path: os.PathLike[str], tensors: Mapping[str, StoredTensor]) -> tuple[dict[str, int], list[str]]:
    """Returns the emad_merge_rule of each tensor, and warnings."""
    rows = (abi.CMergeTensor * len(tensors))(
        *(
            abi.CMergeTensor(_encoded(name), one.dtype.name.encode(), len(one.shape), math.prod(one.shape))
            for name, one in tensors.items()
        )
    )
    warning = ctypes.create_string_buffer(_WARNING_BYTES)
    _library.check(_library.load().emad_merge_inspect(os.fsencode(path), rows, len(rows), warning, len(warning)))
    return {name: row.rule for name, row in zip(tensors, rows)}, warning.value.decode().splitlines()


def compute(
    name: str,
    rule: int,
    terms: Sequence[tuple[str, Dtype, float]],
    dtype: Dtype,
    result: Any,
    read: Callable[[int], Any],
) -> None:
    """Fills the array `result` from the contiguous arrays that `read` gives for the terms: path, dtype and weight."""
    values = None
    raised: list[BaseException] = []

    def address_of(index: int) -> int:
        nonlocal values  # The array must outlive this call.
        values = read(index)
        return int(values.ctypes.data)

    rows = (abi.CMergeTerm * len(terms))(
        *(abi.CMergeTerm(os.fsencode(path), own.name.encode(), weight) for path, own, weight in terms)
    )
    reader = _callback(_READER, address_of, raised)
    piece = abi.CMergePiece(_encoded(name), rule, rows, len(rows), dtype.name.encode(), result.nbytes, reader)
    _library.call_with_progress(_library.load().emad_merge_values, (ctypes.byref(piece), result.ctypes.data), raised)
    values = None  # The callback is part of a reference cycle, which would keep the array until a collection.


def check_inputs(
    inputs: Sequence[tuple[str, int | None, bool]],
    shape: str,
    output: os.PathLike[str] | None,
    checksum: Callable[[int, int], int],
) -> None:
    """Raises if an input would count twice, or is the output. Each has its path, its step, and whether it is merged."""
    raised: list[BaseException] = []
    rows = (abi.CMergeInput * len(inputs))(
        *(
            abi.CMergeInput(os.fsencode(path), step is not None, step or 0, is_merged)
            for path, step, is_merged in inputs
        )
    )
    hasher = _callback(_CHECKSUM, checksum, raised)
    arguments = ctypes.byref(abi.CMergeInputs(rows, len(rows), hasher)), _library.text(shape, "shape")
    _library.call_with_progress(_library.load().emad_merge_check, (*arguments, output and os.fsencode(output)), raised)
