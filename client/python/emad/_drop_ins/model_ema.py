"""ModelEMA: the class of that name in YOLOv5 and YOLOv7, with the average kept by the daemon."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import math
from typing import Any, Callable, Dict, Iterable, Mapping, Optional, Union

import torch

from .. import _library, _posthoc
from .._arguments import Guards, check_in_place, whole_number
from .._client import Client
from .given import number
from .module_average import ModuleAverage
from .pushed import in_each_step
from .schedules import Fixed, decay_of, fixed_error
from .._errors import LimitError, NoModelError, ProfileError
from .._files.layouts import counts_of
from .._models import modules
from .._models.loading import foreign_state
from .._models.modules import is_frozen, plain_attribute, rounds_fused, unwrap
from .._models.saving import as_model_saves
from .._warn import warn


class _Decay(float):
    """A decay that is also the function which .decay is in the original."""

    def __new__(cls, decay: float, *_: Any) -> _Decay:
        return super().__new__(cls, decay)

    def __init__(self, _decay: float, tau: float, schedule: Optional[str]) -> None:
        self._tau, self._schedule = tau, schedule

    def __call__(self, updates: float) -> float:
        if self._schedule is not None:
            raise TypeError(f"the decays are those of the schedule: `emactl explain {self._schedule}` lists them")
        return float(self) * (1 - math.exp(-updates / self._tau))


def _tells_third(construct: Any) -> Any:
    """Warns of a third argument without a name, which means one thing here and in YOLOv7, and another one elsewhere."""

    @functools.wraps(construct)
    def call(self: Any, *arguments: Any, **options: Any) -> None:
        if len(arguments) > 2:
            third = f"{number(arguments[2], 'updates'):.15g}"
            warn(
                f"the third argument of ModelEMA is updates, as in YOLOv7; in YOLOv5 and Ultralytics it is tau: write updates={third} or "
                f"tau={third}"
            )
        construct(self, *arguments, **options)

    return call


def _phase_of(schedule: str, every: int) -> int:
    """Which updates the schedule needs the weights of: the remainder of their numbers, divided by `every`."""
    rhythm, rest = ctypes.c_uint64(), ctypes.c_uint64()
    library = _library.load()
    plain = _library.text(schedule.partition(";")[0], "schedule")
    _library.check(library.emad_schedule_rhythm(plain, ctypes.byref(rhythm), ctypes.byref(rest)))
    if rhythm.value > 1 and rhythm.value % every:
        warn(f"the schedule '{schedule}' needs the weights of one update in {rhythm.value}, which every={every} does not always copy")
    return rest.value % every if rhythm.value > 1 else 0


class ModelEMA(ModuleAverage):
    """Keeps a moving average of everything in the model's state_dict (parameters and persistent buffers).

    ::

        ema = emad.torch.ModelEMA(model, optimizer=optimizer)
        for batch in loader:
            ...
            optimizer.step()
            ema.update(model)
        with ema.average_parameters(model):
            validate(model)
        ema.save("best.safetensors")

    The average is that of the YOLO class to the last bit (half-precision weights: with precision="model"). It begins as a copy of the
    state. An update makes v*d + (1-d)*m of every floating-point entry v of the average and m of the model, with
    d = decay*(1 - exp(-n/tau)) at the n-th update. Integer entries stay as they were at the start. Models of Ultralytics are averaged
    as its own class does, which rounds otherwise.

    model: may be wrapped in DataParallel, DistributedDataParallel or torch.compile. With several processes make a ModelEMA in all of
    them. Under DistributedDataParallel the first one at each daemon averages, and the others read. Of a model that is sharded
    (fully_shard, tensor parallel, FullyShardedDataParallel, ZeRO-3) each process pushes its own part, and all of them call
    average_parameters, state_dict, flush and .ema together. On several nodes each node's daemon averages what its processes hold;
    emad.Client([url, ...]) reads all of it.
    decay, tau: as in the YOLO class.
    updates: how many updates there have been already, to resume. If the daemon's average has more, because training went back to an
    older checkpoint, there is a warning; with rewind="back" the average goes back as well.
    optimizer: as emad.torch says. update() itself copies buffers, because the forward pass changes them, and weights that are not
    contiguous, such as channels_last. Weights on an accelerator may change as soon as it has returned: see device_buffer. If anything
    but the optimizer changes the weights, call fence() before that. Without an optimizer update() returns when the weights have been
    copied.
    name: as emad.torch says. Without it the name is made of the class, the host and the process id, and the average is always new.
    schedule: another schedule than yolo's, for example "constant:decay=0.999".
    profile: the name of this average, and profiles: further averages to keep of the same weights, {"slow": "yolo:decay=0.99999"}.
    posthoc: 1000 keeps two more EMAs and a snapshot of both every 1000 steps, from which `emactl tune` and Client.tune find the best EMA
    length after the run. Aim at 20 or more snapshots per run. The first update reports the cost in memory and disk.
    rewind, policy, guards, wire: as in Client.trainer. Updates that were missed count as calls of the schedule all the same.
    precision: "model", "f32" or "f64": see emad.torch.
    group: the processes that hold the model together, where the model itself does not show it: the stages of a pipeline.
    former_urls: with resume="adapt" on fewer nodes than before, the daemons of those that are left, as emad.Client takes them.
    client, url, timeout: a client to use, or how to reach the daemon.
    device_buffer: how many bytes of an accelerator's memory may be used, also as "2G". "auto": another copy of the
    weights where that is less than an eighth of what is free, else a small buffer through which they pass; the device then
    waits for that before the optimizer's next step. 0: none. The report tells what was chosen.
    every: 4 copies every fourth update, which counts for all four. "auto" is 1 unless the weights are on a GPU and the copy or the
    daemon holds up the training: then the 24th update chooses up to 16, which is logged and saved in state_dict().
    marked: the names of tensors that the pattern @marked matches in the rules of a schedule.
    in_place: has no effect; older scripts pass it.
    weights: tensors to average in the place of the model's own of these names, such as an optimizer's float32 masters of bfloat16
    parameters, or a function that returns them at every update.

    Once the training has begun, update() and optimizer.step() raise for mistakes in your own arguments alone. When the daemon
    is away, refuses or speaks another protocol version, there is one warning, the training goes on, and averaging resumes
    when it can. The weights of the steps in between are not in the average. If the daemon had lost the average, it begins
    anew with the current weights, and a second warning says so. Asking for the average (.ema, average_parameters, save,
    state_dict) while it cannot be had raises an emad.Error.
    """

    __module__ = "emad.torch"
    _leaves_teacher = True
    tau = Fixed()
    enabled = True
    """False: update() does nothing, as with Ultralytics' class."""

    @_tells_third
    def __init__(
        self,
        model: torch.nn.Module,
        decay: float = 0.9999,
        updates: int = 0,
        tau: float = 2000,
        optimizer: Union[torch.optim.Optimizer, Iterable[torch.optim.Optimizer], None] = None,
        name: Optional[str] = None,
        *,
        client: Optional[Client] = None,
        url: Optional[str] = None,
        timeout: float = 10.0,
        profile: str = "ema",
        schedule: Optional[str] = None,
        profiles: Optional[Mapping[str, str]] = None,
        attributes: Optional[Mapping[str, Any]] = None,
        resume: Optional[str] = None,
        rewind: str = "refuse",
        policy: str = "block",
        guards: Guards = None,
        wire: Any = None,
        device_buffer: Union[int, str] = "auto",
        every: Union[int, str] = "auto",
        in_place: Union[bool, str] = "auto",
        weights: Union[Mapping[str, torch.Tensor], Callable[[], Mapping[str, torch.Tensor]], None] = None,
        group: Any = None,
        precision: Optional[str] = None,
        former_urls: Iterable[str] = (),
        marked: Iterable[str] = (),
        posthoc: Optional[int] = None,
    ):
        self._posthoc = _posthoc.check_interval(posthoc)
        self._given_marks = frozenset(marked)
        check_in_place(in_place)
        self._decay = number(decay, "decay")
        self.tau = number(tau, "tau")
        self._schedule = schedule
        instead = (profiles or {}).get(profile, schedule)
        if instead is not None:
            self._tell_vain(instead)
        self._is_fused = schedule is None and rounds_fused(unwrap(model))
        self._more_profiles = dict(profiles or {})
        if isinstance(every, int) and every > 1 and instead is not None:
            self._phase = _phase_of(instead, every)
        self._attributes: Dict[str, Any] = {}
        self._connect_module(
            model,
            name=name,
            profile=profile,
            precision=precision,
            updates=updates,
            attributes=attributes,
            optimizer=optimizer,
            client=client,
            url=url,
            timeout=timeout,
            resume=resume,
            choices={"rewind": rewind, "policy": policy, "guards": guards, "wire": wire},
            device_buffer=device_buffer,
            every=every,
            weights=weights,
            group=group,
            former_urls=former_urls,
        )

    @in_each_step
    def update(
        self,
        model: torch.nn.Module,
        *,
        loss: Optional[float] = None,
        metadata: Optional[Mapping[str, Any]] = None,
        weight: float = 1,
    ) -> None:
        """Takes the model's current weights into the average. Call it after optimizer.step().

        loss, metadata: as in Trainer.push.
        weight: how many updates it counts as, for example the tokens of the batch or the square of the learning rate. With
        schedule="power:gamma=0" the average is the mean of all snapshots, each counted by its weight. All processes of a training give
        the same one.
        """
        if self.enabled:
            self._take(model, loss, metadata, weight)

    @property
    def decay(self) -> float:
        """The largest decay of the YOLO schedule. ema.decay(n) is the decay of the n-th update, as with the original."""
        own = self._more_profiles.get(self.profile, self._schedule)
        if own is None:
            return _Decay(self._decay, self.tau, None)
        decay = decay_of(own)
        if decay is None:
            raise AttributeError(f"the schedule '{own}' has no decay of its own: `emactl explain` lists the decay of each update")
        return _Decay(decay, self.tau, own)

    @decay.setter
    def decay(self, decay: float) -> None:
        raise fixed_error(self, "decay", f"yolo:decay={decay}" if isinstance(decay, (int, float)) else "SCHEDULE")

    @property
    def updates(self) -> int:
        """How often update() was called, counting those before the start.

        Assigning it begins the average anew at that count, with the weights that .ema holds: so the usual resume
        (`ema.ema.load_state_dict(...)`, then `ema.updates = n`) works. load_state_dict does both in one.
        """
        return self._updates

    @updates.setter
    def updates(self, updates: int) -> None:
        self._begin_at(self._current(), whole_number(updates, "updates"))

    @property
    def ema(self) -> torch.nn.Module:
        """A copy of the model (without wrappers) with the averaged weights, in eval mode.

        Always the same module, unless another one is assigned. It may be kept: it has the latest average whenever it is called or read,
        and what is written into it is the average from then on. Asking for it waits for the updates so far.

        Of a model that is sharded it has DTensors, and all processes call it: it computes with the model's own modules, which have the
        averaged weights meanwhile. FullyShardedDataParallel and ZeRO-3 have no DTensors: TypeError, use average_parameters.
        """
        return self._refresh()

    @ema.setter
    def ema(self, module: torch.nn.Module) -> None:
        self._take_module(module)

    def update_attr(
        self,
        model: torch.nn.Module,
        include: Iterable[str] = (),
        exclude: Iterable[str] = ("process_group", "reducer"),
    ) -> None:
        """Copies plain attributes of the model (names, nc, stride, yaml, ...) beside the weights.

        It copies those in include if that is not empty, else all, but none that starts with "_" or is in exclude. It sets them on .ema,
        and sends those that can be written as JSON to the daemon, where readers find them with the average. If these take more than
        32768 bytes, there is a warning, and the attributes at the daemon stay as they are.
        """
        before = dict(self._metadata)
        included, excluded = set(include), {*exclude, "training"}
        inner = unwrap(model)
        found = dict(inner.__dict__)
        if included and inner is not model:
            found.update(model.__dict__)  # attributes are often set on the wrapper
        for key, value in found.items():
            if (included and key not in included) or key.startswith("_") or key in excluded:
                continue
            self._attributes[key] = value
            plain = plain_attribute(value)
            if plain is not None:
                self._metadata[key] = plain
        if self._mirror.module is not None:
            self._set_attributes(self._mirror.module)
        self._metadata_unsent = True
        try:
            self._send_metadata()
        except LimitError as error:
            self._metadata = before
            warn(f"'{self.name}': {error}; training goes on")

    def state_dict(self) -> Dict[str, Any]:
        """The averaged weights and the count of updates, to resume from where no daemon remembers them.

        "updates" is a pair where the schedule counts otherwise: the count, and how far the schedule has come. With updates that were
        weighted by fractions, the latter is the sum of their weights.
        """
        averages = self._averages() if self.is_sharded else as_model_saves(self._places.module, self._averages())
        if self._every.chosen is not None:
            vars(averages).setdefault("_metadata", {}).setdefault("", {})["emad.every"] = self._every.chosen
        return {"ema": averages, "updates": self._updates if self._calls is None else (self._updates, self._calls)}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """The average goes on from the weights and the count that state_dict() gave.

        Load the model's own weights first: if the average of this name has taken them at that step, it keeps its scores up to there.
        Otherwise it is replaced. The start has the precision of the model's own dtypes.
        """
        if not {"ema", "updates"} <= state_dict.keys():
            raise foreign_state("ModelEMA", "'ema' and 'updates'", state_dict)
        updates, calls = counts_of(state_dict["updates"])
        self._begin_at(self._start_of(state_dict["ema"]), updates, calls, is_kept=True)
        self._every.load(getattr(state_dict["ema"], "_metadata", {}).get("", {}).get("emad.every"))

    def __getstate__(self) -> None:
        raise TypeError("a ModelEMA cannot be copied or pickled: use .state_dict(), or copy .ema")

    def _outside_of(self, module: torch.nn.Module) -> Optional[torch.nn.Module]:
        """A frozen teacher, which Ultralytics' class leaves out, too."""
        teacher = modules.child(module, "teacher_model")
        return teacher if self._leaves_teacher and teacher is not None and is_frozen(teacher) else None

    def _take_names(self) -> None:
        if self._outside_of(self._places.module) is not None:
            with contextlib.suppress(NoModelError):  # earlier releases have averaged it
                rows = self._client.show(self.name)["tensors"]
                self._leaves_teacher = not any(row["name"].startswith("teacher_model.") for row in rows)
                self._places = self._places_of(self._places.module)
        super()._take_names()

    def _register(self, start: Mapping[str, torch.Tensor], updates: int, resume: str) -> None:
        try:
            super()._register(start, updates, resume)
        except ProfileError:
            if not self._is_fused:
                raise
            with self._trying("_is_fused", False):  # an earlier emad has begun this average, and did not look at the model
                super()._register(start, updates, resume)

    def _tell_vain(self, schedule: Any) -> None:
        """Warns of decay= and tau=, which belong to YOLO's schedule, if another schedule is given and says something else."""
        if not isinstance(schedule, str):
            raise TypeError(f"schedule is {schedule!r}; a text such as 'constant:decay=0.999' is accepted")
        pairs = _library.schedule(schedule.partition(";")[0]).partition(":")[2].split(",")
        given = {"decay": (self._decay, 0.9999), "tau": (self.tau, 2000)}
        texts = [f"{key}={value!r}".removesuffix(".0") for key, (value, usual) in given.items() if value != usual]
        vain = [text for text in texts if text not in pairs]
        if vain:
            warn(f"beside schedule='{schedule}' there is no effect of {', '.join(vain)}: write it into the schedule")

    def _specifications(self, updates: int) -> Dict[str, str]:
        schedule = self._schedule
        if schedule is None:
            done = updates if self._calls is None else int(self._calls)
            schedule = f"yolo:decay={self._decay!r},tau={self.tau!r}" + (f",updates={done}" if done else "")
            schedule += ",form=fused" if self._is_fused else ""
        return {self.profile: schedule, **self._more_profiles}

    def _mirror_make(self, module: torch.nn.Module) -> torch.nn.Module:
        module.eval()
        for parameter in module.parameters():
            parameter.requires_grad_(False)
        self._set_attributes(module)
        return module

    def _set_attributes(self, module: torch.nn.Module) -> None:
        for key, value in self._attributes.items():
            setattr(module, key, value)
