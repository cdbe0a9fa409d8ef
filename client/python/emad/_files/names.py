"""Names of an average's tensors, where a training has put others than those of the weights, or its own before them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from .._models.modules import WRAPPER_PARTS, canonical_name

LIT_EMA = "model_ema."  # where LitEma of latent-diffusion lies

_MARK = re.compile(r"(?<![^._])ema(?![^._])", re.IGNORECASE)  # a word of a name


def name_by(tensors: dict[str, torch.Tensor], weights: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """An average whose names are numbers, or lack their points, by the names of the weights beside it where those can be no others."""
    shapes = shapes_of(weights)
    if are_numbered(tensors):  # as in score_sde
        buffers = ("running_mean", "running_var", "num_batches_tracked", "sigmas", "_extra_state")
        names = [name for name in shapes if name.rpartition(".")[2] not in buffers]
        values = in_order(tensors)
        is_same = [shapes[name] for name in names] == [tensor.shape for tensor in values]
        return dict(zip(names, values)) if is_same and _have_order(weights) else tensors
    if lack_points(tensors) and not all(name in shapes for name in tensors):
        for mark in ("_", ""):
            found = own_names(shapes, tensors, mark)
            if found:
                return {found[name]: tensor for name, tensor in tensors.items()}
    return tensors


def are_numbered(tensors: Mapping[str, Any]) -> bool:
    """Whether they are a list of parameters: "param.0", "param.1", or "0", "1"."""
    return bool(tensors) and all(name.rpartition(".")[2].isdecimal() for name in tensors)


def in_order(tensors: Mapping[str, torch.Tensor]) -> list[torch.Tensor]:
    return [tensors[name] for name in sorted(tensors, key=lambda name: int(name.rpartition(".")[2]))]


def _have_order(weights: Mapping[str, Any]) -> bool:
    """Whether they lie as in their module, where a weight is before its bias. Safetensors files have those of a dtype by their names."""
    rows = [(str(name), value.dtype) for name, value in weights.items() if isinstance(value, torch.Tensor)]
    return len(rows) < 2 or any(
        name > after and dtype == other for (name, dtype), (after, other) in zip(rows, rows[1:])
    )


def own_names(weights: Mapping[str, Any], shorts: Iterable[str], mark: str = "") -> dict[str, str]:
    """Names of parameters by what LitEma makes of them, without the prefix of the module that it averages, if that is not all.

    mark: what others put in the place of points.
    """
    others = {name: name.replace(".", mark) for name in map(str, weights) if not name.startswith(LIT_EMA)}
    first = next(iter(shorts), "")
    for name, short in others.items():
        if not short.endswith(first):
            continue
        starts = (0, *(at + 1 for at, letter in enumerate(name) if letter == "."))
        prefix = next((name[:at] for at in starts if name[at:].replace(".", mark) == first), None)
        if prefix is None:
            continue
        names = {
            full[len(prefix) :].replace(".", mark): full[len(prefix) :] for full in others if full.startswith(prefix)
        }
        if all(one in names for one in shorts):
            return names
    return {}


def lack_points(tensors: Mapping[str, torch.Tensor]) -> bool:
    """Whether they may have the names that LitEma makes, without the weights beside them that tell the others."""
    return bool(tensors) and not any("." in name for name in tensors)


def without_mark(prefix: str) -> str:
    """What the weights are called whose average is called so: "conv1." for "conv1_ema.", "encoder." for "encoder.ema."."""
    outer, point, name = prefix[:-1].rpartition(".")
    rest = "_".join(word for word in name.split("_") if word.lower() != "ema")
    parts = [part for part in f"{outer}{point}{rest}".split(".") if part and part not in WRAPPER_PARTS]
    return "".join(f"{part}." for part in parts)


def unmarked(name: str) -> Iterator[str]:
    """What a weight may be called whose average is called so: "net.w" for "net.w_ema", "net.w.ema", "net.ema_w" or "net_ema.w"."""
    for mark in _MARK.finditer(name):
        begin, end = mark.span()
        if begin > 0:
            yield name[: begin - 1] + name[end:]
        if end < len(name):
            yield name[:begin] + name[end + 1 :]


def shapes_of(state: Mapping[Any, Any]) -> dict[str, Any]:
    """By canonical names."""
    return {canonical_name(str(name)): getattr(value, "shape", None) for name, value in state.items()}


def have_names(shapes: Mapping[str, Any], average: Mapping[str, torch.Tensor], prefix: str, least: float = 1.0) -> bool:
    """Whether others have the names and shapes of an average, or of a part of it, behind a prefix."""
    count = sum(shapes.get(prefix + name) == value.shape for name, value in average.items())
    return count > 0 and count >= least * len(average)


def prefix_of_weights(shapes: Mapping[str, Any], average: Mapping[str, torch.Tensor]) -> str | None:
    """Behind which prefix others have the same names and shapes; None: what is called an average is a part of the model."""
    first = next(iter(average), "")
    prefixes = (name[: -len(first)] for name in shapes if first and name.endswith(first))
    return next((prefix for prefix in prefixes if have_names(shapes, average, prefix)), None)


def have_shapes(shapes: Mapping[str, Any], average: Mapping[str, torch.Tensor]) -> bool:
    """Whether there is a tensor of the same shape for each, whatever it is called."""
    return not Counter(value.shape for value in average.values()) - Counter(shapes.values())
