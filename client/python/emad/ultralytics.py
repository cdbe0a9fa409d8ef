"""Lets emad keep the EMA of an Ultralytics training, and its validation scores.

::

    model = YOLO("yolo26n.pt")
    emad.ultralytics.add_ema_callback(model, name="run42/yolo")
    model.train(data="coco8.yaml")
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Mapping
from typing import Any

from ._adapters.model_ema import ModelEMA
from ._adapters.ultralytics_schedule import UTILS, installed_schedule, schedule_of
from ._ema.options import Options
from ._errors import ArgumentError

__all__ = ["add_ema_callback"]

_EVENTS = ("on_train_epoch_start", "on_val_end", "on_fit_epoch_end", "teardown")
# Ultralytics ends a metric's name with the kind of prediction that it is about. The usual kind, boxes, needs no word.
_METRIC = re.compile(r"(?:metrics/|val/)?(.*?)(?:\(([BMP])\))?")
_KINDS = {"M": "mask_", "P": "pose_"}
_LOWER = re.compile(r".*loss|abs_rel|rmse|silog")
# The EMA of each trainer. A callback outlives an interrupted training, and must not carry its EMA into the next one.
_emas: weakref.WeakKeyDictionary[Any, ModelEMA] = weakref.WeakKeyDictionary()


def add_ema_callback(model: Any, name: str | None = None, **options: Any) -> None:
    """Makes emad keep the EMA of the model's next trainings, in place of Ultralytics' own class.

    Each epoch's validation gives scores: ``fitness``, ``mAP50``, ``mask_mAP50``, ``box_loss`` and so on. During the
    training, ``model.trainer.ema`` is an ``emad.torch.ModelEMA``.

    Args:
        model: An Ultralytics model, such as ``YOLO("yolo26n.pt")``. A second call replaces the first one's callback.
        name: The name under which other processes read the EMA.
        **options: Further arguments of ``emad.torch.ModelEMA``. Without ``decay``, ``tau`` or ``schedule``, the
            schedule is that of Ultralytics. Without ``guards``, NaN is averaged too, because Ultralytics recovers
            from that in its own way.

    Raises:
        TypeError: An option is unknown.
        emad.ScheduleError: In ``train()``, if no schedule has the decays of the installed Ultralytics.
        emad.ArgumentError: In ``train()``, if the trainer has an EMA class of its own.
    """
    Options(**{key: value for key, value in options.items() if key not in ("decay", "tau")})
    callback = _Callback({"guards": "nonfinite=apply", **options, "name": name})
    for event in _EVENTS:
        others = (one for one in model.callbacks[event] if not isinstance(getattr(one, "__self__", None), _Callback))
        model.callbacks[event] = [*others, getattr(callback, event)]


class _Callback:
    """Ultralytics pickles this for the workers of several GPUs."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._is_validated = False

    def on_train_epoch_start(self, trainer: Any) -> None:
        """Takes over the EMA that the trainer has made: at the start, from a checkpoint, or in a recovery from NaN."""
        original, self._is_validated = trainer.ema, False
        if original is _emas.get(trainer) or not getattr(original, "enabled", bool(original)):
            return
        if type(original).__module__ != UTILS:
            raise ArgumentError(
                f"add_ema_callback() replaces Ultralytics' ModelEMA, but this trainer has a {type(original)}: remove "
                "either the callback or that class"
            )
        if trainer not in _emas:
            _emas[trainer] = ModelEMA(trainer.model, **{**self._schedule_options(original), **self._options})
        trainer.ema = _emas[trainer]
        trainer.ema.ema = original.ema
        trainer.ema.updates = original.updates

    def on_val_end(self, validator: Any) -> None:
        # The final validation is not in training mode, because it is of best.pt.
        self._is_validated = validator.training

    def on_fit_epoch_end(self, trainer: Any) -> None:
        if self._is_validated and trainer in _emas and trainer.metrics:
            scores = {"fitness": trainer.fitness, **{_short(key): value for key, value in trainer.metrics.items()}}
            _emas[trainer].score(scores, lower={name: bool(_LOWER.fullmatch(name)) for name in scores}, wait=False)
        self._is_validated = False

    def teardown(self, trainer: Any) -> None:
        if trainer in _emas:
            _emas.pop(trainer).close()

    def _schedule_options(self, original: Any) -> dict[str, str]:
        """ModelEMA's default is the installed class's schedule. Another callback may have changed this object's."""
        profile = self._options.get("profile", "ema")
        if self._options.keys() & {"decay", "tau", "schedule"} or profile in (self._options.get("profiles") or ()):
            return {}
        own = schedule_of(original.decay)
        return {} if own == installed_schedule(None) else {"schedule": f"{own},form=fused"}


def _short(key: str) -> str:
    name, kind = _METRIC.fullmatch(key).groups()  # type: ignore[union-attr]  # The pattern matches every name.
    return f"{_KINDS.get(kind, '')}{name}"
