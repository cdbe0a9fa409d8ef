"""EMA: ema_pytorch's class of that name."""

from __future__ import annotations

import dataclasses
import weakref
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch

from .._ema import state as states
from .._ema.engine import Engine
from .._ema.module_source import ModuleSource
from .._ema.options import options_of, takes_options
from .._ema.shadow import ShadowStyle
from .._models.compiled import in_each_step
from .._models.loading import foreign_state
from .._models.modules import Places, canonical_name, unwrap
from .._models.selection import copying
from .._models.validation import Validation
from .._tensors import as_real
from .wrapping import LateAdapter, start_engine, unwrapped_extras, with_schedule

_FIXED = (
    "beta", "update_after_step", "update_every", "inv_gamma", "power", "min_value",
    "param_or_buffer_names_no_ema", "ignore_names", "ignore_startswith_names",
)  # fmt: skip


@takes_options
class EMA(LateAdapter, torch.nn.Module):
    """Replaces ``ema_pytorch.EMA``. In float32 the values are bit-exact on a CPU, and states load in both directions.

    ::

        ema = emad.torch.EMA(model, beta=0.9999, update_every=10, name="run42/net")
        ...
        ema.update()
        images = ema.ema_model.sample()

    ``ema_model`` takes memory only from its first use, and is then up to date whenever it is read. It is in ``state_dict()``, but not
    in ``parameters()``. Assigning ``beta`` or another argument of the schedule raises AttributeError.

    Args:
        model: The module that is trained. Pytrees are not supported.
        ema_model: The module that is to hold the EMA, or a function that makes it. By default, a copy of the model.
        beta, update_after_step, update_every, inv_gamma, power, min_value: The schedule, as in the original.
        param_or_buffer_names_no_ema: Tensors that are copied instead of averaged.
        ignore_names, ignore_startswith_names: Tensors that keep the value which they have after ``update_after_step``.
        include_online_model: Whether the model is a child of this module, and in its state.
        allow_different_devices, use_foreach, move_ema_to_online_device, coerce_dtype: Have no effect; the daemon needs none of them.
        update_model_with_ema_every, update_model_with_ema_beta: Move the model to the EMA periodically, as in the original.
        forward_method_names: Methods of ``ema_model`` that this module offers, too.
        lazy_init_ema: Register at the first update, for models with lazy modules.

    Raises:
        TypeError: The model is no ``torch.nn.Module``.
        emad.Error: As for ``ModelEMA``.
    """

    __module__ = "emad.torch"
    initted: torch.Tensor
    step: torch.Tensor

    def __init__(
        self,
        model: torch.nn.Module,
        ema_model: torch.nn.Module | Callable[[], torch.nn.Module] | None = None,
        beta: float = 0.9999,
        update_after_step: int = 100,
        update_every: int = 10,
        inv_gamma: float = 1.0,
        power: float = 2 / 3,
        min_value: float = 0.0,
        param_or_buffer_names_no_ema: Collection[str] = frozenset(),
        ignore_names: Collection[str] = frozenset(),
        ignore_startswith_names: Collection[str] = frozenset(),
        include_online_model: bool = True,
        allow_different_devices: bool = False,
        use_foreach: bool = False,
        update_model_with_ema_every: int | None = None,
        update_model_with_ema_beta: float = 0.0,
        forward_method_names: Collection[str] = (),
        move_ema_to_online_device: bool = False,
        coerce_dtype: bool = False,
        lazy_init_ema: bool = False,
        **options: Any,
    ) -> None:
        torch.nn.Module.__init__(self)
        unwrap(model)  # refuses what is no module
        self.beta, self.update_after_step, self.update_every = beta, update_after_step, update_every
        self.inv_gamma, self.power, self.min_value, self.is_frozen = inv_gamma, power, min_value, beta == 1
        self.param_or_buffer_names_no_ema = param_or_buffer_names_no_ema
        self.ignore_names, self.ignore_startswith_names = ignore_names, ignore_startswith_names
        self.update_model_with_ema_every, self.update_model_with_ema_beta = update_model_with_ema_every, update_model_with_ema_beta
        self.include_online_model, self.forward_method_names = include_online_model, forward_method_names
        self.online_model: Any = model if include_online_model else [model]
        self.register_buffer("initted", torch.tensor(False))
        self.register_buffer("step", torch.tensor(0))
        # No other schedule needs the weights between two of the original's updates.
        every = {} if any(map(options.get, ("profiles", "schedule", "posthoc"))) else {"every": int(update_every)}
        self._options = options_of(self, {**every, **options})
        self._held: dict[str, torch.Tensor] = {}  # pushed instead of the tensors that are ignored, or copied at some updates only
        self._shadow = _Shadow()
        self._loaded: states.State | None = None  # from _load_from_state_dict() until the model has been loaded, too
        self._counted = (self.step, self.step._version, 0)
        self._register_state_dict_hook(EMA._add_to_state)  # type: ignore[no-untyped-call]
        self.register_load_state_dict_post_hook(EMA._finish_loading)  # type: ignore[no-untyped-call]
        if not lazy_init_ema:
            self.init_ema(ema_model if ema_model is None or isinstance(ema_model, torch.nn.Module) else ema_model())

    def init_ema(self, ema_model: torch.nn.Module | None = None) -> None:
        """Registers the EMA. The constructor does that, unless ``lazy_init_ema`` is set.

        Args:
            ema_model: The module that is to hold the EMA. By default, a copy of the model.
        """
        schedule = (
            f"ema-pytorch:decay={float(self.beta)!r},after={int(self.update_after_step)},every={int(self.update_every)},"
            f"gamma={float(self.inv_gamma)!r},power={float(self.power)!r},min={1 if self.is_frozen else float(self.min_value)!r},exact=1"
        )
        self._hold(ignored=True)
        names = {canonical_name(place.name) for place in Places(unwrap(self.model)).places}
        copied = copying({canonical_name(name) for name, _ in self._unaveraged(ignored=False)}, names)
        options, held = with_schedule(self._options, schedule, copied), self._held
        if held:
            given = options.weights or {}
            options = dataclasses.replace(options, weights=lambda: {**(given() if callable(given) else given), **held})
        source = ModuleSource(self.model, type(self).__name__, options)
        source.holder = weakref.ref(self)
        self._started = start_engine(source, options, ShadowStyle(self._shadow.prepare))
        if ema_model is not None:
            self.ema_model = ema_model

    @property
    def model(self) -> torch.nn.Module:
        """The module that is trained."""
        model: torch.nn.Module = self.online_model if self.include_online_model else self.online_model[0]
        return model

    @property
    def ema_model(self) -> Any:
        """The module with the EMA's weights. Values that are written into it become the EMA. None before a lazy start."""
        return None if self._started is None else self._shadow.get(self._started)

    @ema_model.setter
    def ema_model(self, module: torch.nn.Module) -> None:
        self._shadow.replace(self._engine, module)

    @in_each_step
    def update(self) -> None:
        """Counts a training step, and averages the model's weights in if it is this step's turn.

        Raises:
            emad.ManifestError: The model no longer has the EMA's tensors.
        """
        engine = self._engine
        is_reset = False
        if self.step is not self._counted[0] or self.step._version != self._counted[1]:  # moved, loaded, or set by the script
            if int(self.step) != self._counted[2]:
                engine.set_updates(int(self.step))
            is_reset = int(self.step) > 0 and not bool(self.initted)
        if engine.is_pending:  # the run may be resumed by its name, at another count
            engine.prepare(self.model)
        step = engine.updates
        fires = step % self.update_every == 0
        copies = step == 0 or is_reset or (fires and step <= self.update_after_step)
        if copies or (fires and not self.is_frozen):
            self._hold(ignored=copies)
        engine.update(self.model)
        if is_reset:
            self.copy_params_from_model_to_ema()
        self._show_count(engine.updates)
        if not copies and self.update_model_with_ema_every and step % self.update_model_with_ema_every == 0:
            self.update_model_with_ema()

    def add_to_optimizer_post_step_hook(self, optimizer: torch.optim.Optimizer) -> Any:
        """Calls update() after each step of an optimizer.

        Args:
            optimizer: The optimizer.

        Returns:
            The hook's handle.
        """
        return optimizer.register_step_post_hook(lambda *_: self.update())

    def get_current_decay(self) -> float:
        """Returns the decay of the latest update, in float32 as the original computes it."""
        epoch = (self.step - self.update_after_step - 1).clamp(min=0.0)
        value = 1 - (1 + epoch / self.inv_gamma) ** -self.power
        return 0.0 if epoch.item() <= 0 else float(value.clamp(min=self.min_value, max=self.beta))

    def average_parameters(self, profile: str | None = None) -> AbstractContextManager[torch.nn.Module]:
        """Swaps the EMA into the model for the with block, so that no ``ema_model`` is needed.

        Args:
            profile: Another profile than the main one.

        Returns:
            A context manager that yields the model.
        """
        return _swapped(self._engine, self.model, profile)

    def copy_params_from_ema_to_model(self) -> None:
        """Copies the EMA's floating-point tensors into the model. Integer buffers stay, as with the original."""
        with Validation().keeping_own_buffers(self.model):
            self._engine.copy_to(self.model)

    @torch.no_grad()
    def copy_params_from_model_to_ema(self) -> None:
        """Makes the model's floating-point tensors the EMA."""
        for _, own, average in self._pairs():
            average.copy_(own)
        self._hold(ignored=True)

    @torch.no_grad()
    def update_model_with_ema(self, decay: float | None = None) -> None:
        """Moves the model towards the EMA.

        Args:
            decay: The share of its own weights that the model keeps. By default ``update_model_with_ema_beta``.
        """
        decay = self.update_model_with_ema_beta if decay is None else decay
        if decay == 0:
            self.copy_params_from_ema_to_model()
        elif not self.is_frozen:
            self.fence()
            for name, own, average in self._pairs():
                if not self._is_ignored(name):
                    own.data.lerp_(average.to(own), 1.0 if name in self.param_or_buffer_names_no_ema else 1.0 - decay)

    def forward(self, *arguments: Any, **options: Any) -> Any:
        return self.ema_model(*arguments, **options)

    @torch.no_grad()
    def forward_eval(self, *arguments: Any, **options: Any) -> Any:
        """Calls ``ema_model`` without gradients. As with the original, its mode is not changed."""
        return self.ema_model(*arguments, **options)

    def eval(self) -> Any:
        """Puts ``ema_model`` alone into evaluation mode and returns it, as the original does."""
        return self.ema_model.eval()

    def train(self, mode: bool = True) -> EMA:
        self._shadow.change(lambda module: module.train(mode), "mode")
        return super().train(mode)

    def restore_ema_model_device(self) -> None:
        """Moves ``ema_model`` to the device of this module."""
        self.ema_model.to(self.initted.device)

    def _apply(self, fn: Callable[[torch.Tensor], torch.Tensor], *arguments: Any, **options: Any) -> Any:
        self.fence()
        self._shadow.change(lambda module: module._apply(fn), object())  # type: ignore[no-untyped-call]
        return super()._apply(fn, *arguments, **options)  # type: ignore[no-untyped-call]

    def __getattr__(self, name: str) -> Any:
        if name in vars(self).get("forward_method_names", ()):
            return getattr(self.ema_model, name)
        return super().__getattr__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _FIXED and self._started is not None:
            raise AttributeError(f"{name} belongs to the schedule of '{self.name}': change it with `emactl profile set`")
        if name == "ema_model":
            object.__setattr__(self, name, value)  # torch.nn.Module would make it a child
        else:
            super().__setattr__(name, value)

    def _start(self) -> Engine:
        self.init_ema()
        return self._engine

    def _show_count(self, count: int) -> None:
        self.step.fill_(count)
        self.initted.fill_(count > 0)
        self._counted = (self.step, self.step._version, count)

    def _is_ignored(self, name: str) -> bool:
        return name in self.ignore_names or name.startswith(tuple(self.ignore_startswith_names))

    def _unaveraged(self, ignored: bool) -> Iterator[tuple[str, torch.Tensor]]:
        """The tensors that are copied, and perhaps those that are ignored, each under all of its names."""
        if not (self.param_or_buffer_names_no_ema or self.ignore_names or self.ignore_startswith_names):
            return
        chosen = {
            id(tensor)
            for name, tensor in _floats(self.model)
            if (ignored if self._is_ignored(name) else name in self.param_or_buffer_names_no_ema)
        }
        yield from ((place.name, place.raw()) for place in Places(unwrap(self.model)).places if id(place.raw()) in chosen)

    def _hold(self, ignored: bool) -> None:
        """Takes the model's values of these tensors. The average of a value that stays the same is exactly that value."""
        self._held.update((name, as_real(tensor).detach().clone()) for name, tensor in self._unaveraged(ignored))

    def _pairs(self) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
        self._engine.fence()
        return ((name, own, average) for (name, own), (_, average) in zip(_floats(self.model), _floats(self.ema_model)))

    def _prefix(self) -> str:
        """What stands before the EMA's names in a state. The original's copy has the model's wrappers."""
        inner = unwrap(self.model)
        return "ema_model." + next(f"{path}." if path else "" for path, module in self.model.named_modules() if module is inner)

    def _add_to_state(self, layout: dict[str, Any], prefix: str, metadata: dict[str, Any]) -> None:
        if self._started is None:
            return
        state, prefix_of_ema = self._engine.state(), prefix + self._prefix()
        values = self._engine.as_saved(state)
        if self._engine.updates != int(self.step) == self._counted[2]:  # the run was resumed by its name
            self._show_count(self._engine.updates)
        layout.update((prefix_of_ema + name, value) for name, value in values.items())
        for name, version in getattr(values, "_metadata", {}).items():
            getattr(layout, "_metadata", {})[(prefix_of_ema + name).rstrip(".")] = version
        if self._engine.session.topology.plan is not None and state.others:  # distributed checkpoints drop the metadata
            layout[prefix + states.KEY] = states.extras_of(state)
        elif hasattr(layout, "_metadata"):
            states.attach(layout, states.extras_of(state), values.values(), prefix[:-1])

    def _load_from_state_dict(
        self, state: dict[str, Any], prefix: str, metadata: Mapping[str, Any], strict: bool, missing: list[str], *rest: Any
    ) -> None:
        start = f"{prefix}ema_model."
        values = OrderedDict((key[len(start) :], state.pop(key)) for key in list(state) if key.startswith(start))
        if not prefix and not values and state and not any(key in ("step", "initted") or key.startswith("online_model.") for key in state):
            raise foreign_state("EMA", "'initted', 'step' and 'ema_model.*'", state)
        if self._started is not None:
            given = set(map(canonical_name, values))
            own = unwrap(self.model).state_dict()
            missing += [prefix + self._prefix() + name for name in own if canonical_name(name) not in given]
            # A template that was loaded in place, as by torch.distributed.checkpoint, has this module's own buffers.
            state.update((prefix + key, state[prefix + key].clone()) for key in ("step", "initted") if prefix + key in state)
            self._show_count(self._engine.updates)
        extras = state.pop(prefix + states.KEY, None) or metadata.get(states.KEY)
        extras = states.attached(metadata, values.values()) if extras and "fingerprint" in extras else unwrapped_extras(extras)
        self.fence()
        super()._load_from_state_dict(state, prefix, metadata, strict, missing, *rest)
        self._loaded = states.with_extras(values, int(self.step), None, extras) if values else None

    def _finish_loading(self, _keys: Any) -> None:
        loaded, self._loaded = self._loaded, None
        if loaded is None:
            return
        values = {canonical_name(name): value for name, value in loaded.values.items()}
        self._engine.load(loaded)
        self._counted = (self.step, -1, int(self.step))  # the next update looks at `initted`
        for name, held in self._held.items():
            self._held[name] = as_real(values.get(canonical_name(name), held)).detach().to(held, copy=True)


class _Shadow:
    """``ema_model``, which is made at its first use, and what has been done to it before."""

    def __init__(self) -> None:
        self._module: torch.nn.Module | None = None
        self._changes: dict[object, Callable[[torch.nn.Module], Any]] = {}

    def prepare(self, module: torch.nn.Module) -> torch.nn.Module:
        """The engine calls this with each copy that it takes."""
        for change in self._changes.values():
            change(module)
        self._changes.clear()
        for parameter in module.parameters():  # a scripted module has no requires_grad_()
            parameter.requires_grad_(False)
        return module

    def get(self, engine: Engine) -> torch.nn.Module:
        if self._module is None or engine.is_pending:
            self._module = engine.shadow_module()
        else:
            engine.shadow.wake()
        return self._module

    def change(self, change: Callable[[torch.nn.Module], Any], kind: object) -> None:
        """Changes the module now, or when it is made. A later change of the same kind replaces an earlier one."""
        if self._module is None:
            self._changes[kind] = change
        else:
            change(self._module)

    def replace(self, engine: Engine, module: torch.nn.Module) -> None:
        self._changes.clear()
        engine.shadow.replace(module)
        self._module = module


@contextmanager
def _swapped(engine: Engine, model: torch.nn.Module, profile: str | None) -> Iterator[torch.nn.Module]:
    with engine.swapped(model, profile):
        yield model


def _floats(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """The tensors that the original averages."""
    tensors = (*module.named_parameters(), *module.named_buffers())
    return ((name, tensor) for name, tensor in tensors if tensor.is_floating_point() or tensor.is_complex())
