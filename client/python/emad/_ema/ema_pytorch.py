"""EMA: ema_pytorch's class of that name."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch

from .._models.loading import foreign_state
from .._models.modules import Places, canonical_name, unwrap
from .._models.selection import copying
from .._tensors import as_real
from .model_ema import ModelEMA
from .wrapping import EXTRAS, Wrapping, extras_of, inner_state, options_with

_FIXED = (
    "beta", "update_after_step", "update_every", "inv_gamma", "power", "min_value",
    "param_or_buffer_names_no_ema", "ignore_names", "ignore_startswith_names",
)  # fmt: skip


class EMA(Wrapping, torch.nn.Module):
    """Replaces ``ema_pytorch.EMA``. In float32 the values are equal to the bit, and states load in both directions.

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
        **options: emad's keyword options, such as ``name`` and ``optimizer``. See ModelEMA.

    Raises:
        TypeError: The model is no ``torch.nn.Module``.
    """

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
        self._options = options
        self._held: dict[str, torch.Tensor] = {}  # pushed instead of the tensors that are ignored, or copied at some updates only
        self._shadow = _Shadow(model.training)
        self._loaded: dict[str, Any] | None = None  # from _load_from_state_dict() until the model has been loaded, too
        self._counted = (self.step, self.step._version)
        self._register_state_dict_hook(EMA._add_to_state)  # type: ignore[no-untyped-call]
        self.register_load_state_dict_post_hook(EMA._finish_loading)  # type: ignore[no-untyped-call]
        if not lazy_init_ema:
            self.init_ema(ema_model if ema_model is None or isinstance(ema_model, torch.nn.Module) else ema_model())

    def init_ema(self, ema_model: torch.nn.Module | None = None) -> None:
        """Registers the EMA. The constructor does that, unless ``lazy_init_ema`` is set."""
        schedule = (
            f"ema-pytorch:decay={float(self.beta)!r},after={int(self.update_after_step)},every={int(self.update_every)},"
            f"gamma={float(self.inv_gamma)!r},power={float(self.power)!r},min={1 if self.is_frozen else float(self.min_value)!r},exact=1"
        )
        names = {canonical_name(place.name) for place in Places(unwrap(self.model)).places}
        self._hold(ignored=True)
        copied = copying({canonical_name(name) for name, _ in self._unaveraged(ignored=False)}, names)
        options = options_with(self._options, schedule, copied)
        if not {"profiles", "schedule"} & self._options.keys():  # no other schedule needs the weights in between
            options.setdefault("every", int(self.update_every))
        if self._held:
            given = options.get("weights") or {}
            options["weights"] = lambda: {**(given() if callable(given) else given), **self._held}
        self._inner = ModelEMA(self.model, **options)
        if ema_model is not None:
            self._shadow.replace(self._inner, ema_model)

    @property
    def model(self) -> torch.nn.Module:
        """The module that is trained."""
        model: torch.nn.Module = self.online_model if self.include_online_model else self.online_model[0]
        return model

    @property
    def ema_model(self) -> Any:
        """The module with the EMA's weights. Values that are written into it become the EMA. None before a lazy start."""
        return None if self._inner is None else self._shadow.get(self._inner)

    def update(self) -> None:
        """Counts a training step, and averages the model's weights if it is the turn of this one."""
        inner = self._opened()
        is_reset = False
        if self.step is not self._counted[0] or self.step._version != self._counted[1]:  # moved, loaded, or set by the script
            if int(self.step) != inner.updates and self.step._version != self._counted[1] and self.step is self._counted[0]:
                inner.updates = int(self.step)
            is_reset = inner.updates > 0 and not bool(self.initted)
        step = inner.updates
        fires = step % self.update_every == 0
        copies = step == 0 or is_reset or (fires and step <= self.update_after_step)
        if copies or (fires and not self.is_frozen):
            self._hold(ignored=copies)
        inner.update(self.model)
        if is_reset:
            self.copy_params_from_model_to_ema()
        self._show_count(inner.updates)
        if not copies and self.update_model_with_ema_every and step % self.update_model_with_ema_every == 0:
            self.update_model_with_ema()

    def add_to_optimizer_post_step_hook(self, optimizer: torch.optim.Optimizer) -> Any:
        """Calls update() after each step of the optimizer, and returns the hook's handle."""
        return optimizer.register_step_post_hook(lambda *_: self.update())

    def get_current_decay(self) -> float:
        """Returns the decay of the latest update, in float32 as the original computes it."""
        epoch = (self.step - self.update_after_step - 1).clamp(min=0.0)
        value = 1 - (1 + epoch / self.inv_gamma) ** -self.power
        return 0.0 if epoch.item() <= 0 else float(value.clamp(min=self.min_value, max=self.beta))

    def average_parameters(self, profile: str | None = None) -> AbstractContextManager[torch.nn.Module]:
        """Gives the model the EMA's weights inside a with block, so that no ``ema_model`` is needed."""
        return self._opened().average_parameters(self.model, profile)

    def copy_params_from_ema_to_model(self) -> None:
        """Writes the EMA's floating-point tensors into the model."""
        self._opened().copy_to(self.model)

    @torch.no_grad()
    def copy_params_from_model_to_ema(self) -> None:
        """Makes the model's floating-point tensors the EMA."""
        for _, own, average in self._pairs():
            average.copy_(own)
        self._hold(ignored=True)

    @torch.no_grad()
    def update_model_with_ema(self, decay: float | None = None) -> None:
        """Moves the model towards the EMA, keeping the share ``decay`` of its own weights."""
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
        if name in _FIXED and self._inner is not None:
            raise AttributeError(f"{name} belongs to the schedule of '{self.name}': change it with `emactl profile set`")
        if name == "ema_model":
            self._shadow.replace(self._opened(), value)
        else:
            super().__setattr__(name, value)

    def _opened(self) -> ModelEMA:
        if self._inner is None:
            self.init_ema()
        assert self._inner is not None
        return self._inner

    def _show_count(self, count: int) -> None:
        self.step.fill_(count)
        self.initted.fill_(count > 0)
        self._counted = (self.step, self.step._version)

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
        self._opened()
        return ((name, own, average) for (name, own), (_, average) in zip(_floats(self.model), _floats(self.ema_model)))

    def _prefix(self) -> str:
        """What stands before the EMA's names in a state. The original's copy has the model's wrappers."""
        inner = unwrap(self.model)
        return "ema_model." + next(f"{path}." if path else "" for path, module in self.model.named_modules() if module is inner)

    def _add_to_state(self, state: dict[str, Any], prefix: str, metadata: dict[str, Any]) -> None:
        if self._inner is None:
            return
        inner, prefix_of_ema = self._inner.state_dict(), prefix + self._prefix()
        if self._inner.updates != int(self.step) and self.step._version == self._counted[1]:  # the run was resumed by its name
            self._show_count(self._inner.updates)
        state.update((prefix_of_ema + name, value) for name, value in inner["ema"].items())
        metadata[EXTRAS] = extras_of(inner)
        for name, version in getattr(inner["ema"], "_metadata", {}).items():
            getattr(state, "_metadata", {})[(prefix_of_ema + name).rstrip(".")] = version

    def _load_from_state_dict(
        self, state: dict[str, Any], prefix: str, metadata: Mapping[str, Any], strict: bool, missing: list[str], *rest: Any
    ) -> None:
        start = f"{prefix}ema_model."
        values = {key[len(start) :]: state.pop(key) for key in list(state) if key.startswith(start)}
        if not prefix and not values and state and not any(key in ("step", "initted") or key.startswith("online_model.") for key in state):
            raise foreign_state("EMA", "'initted', 'step' and 'ema_model.*'", state)
        if self._inner is not None:
            given = set(map(canonical_name, values))
            own = unwrap(self.model).state_dict()
            missing += [prefix + self._prefix() + name for name in own if canonical_name(name) not in given]
            self._show_count(self._inner.updates)
        self.fence()
        super()._load_from_state_dict(state, prefix, metadata, strict, missing, *rest)
        self._loaded = inner_state(values, int(self.step), metadata.get(EXTRAS)) if values else None

    def _finish_loading(self, _keys: Any) -> None:
        loaded, self._loaded = self._loaded, None
        if loaded is None:
            return
        values = {canonical_name(name): value for name, value in loaded["ema"].items()}
        self._opened().load_state_dict(loaded)
        for name, held in self._held.items():
            self._held[name] = as_real(values.get(canonical_name(name), held)).detach().to(held, copy=True)


class _Shadow:
    """``ema_model``, which is made at its first use, and what has been done to it before."""

    def __init__(self, training: bool) -> None:
        self._module: torch.nn.Module | None = None
        self._changes: dict[object, Callable[[torch.nn.Module], Any]] = {"mode": lambda module: module.train(training)}

    def get(self, inner: ModelEMA) -> torch.nn.Module:
        if self._module is None:
            self._module = inner.ema
            for change in self._changes.values():
                change(self._module)
            self._changes.clear()
            return inner.ema
        return self._module

    def change(self, change: Callable[[torch.nn.Module], Any], kind: object) -> None:
        """Changes the module now, or when it is made. A later change of the same kind replaces an earlier one."""
        if self._module is None:
            self._changes[kind] = change
        else:
            change(self._module)

    def replace(self, inner: ModelEMA, module: torch.nn.Module) -> None:
        modes = [(layer, layer.training) for layer in module.modules()]
        inner.ema = self._module = module
        for layer, training in modes:
            layer.training = training


def _floats(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """The tensors that the original averages."""
    tensors = (*module.named_parameters(), *module.named_buffers())
    return ((name, tensor) for name, tensor in tensors if tensor.is_floating_point() or tensor.is_complex())
