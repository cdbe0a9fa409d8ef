"""ModelEmaV3: timm's class of that name, with the average kept by the daemon."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from .._errors import ProfileError
from .._models.modules import Place, data_parallel_group, unwrap
from .averaged_model import AveragedModel
from .given import number
from .pushed import in_each_step
from .schedules import Fixed


class ModelEmaV3(AveragedModel):
    """Keeps a moving average of a model, in the manner of timm's ModelEmaV3, and can take its place in timm's train.py.

    ::

        model_ema = emad.torch.ModelEmaV3(model, decay=0.9998, use_warmup=True, name="run42/net")
        ...
        model_ema.update(model, step=num_updates)
        validate(model_ema.module)

    The arguments up to exclude_buffers are timm's. dtype is that of .module, as there. Those that say how the original computes
    (stochastic_rounding, stochastic_rounding_seed, foreach) have no effect: the daemon's averages have the precision of float32 at
    least, unless precision="model" says to round as the original does with stochastic_rounding=False.
    The other arguments are those of ModelEMA.

    In a distributed training all processes make one before the model is wrapped, as train.py does; the first one averages.
    Resuming is as with the original: load the checkpoint into .module, and go on with the next step.
    """

    _follows_passing = False
    decay, min_decay, update_after_step, use_warmup, warmup_gamma, warmup_power, exclude_buffers = (Fixed() for _ in range(7))

    def __init__(
        self,
        model: torch.nn.Module,
        decay: float = 0.9999,
        min_decay: float = 0.0,
        update_after_step: int = 0,
        use_warmup: bool = False,
        warmup_gamma: float = 1.0,
        warmup_power: float = 2 / 3,
        device: Any = None,
        dtype: Any = None,
        stochastic_rounding: bool = True,
        stochastic_rounding_seed: int = 0,
        foreach: bool = True,
        exclude_buffers: bool = False,
        **options: Any,
    ) -> None:
        decay, min_decay = number(decay, "decay"), number(min_decay, "min_decay")
        schedule = (
            f"timm:decay={decay!r},min_decay={min_decay!r},after={update_after_step},warmup={int(use_warmup)},"
            f"gamma={float(warmup_gamma)!r},power={float(warmup_power)!r},form=fused"
        )
        self._with_steps, self._without_steps = schedule, f"constant:decay={decay!r},form=fused"
        self._excludes_buffers = exclude_buffers
        super().__init__(model, device, self._with_steps, **options)
        self.register_buffer("n_averaged", self.n_averaged, persistent=False)  # the original's state has no such entry
        self._averages_buffers = True  # values that somebody puts into buffers alone count as the average, too
        self._is_counting = False
        self.decay, self.min_decay, self.update_after_step = decay, min_decay, update_after_step
        self.use_warmup, self.warmup_gamma, self.warmup_power = use_warmup, warmup_gamma, warmup_power
        self.exclude_buffers, self.device, self.dtype, self.foreach = exclude_buffers, device, dtype, foreach

    def get_decay(self, step: int | None = None) -> float:
        """The factor of the average at a step."""
        if step is None:
            return self.decay
        step = max(0, step - self.update_after_step - 1)
        if step == 0:
            return 0.0
        if not self.use_warmup:
            return self.decay
        return max(min(1 - (1 + step / self.warmup_gamma) ** -self.warmup_power, self.decay), self.min_decay)

    @in_each_step
    def update(self, model: torch.nn.Module, step: int | None = None) -> None:
        """Takes the model's current weights into the average. Call it after optimizer.step().

        step: how many there have been, with this one; 0 counts as 1. Where it does not follow on the step before, and has
        another decay, the average begins anew at that count with the values that it has: that takes longer than an update.
        Without it the decay is constant from the first call on, as with the original.
        """
        count = self._updates + 1 if step is None else max(step, 1)
        is_expected = self._is_counting or count == self._updates + 1
        following = None if self._schedule == self._without_steps else self._updates + 1
        if not is_expected or self.get_decay(step) != self.get_decay(following):
            before, self._schedule = self._schedule, self._without_steps if step is None else self._with_steps
            try:
                self._begin_at(self._current(), count - 1)
            except Exception as error:  # noqa: BLE001 - the training goes on, and the next update tries again
                self._schedule = before
                self._in_trouble(error, 0.0)
                return
        self._is_counting = True
        self.update_parameters(model)

    def set(self, model: torch.nn.Module) -> None:
        """Makes the model's weights the average."""
        self.load_state_dict(unwrap(model).state_dict())

    def _is_copied(self, place: Place) -> bool:
        return self._excludes_buffers and place.is_buffer

    def _decide_buffers(self, _module: torch.nn.Module) -> None:
        """Nothing is to be decided: the schedule says what becomes of buffers."""

    def _register(self, start: Mapping[str, torch.Tensor], updates: int, resume: str) -> None:
        try:
            super()._register(start, updates, resume)
        except ProfileError:
            if self._schedule == self._without_steps:
                raise
            with self._trying("_schedule", self._without_steps):  # the training before may have called update() without steps
                super()._register(start, updates, resume)
        if self._follows:
            self._schedule = self._trainer.schedule

    def _copies_of(self, model: torch.nn.Module) -> Any:
        group = data_parallel_group(model)
        is_distributed = torch.distributed.is_available() and torch.distributed.is_initialized()
        return torch.distributed.group.WORLD if group is None and is_distributed else group

    def _mirror_make(self, module: torch.nn.Module) -> torch.nn.Module:
        return super()._mirror_make(module).to(dtype=self.dtype).eval()
