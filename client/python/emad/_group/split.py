"""Detects parameters that DeepSpeed or Megatron split into plain tensors of the same name and shape on all ranks.

The attributes of such a parameter show that it is split, but not where its shard belongs in the full tensor. So each
shard normally needs its own EMA. The exception is a Megatron model, whose sharded_state_dict() gives the positions. Its
shards form one EMA if all ranks give the EMA the same name.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch

from .._errors import ArgumentError
from .._models.members import named_parameters_in
from .._models.modules import Place, canonical_name, data_parallel_group, unwrap
from .._ranks import rendezvous
from .._ranks.boxes import is_dtensor
from .._ranks.meeting import warn_if_slow
from .copies import count_of, is_replicated

# How long a rank waits for the other ranks to announce the names of their EMAs. The wait is limited because some ranks
# may never create an EMA. A rank that announces a conflicting name after the timeout still gets an error.
_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.05


class Split(NamedTuple):
    """This rank's parameters that tensor or expert parallelism splits into plain tensors."""

    names: list[str]
    replicas: Any
    """The process group of the ranks with the same shard, or None if the model's wrappers do not provide it."""
    shard: int
    """The id of the shard, which is the lowest global rank known to hold it."""


def split_of(model: torch.nn.Module | None, places: Iterable[Place] = ()) -> Split | None:
    """Returns this rank's tensor- or expert-parallel parameters, or None if there are none.

    Pass `model` with its wrappers. For an EMA that has no model, pass its parameters as `places`.
    """
    if not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return None
    found: list[tuple[str, Any, Any]] = [(place.name, None, place.found()) for place in places]
    for path, layer in () if model is None else model.named_modules():
        own = named_parameters_in(layer, recurse=False)
        found += [(canonical_name(f"{path}.{key}" if path else key), layer, one) for key, one in own]
    world = torch.distributed.get_world_size()
    marked = {name: one for name, layer, one in found if _is_expert(one) or _is_slice(one, layer)}
    marked = {name: one for name, one in marked.items() if not (is_dtensor(one) and one.device_mesh.size() == world)}
    if not marked or world == 1:
        return None
    experts = {getattr(one, "group_name", None) for one in marked.values() if _is_expert(one)}
    if experts:
        # expert_data_parallel_group is an attribute of DeepSpeed's engine.
        groups = None if model is None else getattr(unwrap(model), "expert_data_parallel_group", None)
        replicas = groups.get(experts.pop()) if isinstance(groups, dict) and len(experts) == 1 else None
    else:
        replicas = None if model is None else data_parallel_group(model)
        if is_replicated(marked.values()) if replicas is None else replicas.size() == world:
            return None
    return Split(
        list(marked),
        replicas,
        torch.distributed.get_rank() if replicas is None else torch.distributed.get_global_rank(replicas, 0),
    )


def has_one_name(name: str) -> bool:
    """Returns whether all ranks create an EMA of this name. Every rank that calls this gets the same result."""
    store, world = rendezvous.store(), torch.distributed.get_world_size()
    if store is None or world == 1:
        return world == 1
    key = f"whole/{count_of('whole')}"
    if rendezvous.set_default(store, f"{key}/name", name).decode() != name:
        rendezvous.set_default(store, f"{key}/verdict", "no")
    elif store.add(f"{key}/ranks", 1) == world:
        rendezvous.set_default(store, f"{key}/verdict", "yes")
    deadline = time.monotonic() + _WAIT_SECONDS
    with warn_if_slow(
        "the EMA of a tensor- or expert-parallel model",
        lambda: f"the other ranks to create their EMAs, for up to {_WAIT_SECONDS:g} s",
    ):
        while not store.check([f"{key}/verdict"]) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
    return rendezvous.set_default(store, f"{key}/verdict", "no") == b"yes"


def refuse_early(parameters: Sequence[torch.Tensor], names: Sequence[str] | None, name: str | None) -> None:
    """Raises if ranks with different shards give their EMAs the same name.

    An EMA that does not register with the daemon in its constructor calls this there, to report the conflict early.

    Without Megatron, only expert parameters are checked. A parameter that is marked as tensor-parallel may still turn
    out to be replicated, once the script wraps the model in DDP.
    """
    table = {
        names[index] if names else str(index): one
        for index, one in enumerate(parameters)
        if _is_expert(one) or _megatron() is not None
    }
    split = split_of(None, [Place(key, table, key, False) for key in table])
    if split is not None:
        claim(split, name)


def _megatron() -> Any:
    state = sys.modules.get("megatron.core.parallel_state")
    return state if state is not None and state.model_parallel_is_initialized() else None


def _is_expert(parameter: Any) -> bool:
    return getattr(parameter, "allreduce", True) is False and getattr(parameter, "group_name", None) != "ep_size_1"


def _is_slice(parameter: Any, layer: Any) -> bool:
    """Returns whether tensor parallelism really splits a parameter.

    Megatron and Transformer Engine set the attribute even in a job without tensor parallelism.
    """
    if not (getattr(parameter, "tensor_model_parallel", False) or getattr(parameter, "model_parallel", False)):
        return False
    if (megatron := _megatron()) is not None:
        return bool(megatron.get_tensor_model_parallel_world_size() > 1)
    return getattr(layer, "tp_size", getattr(layer, "tp_world_size", None)) != 1


def refusal(parameter: str, cause: str) -> ArgumentError:
    return ArgumentError(
        f"parameter '{parameter}' is split among the ranks by expert or tensor parallelism, and {cause}. Give each shard an EMA with its "
        'own name, as in emad.torch.ModelEMA(model, name=f"run42/net-{rank}"), and save and load its state_dict() on each rank'
    )


def claim(split: Split, name: str | None) -> Any:
    """Claims the EMA name `name` for this rank's shard. Raises on all ranks if different shards claim the same name.

    Returns the process group of the ranks that share this rank's EMA, or None if it is not shared.
    """
    store, rank = rendezvous.store(), torch.distributed.get_rank()
    if name is None or store is None:
        return split.replicas
    call, key = f"split/{count_of('split')}", f"shard/{count_of(f'shard/{name}')}/{name}"
    if int(rendezvous.set_default(store, f"{key}/owner", str(split.shard))) != split.shard:
        store.add(f"{call}/refused", 1)
    store.add(f"{key}/{rank}", 1)
    store.add(call, 1)
    deadline = time.monotonic() + _WAIT_SECONDS
    with warn_if_slow(
        "the EMA of a tensor- or expert-parallel model",
        lambda: f"the other ranks to create their EMAs, for up to {_WAIT_SECONDS:g} s",
    ):
        while store.add(call, 0) < torch.distributed.get_world_size() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
    if store.add(f"{call}/refused", 0):
        raise refusal(split.names[0], "ranks with different shards have given the same name to their EMAs")
    return split.replicas if store.add(f"{key}/{split.shard}", 0) else None
