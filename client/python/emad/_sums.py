"""Averages made from files: posthoc and merge. No daemon is needed."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import pathlib
from ctypes import POINTER, byref, c_char_p
from typing import Any, Callable, Iterable, List, NamedTuple, Optional, Union

from . import _library
from ._base.abi import CMergeOptions, CPosthocOptions, CSum
from ._errors import ArgumentError, Error, error_from
from ._files.torch_files import is_torch_checkpoint, written_as_called
from ._warn import ResumeWarning, warn

Path = Union[str, "os.PathLike[str]"]
Progress = Callable[[int, int], Any]


class Part(NamedTuple):
    """One input file of `posthoc` or `merge`."""

    path: str
    """The file."""
    profile: str
    """As the file says, or ""."""
    std: float
    """The length of its EMA, as a fraction of the run; 0 from merge."""
    step: int
    """As the file says, or 0."""
    weight: float
    """All weights add up to 1; 0: the file was not needed."""


class Sum(NamedTuple):
    """The result of `posthoc` or `merge`."""

    parts: List[Part]
    """Oldest first."""
    step: int
    """The step of the result."""
    later: int
    """posthoc: how many snapshots of later steps were skipped."""
    by_step: bool
    """merge: the files were put in the order of their steps."""
    error: float
    """posthoc: how far the sum is from the requested EMA, as a fraction of it; merge: 0."""
    bytes: int
    """The size of the new file; 0 when none was written."""


def posthoc(
    paths: Union[Path, Iterable[Path]],
    output: Optional[Path],
    *,
    std: float,
    step: Optional[int] = None,
    model: Optional[str] = None,
    profile: Optional[str] = None,
    dtype: Optional[str] = None,
    progress: Optional[Progress] = None,
) -> Sum:
    """Post-hoc EMA: reconstructs an EMA of any length from snapshots of schedule `power`.

    paths: snapshots that the daemon kept, or exported files, or the directory of a model's snapshots.
    output: the safetensors file to write atomically; a .pt, .pth, .ckpt or .bin file is written by torch.save. None: only
    computes the weights.
    std: the EMA length as a fraction of the run, from 0.001 to 0.2886, for example 0.15.
    step: of the result, one that a snapshot has; None: the newest.
    model: files of other models in a directory are skipped; None: files of several models are an error.
    profile: the name in the new file; None: "posthoc".
    dtype: of its floating-point tensors: "F32", "bfloat16", ...; None: as in the files.
    progress: called periodically with the bytes read and the bytes in all; what it raises stops the writing.

    A `ResumeWarning` says if the run was resumed without the values of the snapshots' profiles.

    Karras et al., "Analyzing and Improving the Training Dynamics of Diffusion Models", section 3.
    """
    if isinstance(std, bool) or not isinstance(std, (int, float)):
        raise TypeError(f"std is {type(std).__name__}; expected a number")
    options = CPosthocOptions(
        std=std,
        step=_step(step),
        model=None if model is None else _library.text(model, "model"),
        profile=None if profile is None else _library.text(profile, "profile"),
        dtype=None if dtype is None else _library.text(dtype, "dtype"),
    )
    return _make("emad_posthoc", paths, output, options, progress)


def merge(
    paths: Iterable[Path],
    output: Optional[Path],
    *,
    shape: Optional[str] = None,
    weights: Optional[Iterable[float]] = None,
    profile: Optional[str] = None,
    dtype: Optional[str] = None,
    key: str = "",
    progress: Optional[Progress] = None,
) -> Sum:
    """Averages the weights of checkpoints.

    paths: safetensors files, files of torch.save, or directories of torch.distributed.checkpoint, with the same
    tensors, oldest first. Where all of them store a step, or their names differ only in numbers, they are put in that
    order. None of their code is run.
    output: as for posthoc. For files of torch.save it is a copy of the newest one, with the mean in the place of each
    copy of the weights; a name that ends in .safetensors gets the weights alone, and only then does dtype apply.
    shape: the learning rate decay to imitate: "linear" (the default) and "uniform" give the plain mean, and
    "minus-sqrt" weighs older checkpoints more.
    weights: your own ratio instead of a shape, such as [3, 1]: one number for each path, in the order of `paths`. They
    must not be negative, and are scaled to a sum of 1. Without them, a copy of another input and the result of an
    earlier merge are refused.
    key: the only part of PyTorch's checkpoints to average, such as "state_dict_ema". By default all parts that hold
    weights are averaged, and the logger "emad" names them at level INFO.
    profile ("merged"), dtype, progress: as for posthoc.

    A `ResumeWarning` says what was not averaged, and what to do before you use the result.

    "WSM: Decay-Free Learning Rate Schedule via Checkpoint Merging for LLM Pre-training".
    """
    paths = [paths] if isinstance(paths, (str, bytes, os.PathLike)) else list(paths)
    if weights is not None:
        if shape is not None:
            raise ArgumentError(
                "weights= and shape= both set how much each checkpoint counts in the average: pass only one of them"
            )
        if isinstance(weights, (str, bytes)):
            raise TypeError(f"weights is {type(weights).__name__}; expected a list of numbers")
        shape = "weights:" + ",".join(repr(float(weight)) for weight in weights)
    elif shape is None:
        shape = "linear"
    if any(is_torch_checkpoint(_as_path(path)) for path in paths):
        return _merge_torch(paths, output, shape, profile, dtype, key, progress)
    if key:
        raise ArgumentError(
            "key= applies only to PyTorch checkpoints; safetensors files are merged whole, so omit key="
        )
    options = CMergeOptions(
        shape=_library.text(shape, "shape"),
        profile=None if profile is None else _library.text(profile, "profile"),
        dtype=None if dtype is None else _library.text(dtype, "dtype"),
    )
    return _make("emad_merge", paths, output, options, progress)


def _merge_torch(
    paths: List[Path],
    output: Optional[Path],
    shape: str,
    profile: Optional[str],
    dtype: Optional[str],
    key: str,
    progress: Optional[Progress],
) -> Sum:
    from ._files.merged_files import Merge  # needs NumPy

    target = None if output is None else _as_path(output)
    try:
        merged = Merge([os.fsdecode(_path(path)) for path in paths], target, shape, dtype, key)
        size = 0 if target is None else merged.write(profile or "merged", progress)
    except OSError as error:
        if isinstance(error, Error) or not error.errno:
            raise
        raise error_from(-error.errno, errno.errorcode[error.errno], str(error)) from error
    logging.getLogger("emad").info("averaged: %s", ", ".join(f"'{key}'" for key in merged.selection.counts))
    for warning in merged.warnings:
        warn(warning, ResumeWarning)
    parts = [Part(path, "", 0.0, step, weight) for path, step, weight in merged.shares]
    return Sum(parts, parts[-1].step, 0, merged.is_by_step, 0.0, size)


def _as_path(path: Path) -> pathlib.Path:
    return pathlib.Path(os.fsdecode(_path(path)))


def _step(step: Optional[int]) -> int:
    if step is None:
        return 0
    if isinstance(step, bool) or not isinstance(step, int):
        raise TypeError(f"step is {type(step).__name__}; expected an int")
    if not 0 < step < 2**64:
        raise ValueError(f"step is {step}; it must be from 1 to {2**64 - 1}")
    return step


def _make(
    name: str,
    paths: Union[Path, Iterable[Path]],
    output: Optional[Path],
    options: Union[CPosthocOptions, CMergeOptions],
    progress: Optional[Progress],
) -> Sum:
    library = _library.load()
    names = [paths] if isinstance(paths, (str, bytes, os.PathLike)) else list(paths)
    array = (c_char_p * len(names))(*map(_path, names))
    raised: List[BaseException] = []
    options.progress = _library.progress_callback(progress, raised)
    found = POINTER(CSum)()
    with contextlib.nullcontext() if output is None else written_as_called(output) as file:
        arguments = array, len(names), None if file is None else _path(file), byref(options), byref(found)
        _library.call_with_progress(getattr(library, name), arguments, raised)
        try:
            made, warning = _sum(found.contents), library.emad_sum_warning(found)
        finally:
            library.emad_sum_free(found)
    if warning:
        warn(warning.decode(), ResumeWarning)
    return made if output is None else made._replace(bytes=os.path.getsize(output))


def _path(path: Path) -> bytes:
    encoded = os.fsencode(path)
    if b"\0" in encoded:
        raise ValueError("a path contains a NUL character")
    return encoded


def _sum(found: CSum) -> Sum:
    parts = [
        Part(os.fsdecode(part.path), part.profile.decode(errors="replace"), part.std, part.step, part.weight)
        for part in found.parts[: found.part_count]
    ]
    return Sum(parts, found.step, found.later_count, bool(found.is_by_step), found.error, found.file_bytes)
