"""Layouts: how other libraries store an average, one row each: how it is recognised, read and written.

What is read becomes a Loaded: canonical names, tensors as they are stored, and what the state tells of count and
schedule. What a library does not store (AveragedModel its function, ema_pytorch its decay) is None there.
"""

from __future__ import annotations

import copy
import re
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Any, Callable, Dict, FrozenSet, List, Mapping, NamedTuple, Optional, Tuple

import torch

from .._models.members import named_parameters_in
from .. import _library
from .._errors import ArgumentError, ManifestError, ScheduleError
from .._models.modules import canonical_name, canonical_names, is_extra, unwrap
from .pickles import ModuleState
from .state_metadata import unlisted_in

# The keys that are stored by both libraries that store any, by the names of the schedules; with the daemon's defaults.
_DEFAULTS: Dict[str, Dict[str, float]] = {
    "torch-ema": {"decay": 0.995, "use_num_updates": 1},
    "k-diffusion": {"gamma": 1, "power": 1, "min": 0, "max": 1, "start_at": 0},
    "diffusers": {"decay": 0.9999, "min_decay": 0.0, "after": 0, "warmup": 0, "gamma": 1.0, "power": 2 / 3},
}
_DIFFUSERS_KEYS = {
    "decay": "decay", "min_decay": "min_decay", "update_after_step": "after", "use_ema_warmup": "warmup",
    "inv_gamma": "gamma", "power": "power",
}  # fmt: skip

# Keys of every schedule, which say how the daemon goes about it and not what the average is.
_COMMON_KEYS = frozenset(("form", "precision", "begin", "cadence", "snapshot", "keep"))

# The classes' own defaults. Their training scripts leave them alone, and no checkpoint says it where somebody has not.
_YOLO_SCHEDULE = "yolo:decay=0.9999,tau=2000"


@dataclass
class Loaded:
    """An average that was made elsewhere."""

    tensors: Dict[str, torch.Tensor]
    """By the model's own names, without wrappers. A list of parameters that nothing names has param.0, ..."""
    kind: str
    """The layout in which it was found, such as "averaged-model"."""
    updates: Optional[int] = None
    """How often it was updated; None where the state does not tell."""
    step: Optional[int] = None
    """The trainer's step, where the state tells."""
    schedule: Optional[str] = None
    """The schedule that continues it; None where the state does not tell, and nothing else is known of it."""
    buffers: FrozenSet[str] = field(default=frozenset())
    """The names of those tensors that are buffers, where a module told."""
    calls: Optional[float] = field(default=None, compare=False)
    """How far the schedule has come, where the state tells: their sum where snapshots had weights."""
    assumed: Optional[str] = field(default=None, compare=False)
    """The schedule that was taken because the state tells none: the default of the library's class, as for YOLO."""
    profile: Optional[str] = field(default=None, compare=False)
    """The EMA's name in a file that emad wrote."""
    rules: Optional[str] = field(default=None, compare=False)
    """Its rules for single tensors, such as "copy=*.running_mean"."""
    attributes: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """Its run's attributes."""

    @property
    def is_schedule_assumed(self) -> bool:
        """Whether the schedule is still the assumed one. Give the right one where the training had another."""
        return self.assumed is not None and self.schedule == self.assumed

    def __repr__(self) -> str:
        schedule = f"{self.schedule} (assumed)" if self.is_schedule_assumed else self.schedule
        facts = {"tensors": len(self.tensors), "updates": self.updates, "step": self.step, "schedule": schedule}
        told = [f"{key} {value}" for key, value in facts.items() if value is not None]
        return f"<emad.migrate.Loaded {self.kind}: {', '.join(told)}>"


Reader = Callable[[Mapping[str, Any], Optional[torch.nn.Module]], Loaded]
Writer = Callable[[Loaded, Optional[torch.nn.Module]], Any]


class Layout(NamedTuple):
    """One library's."""

    kind: str
    text: str
    matches: Callable[[Mapping[str, Any]], bool]
    read: Reader
    write: Writer


def named(state: Mapping[str, Any], prefix: str = "") -> Dict[str, torch.Tensor]:
    """The tensors of a state_dict whose names have a prefix, by their canonical names without it."""
    for name in getattr(state, "unread", ()):
        if f"{name}.".startswith(prefix):
            raise ArgumentError(
                f"the submodule '{name}' is pickled in an unknown way: save the model's state_dict(), and import that"
            )
    state = {**state, **unlisted_in(state)["values"]}
    own = {str(key)[len(prefix) :]: tensor for key, tensor in state.items() if str(key).startswith(prefix)}
    own = {name: tensor for name, tensor in own.items() if not name.endswith("_extra_state")}
    tensors: Dict[str, torch.Tensor] = {}
    firsts: Dict[str, str] = {}
    for full, name in canonical_names(own).items():
        if not isinstance(own[full], torch.Tensor):
            raise ArgumentError(
                f"'{prefix}{full}' in the state_dict is a {type(own[full]).__qualname__}; a tensor was expected. "
                "Remove that entry from the state_dict"
            )
        if name in tensors:
            raise ManifestError(
                f"'{prefix}{firsts[name]}' and '{prefix}{full}' of the state are both '{name}' once wrapper prefixes "
                "such as 'module.' are removed: delete or rename one of the two"
            )
        tensors[name], firsts[name] = own[full].detach(), full
    return tensors


def counts_of(updates: Any) -> Tuple[int, Optional[float]]:
    """What ModelEMA.state_dict() says of the count of updates, and of the sum of their weights where they had any."""
    if isinstance(updates, (tuple, list)):
        return int(updates[0]), float(updates[1])
    return int(updates), None


def specification(name: str, **values: float) -> str:
    """A schedule with those values that are not the daemon's defaults."""
    keys = [f"{key}={_number(value)}" for key, value in values.items() if value != _DEFAULTS[name].get(key)]
    return f"{name}:{','.join(keys)}" if keys else name


def _number(value: float) -> str:
    return str(int(value)) if value == int(value) else repr(float(value))


def _values_of(average: Loaded, name: str) -> Dict[str, float]:
    """The values of all keys of a schedule that must have this name."""
    given = (average.schedule or "").partition(";")[0]
    try:
        found, _, keys = (_library.schedule(given) if given else "").partition(":")
    except ScheduleError as error:
        raise ArgumentError(str(error)) from error
    if found != name:
        raise ArgumentError(
            f"the EMA's schedule ({average.schedule or 'unknown'}) cannot be exported to '{name}': pass "
            f"schedule='{name}:decay=...' (--schedule) with the decay that this library should continue with"
        )
    values = dict(_DEFAULTS[name])
    for pair in filter(None, keys.split(",")):
        key, _, value = pair.partition("=")
        key = _DIFFUSERS_KEYS.get(key, key)
        if key in values:
            values[key] = float(value)
        elif key not in _COMMON_KEYS:
            raise ArgumentError(
                f"the schedule key '{key}' cannot be exported to '{name}'; the supported keys are "
                f"{', '.join(values)}. Pass a schedule= that uses only those"
            )
    return values


def _count_of(average: Loaded) -> int:
    if average.updates is None:
        raise ArgumentError("the EMA's number of updates is unknown: pass updates=")
    return int(average.updates)


def _names_of(average: Loaded, module: Optional[torch.nn.Module]) -> Dict[str, str]:
    """The names in a state_dict of the module, by canonical names."""
    if module is None:
        return {name: name for name in average.tensors}
    names = {canonical: name for name, canonical in _names_in(module).items()}
    for name in average.tensors:
        if name not in names:
            raise ManifestError(
                f"tensor '{name}' of the EMA is not in the model passed as module=: pass the model that the EMA was "
                "created from"
            )
    return names


def _names_in(module: torch.nn.Module) -> Dict[str, str]:
    """The canonical names of its tensors, by those in its state_dict."""
    return canonical_names(name for name in unwrap(module).state_dict() if not is_extra(name))


def as_in(module: torch.nn.Module, tensors: Mapping[str, torch.Tensor]) -> Dict[str, torch.Tensor]:
    """With complex numbers where the module has them: the daemon, and files of it, have pairs of real ones."""
    own = unwrap(module).state_dict()
    complex_names = {canonical for name, canonical in _names_in(module).items() if _is_complex(own[name])}
    return {
        name: torch.view_as_complex(tensor.contiguous()) if name in complex_names and not _is_complex(tensor) else tensor
        for name, tensor in tensors.items()
    }


def _is_complex(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.is_complex()


def _state_of(average: Loaded, module: Optional[torch.nn.Module], prefix: str = "") -> "OrderedDict[str, torch.Tensor]":
    """A state_dict; what the average does not hold is the module's."""
    own = {} if module is None else unwrap(module).state_dict()
    return OrderedDict(
        (prefix + name, average.tensors[canonical] if canonical in average.tensors else own[name].detach())
        for canonical, name in _names_of(average, module).items()
    )


def _parameter_names(module: torch.nn.Module) -> List[str]:
    """The canonical names of its parameters, in their order."""
    names = _names_in(module)
    return [names[name] if name in names else canonical_name(name) for name, _ in named_parameters_in(unwrap(module))]


def list_read(parameters: Any, module: Optional[torch.nn.Module]) -> Dict[str, torch.Tensor]:
    """A list of parameters, by the names that they have in the module."""
    if module is None:
        names = [f"param.{index}" for index in range(len(parameters))]
    else:
        names = _parameter_names(module)
    if len(names) != len(parameters):
        raise ManifestError(
            f"the state holds {len(parameters)} parameters, but the module has {len(names)}: pass a module= that has "
            "exactly the parameters that were averaged"
        )
    return named(dict(zip(names, parameters)))


def _list_write(average: Loaded, module: Optional[torch.nn.Module]) -> List[torch.Tensor]:
    if module is not None:
        order = _parameter_names(module)
        for name in order:
            if name not in average.tensors:
                raise ManifestError(
                    f"parameter '{name}' of the model passed as module= is not in the EMA: pass the model that the "
                    "EMA was created from"
                )
    else:
        if not all(re.fullmatch(r"param\.\d+", name) for name in average.tensors):
            raise ArgumentError(
                "torch_ema and diffusers store the EMA in the order of model.parameters(), so this export needs the "
                "model: call emad.migrate.export() or save() with module=model"
            )
        order = sorted(average.tensors, key=lambda name: int(name[6:]))
    return [average.tensors[name] for name in order]


# The rows


def _yolo_parts(state: Mapping[str, Any]) -> Tuple[Any, Any]:
    """The average and its count of updates. A finished training puts the average into 'model' and forgets the rest.

    One that has an optimizer is not finished: without 'ema' it keeps no average.
    """
    is_finished = state.get("ema") is None and state.get("optimizer") is None
    average = state.get("model") if is_finished else state["ema"]
    if isinstance(average, tuple) and len(average) == 2:  # YOLOv5 4.0
        return average[0], average[1]
    return average, state.get("updates")


def _is_yolo(state: Mapping[str, Any]) -> bool:
    """With a count, or with a module in the place of the average; others call their averages 'ema' as well."""
    if "ema" not in state:
        return False
    average, _ = _yolo_parts(state)
    is_weights = isinstance(average, Mapping) and are_tensors(average)
    is_beside_model = isinstance(average, ModuleState) and "model" in state  # EDM's pickles have no such key
    return isinstance(average, torch.nn.Module) or is_beside_model or ("updates" in state and is_weights)


def _yolo_read(state: Mapping[str, Any], module: Optional[torch.nn.Module]) -> Loaded:
    average, updates = _yolo_parts(state)
    weights = average.state_dict() if isinstance(average, torch.nn.Module) else average
    if not isinstance(weights, Mapping):
        raise ArgumentError(
            "this is not a YOLO checkpoint: its 'ema' and 'model' are neither a module nor a state_dict. Use key= "
            "(--key) to name the entry that holds the weights"
        )
    count, calls = (None, None) if updates is None else counts_of(updates)
    return Loaded(named(weights), "yolo", count, schedule=_YOLO_SCHEDULE, calls=calls, assumed=_YOLO_SCHEDULE)


def _yolo_write(average: Loaded, module: Optional[torch.nn.Module]) -> Any:
    if module is None:
        return {"ema": _state_of(average, None), "updates": _count_of(average)}
    whole = copy.deepcopy(unwrap(module)).eval()
    whole.load_state_dict(_state_of(average, module), strict=False)
    return {"ema": whole, "updates": _count_of(average)}


def _timm_read(state: Mapping[str, Any], module: Optional[torch.nn.Module]) -> Loaded:
    if "state_dict_ema" not in state:
        return Loaded(named(state), "timm")
    schedule = None
    options = state.get("args")  # of timm's train.py
    decay = getattr(options, "model_ema_decay", None)
    if decay is not None:
        warmup = bool(getattr(options, "model_ema_warmup", False))
        schedule = f"timm:decay={float(decay)!r}" + (",warmup=1" if warmup else "")
    return Loaded(named(state["state_dict_ema"]), "timm", schedule=schedule)


def _timm_write(average: Loaded, module: Optional[torch.nn.Module]) -> Any:
    return _state_of(average, module, "module.")


def _diffusers_read(state: Mapping[str, Any], module: Optional[torch.nn.Module]) -> Loaded:
    return Loaded(
        list_read(state["shadow_params"], module),
        "diffusers",
        int(state["optimization_step"]),
        schedule=diffusers_schedule(state),
    )


def diffusers_schedule(state: Mapping[str, Any]) -> str:
    """That of an EMAModel's state, or of the configuration that it has saved."""
    return specification("diffusers", **{key: state[theirs] for theirs, key in _DIFFUSERS_KEYS.items()})


def _diffusers_write(average: Loaded, module: Optional[torch.nn.Module]) -> Any:
    values = _values_of(average, "diffusers")
    return {
        "decay": values["decay"],
        "min_decay": values["min_decay"],
        "optimization_step": _count_of(average),
        "update_after_step": int(values["after"]),
        "use_ema_warmup": bool(values["warmup"]),
        "inv_gamma": values["gamma"],
        "power": values["power"],
        "shadow_params": _list_write(average, module),
    }


def _torch_ema_read(state: Mapping[str, Any], module: Optional[torch.nn.Module]) -> Loaded:
    updates = state["num_updates"]
    schedule = specification("torch-ema", decay=state["decay"], use_num_updates=0 if updates is None else 1)
    # Without a count the decay is constant: it does not matter how many updates there were.
    return Loaded(list_read(state["shadow_params"], module), "torch-ema", updates or 0, schedule=schedule)


def _torch_ema_write(average: Loaded, module: Optional[torch.nn.Module]) -> Any:
    values = _values_of(average, "torch-ema")
    return {
        "decay": values["decay"],
        "num_updates": _count_of(average) if values["use_num_updates"] else None,
        "shadow_params": _list_write(average, module),
        "collected_params": None,
    }


def _ema_pytorch_read(state: Mapping[str, Any], module: Optional[torch.nn.Module]) -> Loaded:
    return Loaded(named(state, "ema_model."), "ema-pytorch", int(state["step"]))


def _ema_pytorch_write(average: Loaded, module: Optional[torch.nn.Module]) -> Any:
    updates = _count_of(average)
    state: "OrderedDict[str, torch.Tensor]" = OrderedDict(initted=torch.tensor(updates > 0), step=torch.tensor(updates))
    if module is not None:
        state.update((f"online_model.{name}", tensor) for name, tensor in unwrap(module).state_dict().items())
    state.update(_state_of(average, module, "ema_model."))
    return state


def _averaged_model_read(state: Mapping[str, Any], module: Optional[torch.nn.Module]) -> Loaded:
    return Loaded(named(state, "module."), "averaged-model", int(state["n_averaged"]))


def _averaged_model_write(average: Loaded, module: Optional[torch.nn.Module]) -> Any:
    state = OrderedDict(n_averaged=torch.tensor(_count_of(average)))
    state.update(_state_of(average, module, "module."))
    return state


def are_tensors(state: Mapping[str, Any]) -> bool:
    return bool(state) and all(
        isinstance(value, torch.Tensor) or str(name).endswith("_extra_state") for name, value in state.items()
    )


LAYOUTS = (
    Layout(
        "yolo",
        "a checkpoint of YOLOv5, YOLOv7 or Ultralytics ('ema', 'updates'), or emad.torch.ModelEMA.state_dict()",
        _is_yolo,
        _yolo_read,
        _yolo_write,
    ),
    Layout(
        "timm",
        "a checkpoint of timm ('state_dict_ema'), or ModelEmaV3.state_dict() ('module.*')",
        lambda state: isinstance(state.get("state_dict_ema"), Mapping)
        or (are_tensors(state) and all(str(name).startswith("module.") for name in state)),
        _timm_read,
        _timm_write,
    ),
    Layout(
        "diffusers",
        "EMAModel.state_dict() ('optimization_step', 'shadow_params'), or a directory of its save_pretrained()",
        lambda state: {"optimization_step", "shadow_params"} <= state.keys(),
        _diffusers_read,
        _diffusers_write,
    ),
    Layout(
        "torch-ema",
        "torch_ema's ExponentialMovingAverage.state_dict() ('num_updates', 'shadow_params')",
        lambda state: {"num_updates", "shadow_params"} <= state.keys(),
        _torch_ema_read,
        _torch_ema_write,
    ),
    Layout(
        "ema-pytorch",
        "ema_pytorch's EMA.state_dict() ('initted', 'step', 'ema_model.*')",
        lambda state: {"initted", "step"} <= state.keys() and any(name.startswith("ema_model.") for name in state),
        _ema_pytorch_read,
        _ema_pytorch_write,
    ),
    Layout(
        "averaged-model",
        "torch.optim.swa_utils' AveragedModel.state_dict() ('n_averaged', 'module.*')",
        lambda state: "n_averaged" in state and any(name.startswith("module.") for name in state),
        _averaged_model_read,
        _averaged_model_write,
    ),
    Layout(
        "state-dict",
        "a plain dict that maps names to tensors",
        are_tensors,
        lambda state, module: Loaded(named(state), "state-dict"),
        lambda average, module: _state_of(average, module),
    ),
)
