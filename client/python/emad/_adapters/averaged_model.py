"""AveragedModel: the class of that name in torch.optim.swa_utils."""

from __future__ import annotations

import dataclasses
import functools
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.nn.modules.module import _IncompatibleKeys
from torch.optim import swa_utils

from .. import _library
from .._ema import state as states
from .._ema.arguments import device_of
from .._ema.engine import Engine
from .._ema.module_source import ModuleSource
from .._ema.options import Options, options_of, takes_options
from .._ema.record import Schedule
from .._ema.schedules import Fixed, with_key
from .._ema.setup import Setup
from .._ema.shadow import ShadowStyle
from .._ema.unaveraged import Carrier, base_entries, name_of, scales_in
from .._errors import RefusedError, ScheduleError
from .._files.state_metadata import attach, attached
from .._models.compiled import in_each_step, is_compiling, is_exporting, uncompiled
from .._models.live import Table
from .._models.loading import (
    StateError,
    add_wrapper_parts,
    foreign_state,
    named_as_here,
    with_precision_of,
)
from .._models.members import buffers_in, parameters_in
from .._models.modes import may_be_merged
from .._models.modules import Places, canonical_names, check_overlap, unwrap
from .._models.own_function import SCHEDULE, Original, OwnFunction, new_original
from .._ranks.held import is_spread
from .adapter import ModuleAverage
from .averaging_functions import IS_OLD_TORCH, function_of, schedule_of, swa
from .counter import Counter, buffers_of

_MODULE = "module."


@takes_options
class AveragedModel(ModuleAverage, torch.nn.Module):
    """Keeps an equally weighted or a moving average of a model, like torch's class of this name.

    ::

        averaged = emad.torch.AveragedModel(model, avg_fn=emad.torch.ema(0.999), optimizer=optimizer)
        for batch in loader:
            ...
            optimizer.step()
            averaged.update_parameters(model)
        validate(averaged)

    As in torch the first update copies the model. States load in both directions, and a copy or a pickle is of torch's class.

    Args:
        model: As for ``ModelEMA``.
        device: Where ``.module`` is. By default it is where the model is.
        avg_fn: ``ema(decay)``, ``swa()``, any other schedule, or what torch's ``get_ema_avg_fn`` and ``get_swa_avg_fn`` make. A function
            of your own runs in ``update_parameters()``, at the cost that it has with torch's class. By default all weights count equally.
        multi_avg_fn: The same, instead of ``avg_fn``.
        use_buffers: Whether floating-point buffers are averaged. Otherwise they are the model's latest, as integers always are.

    Raises:
        TypeError: A function of your own is given for a sharded model.
        emad.Error: As for ``ModelEMA``.
    """

    __module__ = "emad.torch"
    n_averaged: torch.Tensor
    avg_fn, multi_avg_fn, use_buffers = (Fixed() for _ in range(3))

    def __init__(
        self,
        model: torch.nn.Module,
        device: int | str | torch.device | None = None,
        avg_fn: str | Callable[..., Any] | None = None,
        multi_avg_fn: str | Callable[..., Any] | None = None,
        use_buffers: bool = False,
        **options: Any,
    ) -> None:
        torch.nn.Module.__init__(self)
        given, device = options_of(self, options), device_of(device)
        if avg_fn is not None and multi_avg_fn is not None:
            raise ValueError("avg_fn and multi_avg_fn are both given; give one of them")
        self.avg_fn, self.multi_avg_fn, self.use_buffers = avg_fn, multi_avg_fn, bool(use_buffers)
        function = multi_avg_fn if avg_fn is None else avg_fn
        schedule = given.own_schedule or schedule_of(function)
        self._own: OwnFunction | None = None
        if schedule is None:
            if is_spread(unwrap(model)):
                raise TypeError(
                    f"the averaging function is {function!r}: the daemon, which averages a sharded model, cannot run it; give "
                    "emad.torch.ema(decay), emad.torch.swa() or a schedule's specification ('emactl explain' lists them)"
                )
            assert callable(function)
            self._own = OwnFunction(
                model, device, {"multi_avg_fn" if avg_fn is None else "avg_fn": function}, self.use_buffers
            )
        self._own_generation = -1  # the engine's, while the function of the user's own has the EMA's values
        self._counter, self._is_strict = Counter(), False
        self._changes: dict[object, Callable[[torch.nn.Module], Any]] = {}  # that wait for `.module` to be made
        self._loading: tuple[Mapping[str, Any], Mapping[str, Any] | None] | None = (
            None  # the values and extras of a state
        )
        style = ShadowStyle(
            functools.partial(_prepared, weakref.ref(self), device), self.use_buffers, takes_passing=True, device=device
        )
        source, setup = self._parts_of(
            model, given, Setup(Schedule(schedule or SCHEDULE), style, has_own_function=schedule is None)
        )
        source.holder = weakref.ref(self)
        self._engine = Engine(source, given, setup)
        self._infinite = source.infinite
        self.register_buffer("n_averaged", torch.tensor(0, dtype=torch.long, device=device))
        self._errors: list[str] = []  # PyTorch's, of the state that is being loaded
        self._prefix = _MODULE  # of `.module` in that state
        self._show_count()
        self.register_load_state_dict_post_hook(AveragedModel._end_loading)  # type: ignore[no-untyped-call]
        self._modules.setdefault("module", None)  # until somebody asks for it
        self.__dict__["_modules"] = self._children = Table(self._modules.items(), self._engine.averaged.wake)

    @in_each_step
    def update_parameters(self, model: torch.nn.Module) -> None:
        """Averages the model's current weights in. Call it after ``optimizer.step()``.

        Args:
            model: The model, with or without its wrappers.

        Raises:
            emad.ManifestError: The model no longer has the average's tensors.
        """
        if self._engine.is_recorded():
            return
        self._warn_of_overrides()
        self._apply_assigned_count()
        try:
            if self._own is None or self._engine.topology.follows:
                self._engine.update(model)
            else:
                self._update_own(self._own, model)
            self._show_count()
        except BaseException:  # Ctrl-C may have come after the update was counted
            self._show_count()
            raise

    @property
    def module(self) -> torch.nn.Module:
        """A copy of the model without its wrappers that has the averaged values whenever it is called or read.

        Converting it does not convert the average. Values that are written into it, as by ``update_bn``, become the average.
        """
        return self._engine.averaged.current()

    def __getattr__(self, name: str) -> Any:
        found = super().__getattr__(name)
        if (
            name == "n_averaged"
            and not is_compiling()
            and self._engine.is_pending
            and self._counter.assigned(buffers_of(self)[name], True) is None
        ):
            self._engine.read_count()
            self._show_count()
        return found

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "module":
            self._changes.clear()
            self._engine.averaged.replace(value)
        else:
            super().__setattr__(name, value)

    def forward(self, *arguments: Any, **options: Any) -> Any:
        """Calls ``.module``."""
        module: Any = self._modules["module"] if is_exporting() else _module_of(self)
        return module(*arguments, **options)

    def train(self, mode: bool = True) -> AveragedModel:
        """As torch's. Like ``to()`` it does not make ``.module``, which takes memory, but applies to it once it is made."""
        return self._changed(lambda module: module.train(mode), functools.partial(super().train, mode), "mode")

    def _apply(self, fn: Callable[[torch.Tensor], torch.Tensor], *arguments: Any, **options: Any) -> AveragedModel:
        whole = functools.partial(super()._apply, fn, *arguments, **options)
        return self._changed(lambda module: module._apply(fn), whole, object())  # type: ignore[no-untyped-call]

    def _changed(self, later: Callable[[torch.nn.Module], Any], now: Callable[[], Any], kind: object) -> AveragedModel:
        """now: changes this module and its children. later: the same for `.module`, if that has not been made."""
        try:
            if self._engine.averaged.existing is None:
                self._changes[kind] = later
                self.__dict__["_modules"] = dict(dict.items(self._children))  # reading the table itself would make it
            now()
            self.__dict__["_modules"] = self._children
        except BaseException:
            self.__dict__["_modules"] = self._children
            raise
        return self

    # Earlier releases have these two methods in this class. They read the table of children, which brings these up to date.
    named_children = torch.nn.Module.named_children

    def named_modules(self, *arguments: Any, **options: Any) -> Iterator[Any]:
        """As torch's."""
        found: Iterator[Any] = super().named_modules(*arguments, **options)
        return found

    @uncompiled
    def state_dict(self, *arguments: Any, **options: Any) -> Any:
        """Returns torch's layout, with all that an exact resume needs. It may be called in a signal handler.

        Returns:
            "n_averaged", and the average in its own precision under names that begin with "module.".

        Raises:
            emad.Error: The average cannot be read.
        """
        with self._engine.lock:
            return self._state_dict(arguments, options)

    def _state_dict(self, arguments: tuple[Any, ...], options: Mapping[str, Any]) -> Any:
        """The training itself gets the tensors of `.module`, as from torch's class. Whoever runs beside it gets copies."""
        engine, prefix = self._engine, options.get("prefix", arguments[1] if len(arguments) > 1 else "")
        is_beside = not engine.is_between_updates
        if not is_beside:
            self._apply_assigned_count()
        temporary = engine.averaged.temporary()
        shadow = temporary if temporary is not None else engine.averaged.stale() if is_beside else self.module
        precision = engine.options.precision
        is_read = is_beside or may_be_merged(shadow)
        state = engine.state(with_values=is_read or precision == "f64" or (precision != "model" and _is_narrow(shadow)))
        children = self._modules
        try:
            self._adopt(temporary)
            layout = torch.nn.Module.state_dict(self, *arguments, **options)
            self.__dict__["_modules"] = children
        except BaseException:
            self.__dict__["_modules"] = children
            raise
        engine.fit_template(layout, prefix + _MODULE)
        for key, is_below_tensor in scales_in(shadow, _inside(layout, prefix)).items():
            if not is_below_tensor:
                del layout[prefix + _MODULE + key]
        keys = {
            canonical: prefix + _MODULE + name for name, canonical in canonical_names(_inside(layout, prefix)).items()
        }
        for name, canonical in canonical_names(state.values).items():
            own, value = layout.get(keys.get(canonical)), state.values[name]
            if own is not None and own.shape == value.shape and (is_read or own.element_size() < value.element_size()):
                layout[keys[canonical]] = value
        if not is_beside:
            self._show_count()
        elif prefix + "n_averaged" in layout:
            layout[prefix + "n_averaged"] = torch.tensor((state.updates or 0) - engine.updates + engine.counted)
        if self.is_sharded and state.others:
            layout[prefix + states.KEY] = states.extras_of(state)
        elif hasattr(layout, "_metadata"):
            attach(layout, states.extras_of(state), _inside(layout, prefix).values(), prefix[:-1])
        return layout

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Loads a state of this class or of torch's, and resumes the run that saved it.

        Args:
            state_dict: The state. The module's own ``load_state_dict()`` reads it, so older layouts of the model work as well.
            strict: As torch's.
            assign: As torch's.

        Returns:
            The missing and the unexpected keys.

        Raises:
            RuntimeError: The state does not fit the model.
            emad.RefusedError: It holds NaN or infinity.
        """
        weights = OrderedDict(
            (name, value) for name, value in state_dict.items() if name not in ("n_averaged", states.KEY)
        )
        extras = states.stored(state_dict, state_dict, weights.values())
        if self.is_sharded:
            self._load(weights, state_dict.get("n_averaged"), extras, is_strict=strict)
            return _IncompatibleKeys([], [])
        return self._engine.topology.finish(lambda: self._load_whole(state_dict, extras, strict, assign))

    def _load_whole(
        self, state_dict: Mapping[str, Any], extras: Mapping[str, Any] | None, strict: bool, assign: bool
    ) -> Any:
        try:
            self._is_strict = strict
            if not self._adopt(self._engine.averaged.temporary()):
                _module_of(self)
            here = torch.nn.Module.state_dict(self)
            given = named_as_here(state_dict, here)
            given.pop(states.KEY, None)
            if strict and given and given.keys().isdisjoint(here) and not _inside(given, ""):
                raise foreign_state(type(self).__name__, "'module.*'", state_dict)
            self._loading = _inside(given, ""), extras
            try:
                return torch.nn.Module.load_state_dict(self, given, strict, **({"assign": True} if assign else {}))
            except Exception as error:
                self._engine.averaged.discard_writes()
                self._show_count()
                if isinstance(error, RuntimeError):
                    raise StateError(str(error)) from None
                raise
        finally:
            self._loading, self._is_strict, self.__dict__["_modules"] = None, False, self._children

    def __reduce_ex__(self, _protocol: Any) -> Any:
        """A copy, and what is pickled, is torch's own class with the averaged module."""
        _module_of(self)
        made, own = new_original(), vars(self)
        names = (
            "training",
            "_parameters",
            "_buffers",
            "_non_persistent_buffers_set",
            "_modules",
            "avg_fn",
            "multi_avg_fn",
            "use_buffers",
        )
        vars(made).update((name, own[name]) for name in names)
        schedule = self.multi_avg_fn if self.avg_fn is None else self.avg_fn
        if schedule is None or isinstance(schedule, str):
            made.avg_fn, made.multi_avg_fn = function_of(schedule or swa()), None
        if IS_OLD_TORCH and made.avg_fn is None:
            del made.avg_fn  # that of the constructor cannot be pickled, and the constructor makes it again
        if swa_utils.AveragedModel is not Original:
            return new_original, (), vars(made)  # a program has put another class in the place of torch's
        # With protocol 2 or later an object could only be pickled as one of its own class.
        return (Original, (torch.nn.Module(),), vars(made)) if IS_OLD_TORCH else made.__reduce_ex__(1)

    def __setstate__(self, state: Any) -> None:
        """Reads a pickle of torch's class, in a program that has put this class in its place. The object becomes one of torch's class."""
        self.__class__ = Original  # type: ignore[assignment]
        Original.__setstate__(self, state)  # type: ignore[no-untyped-call]

    def _load_from_state_dict(self, state_dict: Any, prefix: str, local_metadata: Any, *others: Any) -> None:
        """PyTorch calls this first when a module around this one loads a state."""
        if self._loading is None:
            self._adopt(self._engine.averaged.temporary())
            values = _inside(state_dict, prefix)
            extras = state_dict.pop(prefix + states.KEY, None) or attached(local_metadata, values.values())
            self._loading = values, extras
        self._errors = others[-1]
        if (module := self._modules["module"]) is not None:
            add_wrapper_parts(state_dict, module, f"{prefix}module")
            for key in base_entries(module, _inside(state_dict, prefix)):  # a quantized base follows the model
                del state_dict[prefix + _MODULE + key]
            self._prefix = prefix + _MODULE
        super()._load_from_state_dict(state_dict, prefix, local_metadata, *others)

    def _end_loading(self, keys: Any) -> None:
        """PyTorch calls this when load_state_dict() of this module has ended, or that of a module around it."""
        (given, extras), self._loading = self._loading or ({}, None), None
        children, self.__dict__["_modules"] = self._modules, self._children
        if (module := dict.get(children, "module")) is not None:
            own = [key[len(self._prefix) :] for key in keys.missing_keys if key.startswith(self._prefix)]
            for key in base_entries(module, own):
                keys.missing_keys.remove(self._prefix + key)
        if self._errors or (
            self._is_strict and (keys.missing_keys or keys.unexpected_keys)
        ):  # PyTorch is going to raise
            self._engine.averaged.discard_writes()
            self._show_count()
            return
        loaded = self._engine.averaged.tensors(None if children is self._children else children["module"])
        names = {canonical: name for name, canonical in canonical_names(given).items()}
        if {_MODULE + name for name in loaded} <= set(keys.missing_keys):
            check_overlap(names, canonical_names(loaded).values())
        precise = {
            name: given[names[canonical]] for name, canonical in canonical_names(loaded).items() if canonical in names
        }
        count = None if "n_averaged" in self._non_persistent_buffers_set else self.n_averaged
        self._load(with_precision_of(precise, loaded), count, extras, is_loaded=True)

    def _adopt(self, temporary: torch.nn.Module | None) -> bool:
        """Makes a temporary copy the child that PyTorch saves or loads, so that `.module` need not be made. The caller undoes that."""
        if temporary is not None:
            self.__dict__["_modules"] = {**dict(dict.items(self._children)), "module": temporary}
        return temporary is not None

    def _load(
        self, values: Mapping[str, Any], count: Any, extras: Mapping[str, Any] | None, is_loaded: bool = False,
        is_strict: bool = True,
    ) -> None:  # fmt: skip
        state = states.with_extras(values, None, None, extras)
        if count is not None and (
            state.header is None or state.header.count.updates - state.header.count.uncounted != int(count)
        ):
            state = states.with_extras(values, int(count), None, extras if state.header is None else None)
        # The `.module` of a sharded model has none of the model's hooks.
        state = dataclasses.replace(state, is_as_saved=False, is_strict=is_strict)
        self._engine.reconfigure(state=state, is_loaded=is_loaded)
        self._show_count()

    def _parts_of(self, model: torch.nn.Module, options: Options, setup: Setup) -> tuple[ModuleSource, Setup]:
        """Has buffers averaged or copied, as use_buffers says: by a key of the schedule if it has one for that, else by rules."""
        schedule, copies_buffers = setup.schedule.specification, False
        if self._own is None and ("use_buffers=" not in schedule or self.use_buffers):
            try:
                _library.schedule(with_key(schedule, "use_buffers=1").partition(";")[0])
            except ScheduleError:
                copies_buffers = not self.use_buffers
                setup = dataclasses.replace(setup, schedule=Schedule(schedule, rules=("average=*",) * self.use_buffers))
            else:
                setup = dataclasses.replace(
                    setup, schedule=Schedule(with_key(schedule, "use_buffers=1") if self.use_buffers else schedule)
                )
        return ModuleSource(
            model, type(self).__name__, options, is_copied=lambda place: copies_buffers and place.is_buffer
        ), setup

    def _update_own(self, own: OwnFunction, model: torch.nn.Module) -> None:
        engine = self._engine
        engine.fence()
        spoiled = own.spoiled_by(model)
        if spoiled:  # what the daemon would refuse must not get into the average here either
            engine.omit_update(RefusedError(f"'{spoiled}' of the model holds NaN or infinity"))
        elif (not engine.is_pending or engine.prepare(model)) and engine.prepare(
            own.module
        ):  # the raw weights decide on a resume
            is_skipped = False
            if self._own_generation != engine.generation and engine.counted:
                engine.averaged.refreshed()
                own.take(engine.averaged.tensors())
                # The daemon skips updates until training has caught up.
                is_skipped = engine.averaged.step > engine.updates
            self._own_generation = -1  # after Ctrl-C the function may have averaged some tensors and not others
            with torch.set_grad_enabled(
                torch.is_grad_enabled()
            ):  # Ctrl-C may keep the torch.no_grad() inside from ending
                own.update(model, engine.counted)
            if self.use_buffers and self._infinite:  # the function has made NaN of them
                masks = [place for place in Places(unwrap(model)).places if name_of(place) in self._infinite]
                Carrier().carry(None, masks, own.module)
            engine.update(own.module, metadata=engine.checksum(functools.partial(own.weights_at, model)))
            self._own_generation = -1 if is_skipped else engine.generation

    def _show_count(self) -> None:
        self._counter.show(buffers_of(self)["n_averaged"], self._engine.counted)

    def _apply_assigned_count(self) -> None:
        """If the script has set n_averaged, the average continues from that count. torchvision sets it to 0 during the warm-up."""
        engine = self._engine
        count = self._counter.assigned(buffers_of(self)["n_averaged"], may_wait=engine.is_pending)
        if count is None:
            return
        if engine.is_pending and count:
            engine.attempt(lambda: engine.reconfigure(updates=count))
        elif count != engine.counted:
            engine.attempt(
                lambda: engine.restart_schedule(count, keeps_values=count > 0)
            )  # with 0 the next update overwrites the average
        self._show_count()


@uncompiled
def _module_of(averaged: AveragedModel) -> torch.nn.Module:
    return averaged.module


def _prepared(averaged: weakref.ref[AveragedModel], device: Any, module: torch.nn.Module) -> torch.nn.Module:
    if device is not None:
        module.to(device)
    owner = averaged()
    if owner is not None:
        for change in vars(owner)["_changes"].values():
            change(module)
        vars(owner)["_modules"]["module"] = module
    return module


def _inside(state: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    """The entries of `.module` in a state."""
    return {key[len(prefix + _MODULE) :]: value for key, value in state.items() if key.startswith(prefix + _MODULE)}


def _is_narrow(module: torch.nn.Module) -> bool:
    """Whether a module's tensors are too coarse for an average."""
    tensors = (*parameters_in(module), *buffers_in(module))
    return any(tensor.is_floating_point() and tensor.element_size() < 4 for tensor in tensors)
