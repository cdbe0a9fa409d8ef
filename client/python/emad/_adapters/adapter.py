"""The methods that all classes of emad.torch have beside their originals'. Each forwards to the engine."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import torch

from .._client import Client, Exported
from .._ema.engine import Engine
from .._ema.score_feed import Row
from .._scores import Lower
from .._warn import UsageWarning, warn

Self = TypeVar("Self", bound="Adapter")


class Adapter:
    """An EMA that the daemon keeps."""

    _engine: Engine
    _uncalled: tuple[str, ...] = ()
    """What the original's update calls or reads, and this class's does not, because the daemon averages."""

    @property
    def name(self) -> str:
        """The name under which other processes read the EMA."""
        return self._engine.name

    @property
    def profile(self) -> str:
        """The name of the main profile."""
        return self._engine.options.profile

    @property
    def every(self) -> int:
        """One update in so many copies the weights. With ``every="auto"`` it is 1 until it has been chosen."""
        return self._engine.every.value

    @property
    def report(self) -> str:
        """Which tensors each profile averages, copies, freezes and drops, and how much GPU memory is used."""
        return self._engine.report

    def fence(self) -> None:
        """Waits until the weights of the last update have been copied, so that they may change.

        An optimizer that was given to the constructor does this by itself.
        """
        self._engine.fence()

    def flush(self, timeout: float | None = None) -> None:
        """Waits until all updates are in the EMA, and warns of those that were refused or lost.

        Args:
            timeout: Seconds to wait. By default the client's, and longer for a rank that has not come to the latest step.

        Raises:
            emad.Error: The daemon is unreachable, or the time has passed.
        """
        self._engine.flush(timeout)

    def save(
        self, path: str | os.PathLike[str], profile: str | None = None, dtype: Any = None, *, tied_once: bool = False
    ) -> Exported:
        """Writes the EMA to a safetensors file, atomically.

        Args:
            path: With the suffix .pt, .pth, .ckpt or .bin the file is one of ``torch.save`` instead.
            profile: Another profile than the main one.
            dtype: Of all floating-point tensors in the file. By default they have the EMA's own.
            tied_once: Write tied weights under one name only, as for ``Client.export``.

        Returns:
            The step and the size of what was written.

        Raises:
            emad.Error: The EMA cannot be read, or the file cannot be written.
        """
        exported = self._engine.save(path, profile, dtype, tied_once)
        self._on_result()
        return exported

    def score(self, scores: Any = None, *, profile: str | None = None, lower: Lower = None, **named: Any) -> None:
        """Stores validation metrics of the EMA as it is now, as in ``ema.score(accuracy=0.93)``.

        The call returns when the scores are on disk, with their version. If the daemon fails, there is a warning.

        Args:
            scores: Metrics by name.
            profile: The profile that was validated. Inside ``average_parameters(model, profile)`` it is that one.
            lower: Whether lower values are better, as for ``emad.View.score``.
            **named: Further metrics.
        """
        self._engine.score({**(scores or {}), **named}, profile, lower)
        self._on_result()

    def new_scores(self) -> list[Row]:
        """Returns the scores that other processes have given since the last call, ready for a logger::

            for row in ema.new_scores():
                wandb.log(row)    # {"ema/step": 1000, "ema/fid": 3.1}

        It makes one small request. Call it on rank 0, as often as you log. It does not raise if the daemon is unreachable.

        Returns:
            A dict for each evaluated step, oldest first. Metrics of a further profile are called "ema/PROFILE/NAME". The first call
            after a resume returns all of the run's scores.
        """
        return self._engine.new_scores()

    def close(self) -> None:
        """Ends the registration and frees its memory. It logs how many updates were not averaged, if any.

        The daemon keeps the EMA, and this object can still read, swap and save it. If the daemon no longer has that
        version, a read raises ``emad.NoVersionError``. A state that you load stays in this process, and updates raise
        ``emad.ClosedError``.
        """
        self._engine.close()

    def __enter__(self: Self) -> Self:  # noqa: PYI019  # typing.Self needs Python 3.11
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __getstate__(self) -> Any:
        raise TypeError(f"{self!r} cannot be copied or pickled: use its .state_dict()")

    def __repr__(self) -> str:
        return f"<emad.torch.{type(self).__name__} {self.name!r}: {self._engine.updates} updates>"

    @property
    def _client(self) -> Client:
        """Scripts for earlier releases ask the daemon through it."""
        return self._engine.client

    def _on_result(self) -> None:
        """Called when the script has saved or scored the EMA."""

    def _warn_of_overrides(self) -> None:
        """Call it in each update: a subclass may override these members, and a script may replace them at any time."""
        own, kind = self.__dict__, type(self)
        defined = vars(kind) if kind.__module__ == "emad.torch" else None  # getattr() is slow for what a class lacks
        for name in self._uncalled:
            member = own.get(name) or (getattr(kind, name, None) if defined is None else defined.get(name))
            if (
                member is not None
                and not isinstance(member, property)
                and not str(getattr(member, "__module__", "")).startswith(__package__)
            ):
                own["_uncalled"] = tuple(other for other in self._uncalled if other != name)
                advice = "Give the decays as schedule= (`emactl explain` lists them), or write your own avg_fn for AveragedModel"
                warn(
                    f"{type(self).__name__}.{name} is overridden, but has no effect on the EMA, which the daemon "
                    f"computes. {advice}",
                    UsageWarning,
                )


class ModuleAverage(Adapter):
    """An EMA of a module's state."""

    @property
    def is_sharded(self) -> bool:
        """Whether several processes hold the model together. All of them then read its EMA at the same time."""
        return self._engine.topology.plan is not None

    @property
    def is_saved_together(self) -> bool:
        """Whether ``save()`` must be called on all ranks, because no node has all of the EMA."""
        return self._engine.topology.has_other_nodes

    def average_parameters(
        self, model: torch.nn.Module, profile: str | None = None
    ) -> AbstractContextManager[torch.nn.Module]:
        """Swaps the EMA into the model, in place, for the with block. The raw weights come back whatever happens.

        Layers that merge weights in ``eval()``, as loralib's do, merge the EMA inside the block and the raw weights
        after it.

        Args:
            model: The model, with or without its wrappers.
            profile: Another profile than the main one.

        Returns:
            A context manager that yields the model.

        Raises:
            emad.ManifestError: The model has none of the EMA's tensors.
            emad.Error: The EMA cannot be read.
        """
        return self._engine.swapped(model, profile)

    def copy_to(self, model: torch.nn.Module) -> None:
        """Copies the EMA into a model permanently.

        The model that trains keeps its integer buffers, such as counters. Another one gets all that ``.ema`` has.

        Args:
            model: The model, with or without its wrappers.

        Raises:
            emad.ManifestError: The model has none of the EMA's tensors.
            emad.Error: The EMA cannot be read.
        """
        self._engine.copy_to(model)
