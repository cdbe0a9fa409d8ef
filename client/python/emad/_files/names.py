"""Matches the names of an EMA's tensors to those of the weights, when a checkpoint has renamed or prefixed them."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from .._base.own_names import WRAPPER_PARTS, canonical_name, without_wrappers

LIT_EMA = "model_ema."  # The key prefix of latent-diffusion's LitEma.

_DEPTH_MAX = 8

# Matches "ema" as a whole word between dots or underscores.
_MARK = re.compile(r"(?<![^._])ema(?![^._])", re.IGNORECASE)


def name_by(tensors: dict[str, torch.Tensor], weights: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Renames the keys of an EMA's `tensors` to the names of the matching `weights`.

    This handles keys that are list indices ("0", "1") or have lost their dots ("conv1weight", "conv1_weight"). If there
    is no unambiguous match, `tensors` is returned unchanged.
    """
    shapes = shapes_of(weights)
    if are_numbered(tensors):  # For example, score_sde stores its EMA as a list.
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
    """Returns whether the keys are list indices, such as "param.0" and "param.1", or "0" and "1"."""
    return bool(tensors) and all(name.rpartition(".")[2].isdecimal() for name in tensors)


def in_order(tensors: Mapping[str, torch.Tensor]) -> list[torch.Tensor]:
    return [tensors[name] for name in sorted(tensors, key=lambda name: int(name.rpartition(".")[2]))]


def _have_order(weights: Mapping[str, Any]) -> bool:
    """Returns whether the keys seem to be in module order, and not sorted by dtype and name as safetensors does."""
    rows = [(str(name), value.dtype) for name, value in weights.items() if isinstance(value, torch.Tensor)]
    return len(rows) < 2 or any(
        name > after and dtype == other for (name, dtype), (after, other) in itertools.pairwise(rows)
    )


def own_names(weights: Mapping[str, Any], shorts: Iterable[str], mark: str = "") -> dict[str, str]:
    """Maps EMA keys without dots back to parameter names, such as "conv1weight" to "conv1.weight".

    latent-diffusion's LitEma creates such keys. `shorts` are the keys, and `mark` is the text that replaced each dot,
    such as "" or "_". The names are relative to the submodule that was averaged. Returns {} if some key has no match
    in `weights`.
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
    """Returns whether no key contains a dot, as in the keys that LitEma creates."""
    return bool(tensors) and not any("." in name for name in tensors)


def have_lost_points(names: Iterable[str]) -> bool:
    """Returns whether a name runs a layer's name and its parameter's together, as "conv1weight" does."""
    return any(re.search(r"[^._/]weight$", name) for name in names)


def without_mark(prefix: str) -> str:
    """Returns the weights' key prefix for an EMA's prefix, such as "conv1." for "conv1_ema." or "conv1.ema."."""
    outer, point, name = prefix[:-1].rpartition(".")
    rest = "_".join(word for word in name.split("_") if word.lower() != "ema")
    parts = [part for part in f"{outer}{point}{rest}".split(".") if part and part not in WRAPPER_PARTS]
    return "".join(f"{part}." for part in parts)


def unmarked(name: str) -> Iterator[str]:
    """Yields the possible weight names for an EMA tensor's name.

    For example, it yields "net.w" for "net.w_ema", "net.w.ema", "net.ema_w" and "net_ema.w".
    """
    for mark in _MARK.finditer(name):
        begin, end = mark.span()
        if begin > 0:
            yield name[: begin - 1] + name[end:]
        if end < len(name):
            yield name[:begin] + name[end + 1 :]


def shapes_of(state: Mapping[Any, Any]) -> dict[str, Any]:
    """Maps each name, without wrapper prefixes such as "module.", to its shape, or to None for non-tensors."""
    return {canonical_name(str(name)): getattr(value, "shape", None) for name, value in state.items()}


def have_names(shapes: Mapping[str, Any], average: Mapping[str, torch.Tensor], prefix: str, least: float = 1.0) -> bool:
    """Returns whether the tensors of `average` appear in `shapes`, with the same shape and the key `prefix + name`.

    `least` is the fraction of the tensors that must match.
    """
    count = sum(shapes.get(prefix + name) == value.shape for name, value in average.items())
    return count > 0 and count >= least * len(average)


def prefix_of_weights(shapes: Mapping[str, Any], average: Mapping[str, torch.Tensor]) -> str | None:
    """Returns the prefix under which `shapes` has all of the EMA's names and shapes, or None if there is none."""
    first = next(iter(average), "")
    prefixes = (name[: -len(first)] for name in shapes if first and name.endswith(first))
    return next((prefix for prefix in prefixes if have_names(shapes, average, prefix)), None)


def have_shapes(shapes: Mapping[str, Any], average: Mapping[str, torch.Tensor]) -> bool:
    """Returns whether each EMA tensor can be paired with an entry of the same shape, ignoring names."""
    return not Counter(value.shape for value in average.values()) - Counter(shapes.values())


def keys_by_address(state: Any, depth: int = 0) -> Iterator[tuple[int, str]]:
    """Yields the address and the key of each tensor in nested dicts whose key has a part "module"."""
    for key, value in state.items() if isinstance(state, Mapping) and depth < _DEPTH_MAX else ():
        if not isinstance(value, torch.Tensor):
            yield from keys_by_address(value, depth + 1)
        elif "module." in str(key) and (address := _address_of(value)):
            yield address, key


def _address_of(tensor: torch.Tensor) -> int:
    return tensor.data_ptr() if type(tensor) in (torch.Tensor, torch.nn.Parameter) and not tensor.is_sparse else 0


def as_in_file(tensors: Mapping[str, torch.Tensor], keys: Iterable[tuple[int, str]]) -> dict[str, torch.Tensor]:
    """Gives tensors with canonical names the parts "module" back that their `keys` have, except those of wrappers."""
    endings: dict[tuple[int, str], str] = {}
    for address, key in keys:
        parts = key.split(".")
        for ending in (".".join(parts[begin:]) for begin in reversed(range(len(parts)))):
            endings[address, canonical_name(ending)] = ending
    if not endings:
        return dict(tensors)
    # canonical_names() has told tensors apart by "module_".
    plain = (canonical_name(re.sub(r"(?<![^.])module_(?=\.)", "module", name)) for name in tensors)
    names = (endings.get((_address_of(one), key), name) for key, (name, one) in zip(plain, tensors.items()))
    return dict(zip(without_wrappers(names), tensors.values()))
