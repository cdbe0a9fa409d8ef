"""Beginning: whether the average of a name goes on with the training that begins under it.

The first weights of a training are a snapshot that the average has taken, or they are not:

    the newest snapshot        the average goes on
    an earlier one             training went back, and so does the average, to the nearest version that there is
    the first one of all       this is a new training
    none of them               this is a new training, unless the optimizer has made steps: then the weights were stored in another
                               dtype, or every= has left that step out

Two kinds of averages cannot be told by weights. One that an earlier emad has made knows no snapshots, and goes on. If a function of the
caller's own averages, its results are the snapshots; such an average goes on, unless the optimizer is new.

If a training begins with an earlier snapshot and a new optimizer, it is a new one, too: somebody tunes a stored model. The average would
otherwise stand still until that training has passed its step.

If the average has not taken the weights, the one that was set aside before it may have: somebody forgot to resume, or two trainings take
turns under one name. Then that one comes back, and the table holds for it.

A script may have other schedules than the average, as in a sweep over the decay. That decides nothing. An average that goes on takes them.

Many scripts load their checkpoint after they have made the average. So this is decided right before an optimizer's first step. If none is
heard of, the first update decides it, by the weights of the registration. An average that gives way is written to disk whole before, and
`emactl rollback NAME --aside` brings it back.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

from .. import _abi
from .._errors import ArgumentError, Error, ManifestError, ProfileError
from .._models.modules import canonical_name
from .._models.optimizers import (
    call_before_steps_of_any,
    has_made_steps,
    is_new,
    steps_made,
)
from .._ranks.node_boxes import STEPS
from .._warn import warn
from . import aside
from .recognition import (
    MADE_HERE,
    WITHOUT_SNAPSHOTS,
    Known,
    of_all_ranks,
    recognize,
    recognize_aside,
    recognize_together,
)

_log = logging.getLogger("emad")


class Beginning:
    """What is known of a training until it is decided whether the average goes on with it."""

    def __init__(self, average: Any, optimizers: list[Any]):
        """optimizers: those that the caller has given. Before their steps the average is called anyway."""
        self._remove: list[Callable[[], None]] = []
        tensors = average._places.tensors()
        self._optimizers = optimizers
        self._known = recognize(average, tensors)
        # The first forward pass changes buffers. A new average begins with those of now, as it would under a name of its own.
        self._buffers = {place.name: _copy_of(tensors[place.name]) for place in average._places.places if place.is_buffer}
        self._marks = self._marks_of(tensors)
        self._start: dict[str, Any] | None = None  # these weights, if a new average may have to begin with them
        if optimizers:
            return
        if self._known.result not in (_abi.EMAD_RECOGNIZED_NEWEST, *WITHOUT_SNAPSHOTS):
            self._start = {name: _copy_of(tensor) for name, tensor in tensors.items()}
        reference = weakref.ref(average)
        self._remove = call_before_steps_of_any(_tensors_of(average), lambda optimizers: _step_begins(reference, optimizers))

    @property
    def is_training(self) -> bool:
        """Whether this is a training for certain. A script that has given no optimizer may only read the average."""
        return bool(self._optimizers)

    @property
    def knows_snapshots(self) -> bool:
        """Whether the average can tell weights that it has taken from others."""
        return self._known.result not in WITHOUT_SNAPSHOTS

    def end(self) -> None:
        for remove in self._remove:
            remove()
        self._remove = []

    def __del__(self) -> None:
        self.end()  # otherwise optimizers would go on calling for an average that is gone

    def decide(self, average: Any, optimizers: Iterable[Any] | None) -> None:
        known, at_first = recognize_together(average, average._trainer.last_step), of_all_ranks(average, self._known)
        tensors = average._tensors_at(None)
        if self._marks_of(tensors) == self._marks:
            tensors = {**tensors, **self._buffers}
        all_optimizers = [*self._optimizers, *(optimizers or ())]
        if _is_unsure(average, known) and _goes_on(former := recognize_aside(average), all_optimizers):
            _bring_back(average, former, all_optimizers)
        elif optimizers is None and known.result in (_abi.EMAD_RECOGNIZED_NO, *WITHOUT_SNAPSHOTS):
            _act(average, at_first, all_optimizers, self._start or tensors)
        else:  # without optimizers: a checkpoint was loaded, and then the first step was left out, as for gradients that are not finite
            _act(average, known, all_optimizers, tensors)
        _now_or_later(average, take_profiles)

    def _marks_of(self, tensors: Mapping[str, Any]) -> list[Any]:
        """Marks of the parameters, which are others after somebody has written into these, as loading a checkpoint does."""
        parameters = {name: tensor for name, tensor in tensors.items() if name not in self._buffers and name != STEPS}
        return [(tensor.data_ptr(), tensor._version) for tensor in _listed(parameters)]


class Followed:
    """Stands for Beginning in the other processes of DistributedDataParallel, for which the first one decides."""

    is_training = False

    def end(self) -> None:
        """There is nothing to undo."""

    def decide(self, average: Any, _optimizers: Iterable[Any] | None) -> None:
        average._register({}, 0, "")  # reads what the first process has told
        average._updates = average._trainer.last_step


class Postponed:
    """A training that could not register for its average yet, as for want of memory. No other average must take its weights."""

    is_training = False

    def __init__(self, register: Callable[[Any], None]):
        self._register = register

    def end(self) -> None:
        """There is nothing to undo."""

    def decide(self, average: Any, _optimizers: Iterable[Any] | None) -> None:
        _now_or_later(average, self._register)


def _now_or_later(average: Any, register: Callable[[Any], None]) -> None:
    """If the registration fails, each update tries it again."""
    try:
        register(average)
    except BaseException:
        average._beginning = Postponed(register)
        raise


def _begin_new(average: Any, tensors: Mapping[str, torch.Tensor]) -> None:
    average._replacing = "anew"
    try:
        average._begin_at(tensors, 0)
    except BaseException:
        average._beginning = Postponed(lambda later: _begin_new(later, later._places.tensors()))
        raise


@contextlib.contextmanager
def _untold(average: Any) -> Iterator[None]:
    """The first process of DistributedDataParallel tells the others nothing of registrations in this block. They expect one note."""
    copies = average._copies
    if not average._follows:
        average._copies = None
    try:
        yield
    finally:
        average._copies = copies


def begin(average: Any, optimizers: Iterable[Any] | None = None) -> None:
    """Decides whether the average goes on.

    optimizers: those that are about to make a step, beside those that were given. None: the first update has come, and emad has heard of
    no step. Then the weights of the registration count.
    """
    beginning = average._beginning
    if beginning is None or (optimizers is not None and isinstance(beginning, (Followed, Postponed))):
        return
    average._decided()
    with _untold(average):
        try:
            beginning.decide(average, optimizers)
        except Exception as error:  # noqa: BLE001  # training goes on
            average._in_trouble(error, 0.0)
    if not average._follows:
        average._tell_copies(average._updates)


def _is_unsure(average: Any, known: Known) -> bool:
    """Whether the weights may be those of another average's training: this one does not know them, or has had no update."""
    return known.result == _abi.EMAD_RECOGNIZED_NO or (known.result == _abi.EMAD_RECOGNIZED_NEWEST and average._trainer.last_step == 0)


def _goes_on(known: Known, optimizers: list[Any]) -> bool:
    """Whether an average goes on with a training that begins with one of its snapshots."""
    if known.result == _abi.EMAD_RECOGNIZED_EARLIER:
        return not any(map(is_new, optimizers))
    return known.result == _abi.EMAD_RECOGNIZED_NEWEST and known.step > 0


def _exchange(average: Any) -> str:
    """Registers for the average that was set aside. Returns why it is still the present one; "" if it is not."""
    if average._has_other_parts:  # one daemon might exchange its part, and another one refuse to
        return "each node has a part of it"
    failure = aside.exchange(average)
    with _untold(average):
        _now_or_later(average, aside.join)
    return failure


def _bring_back(average: Any, known: Known, optimizers: list[Any]) -> None:
    """Goes on with the average that was set aside. If that fails, the present one goes on, because a new one would displace it for good."""
    present_step = average._trainer.last_step
    failure = _exchange(average)
    if failure:
        warn(
            f"'{average.name}': the average that was set aside has taken these weights, but cannot be brought back now: {failure}. The "
            f"training goes into another average, of step {present_step}. To go on with its own, end it, type {aside.command(average)}"
            f"{' on each node' if average._has_other_parts else ''}, and start it again"
        )
        return
    _log.warning(
        "'%s': the average that was set aside is back, for it has taken these weights; the one of step %d is set aside in its place",
        average.name, present_step,
    )  # fmt: skip
    _act(average, known, optimizers, average._places.tensors())


def _act(average: Any, known: Known, optimizers: list[Any], tensors: Mapping[str, torch.Tensor]) -> None:
    last_step = average._trainer.last_step
    has_steps = any(map(has_made_steps, optimizers))
    name = f"'{average.name}'"
    if last_step == 0 and known.result != _abi.EMAD_RECOGNIZED_NOTHING:  # nothing is averaged yet, and so nothing is to be said
        if known.result != _abi.EMAD_RECOGNIZED_NEWEST:
            _begin_new(average, tensors)
    elif known.result == _abi.EMAD_RECOGNIZED_NEWEST:
        average._updates = known.step
        _log.warning("%s: its average goes on from step %d, for training begins with the weights that it took last", name, known.step)
    elif known.result in WITHOUT_SNAPSHOTS and not (known.result == MADE_HERE and any(map(is_new, optimizers))):
        _log.warning("%s is there already: its average goes on, from step %d; resume='never' starts anew", name, last_step)
    elif known.result == _abi.EMAD_RECOGNIZED_NO and has_steps:
        _log.warning(
            "%s: its average goes on from step %d: it has not taken these weights, but the optimizer has made steps before%s; "
            "resume='never' starts anew", name, last_step, _doubt(average, optimizers, last_step),
        )  # fmt: skip
    elif _goes_on(known, optimizers):
        _go_back(average, known.step, last_step)
    else:
        why = {
            MADE_HERE: "is made by a function of your own, and the optimizer is new",
            _abi.EMAD_RECOGNIZED_NO: "has never taken these weights",
            _abi.EMAD_RECOGNIZED_FIRST: "began with these weights",
            _abi.EMAD_RECOGNIZED_EARLIER: f"took these weights at step {known.step}, and the optimizer is new",
        }[known.result]
        farewell = aside.farewell(average)
        _begin_new(average, tensors)
        _log.warning("%s: a new training begins, for the average %s: that one, of step %d, %s", name, why, last_step, farewell)


def _doubt(average: Any, optimizers: list[Any], last_step: int) -> str:
    """What to do if training went back to a step whose weights the average has not taken; "" if the optimizer has made as many steps.

    A script that does not update at every step has an optimizer with more steps. These do not tell whether it went back.
    """
    made = steps_made(optimizers)
    if made == last_step:
        return ""
    is_behind = made is not None and made < last_step
    count, there, step = (f", {made} in all", "to that step", made) if is_behind else ("", "to an earlier step", "STEP")
    way = f"updates={step}, rewind='back' takes it back, too" if "rewind" in average._choices else "keep its state_dict() in your own checkpoint"
    return f"{count}. If training went back {there}, the steps since then count twice in the average: {way}"


def begin_changed(average: Any, optimizers: list[Any]) -> bool:
    """Registers a model whose tensors are not the average's. False: the daemon's refusal stands.

    With other dtypes its first weights decide, as ever. With other names or shapes it is another model, if its optimizers have made no step.
    """
    if average._choices.get("world", 1) > 1 or average._has_other_parts:
        return False
    there = {row["name"]: list(row["shape"]) for row in average._client.show(average.name)["tensors"]}
    tensors = average._places.tensors()
    here = {canonical_name(name): list(tensor.shape) for name, tensor in tensors.items()}
    if here == there:
        average._register(tensors, 0, "adapt")
        return True
    if not optimizers or any(map(has_made_steps, optimizers)):
        return False
    farewell = aside.farewell(average)
    try:
        average._register(tensors, 0, "anew")
    except ArgumentError:  # an earlier daemon sets no average aside
        return False
    _log.warning(
        "'%s': a new training begins, for %s: that one %s; after that, resume='adapt' goes on with what both have",
        average.name, _difference(here, there), farewell,
    )  # fmt: skip
    return True


def _difference(here: Mapping[str, list[int]], there: Mapping[str, list[int]]) -> str:
    """The first difference between the shapes of the model's tensors and of the average's."""
    name = next(name for name in {**here, **there} if here.get(name) != there.get(name))
    if name in here and name in there:
        return f"'{name}' of the model is {here[name]}, and {there[name]} in the average"
    return f"the model has {'a' if name in here else 'no'} '{name}', unlike the average"


def take_profiles(average: Any) -> None:
    """Gives an average that goes on the profiles of the script, if it has others."""
    if average._former_profiles is None:
        return
    before = average._trainer
    with _untold(average):
        average._register(average._places.tensors(), 0, "adapt")
    before.close()
    average._tell_parts()
    _log.warning("'%s': its average had other schedules, and goes on with those of the script", average.name)


def _go_back(average: Any, step: int, last_step: int) -> None:
    farewell = aside.farewell(average)
    nearest = go_near(average, step)
    average._updates = step
    what = f"of step {last_step}"
    if nearest != last_step:
        what = f"of step {nearest}, the nearest that there is (that of step {last_step} {farewell})"
    waits = f"; it stands still until training has passed step {nearest}" if nearest > step else ""
    _log.warning(
        "'%s': training goes on from its weights of step %d, and the average from the one %s%s. To be exact, keep "
        "ema.state_dict() in your own checkpoint, and load it with ema.load_state_dict()", average.name, step, what, waits,
    )  # fmt: skip


def go_near(average: Any, step: int) -> int:
    """Takes the average back to the version nearest to a step, by a new registration, and returns the step of that version.

    The present average is set aside.
    """
    history = average._client.history(average.name)
    whole = [row for row in history["generations"] if row["state"] == "whole"] if history["owned"] else []
    own = {row["step"] for row in [*history["versions"], *whole]}
    common = set.intersection(*average._tell_nodes(own))
    nearest: int = min(common or own, key=lambda other: abs(other - step))
    before, choices = getattr(average, "_trainer", None), average._choices
    if before is not None and nearest == before.last_step:
        return nearest
    average._choices = {**choices, "rewind": "aside"}
    try:
        average._register(average._places.tensors(), nearest, "must")
    finally:
        average._choices = choices
    if before is not None:
        before.close()
        average._tell_parts()
    return int(average._trainer.last_step)


def restore(average: Any, values: Mapping[str, torch.Tensor], updates: int, calls: float | None = None) -> bool:
    """Takes the average back to values that the script has kept of it, so that it keeps its scores up to that step.

    They are its own if the model has the weights that it took at that step. False: they are not, and the caller begins anew with them.
    """
    if average._follows or average._kept is not None:
        return False
    is_found = isinstance(average._beginning, Beginning)  # the average was there before this training
    average._decided()
    average.fence()
    try:
        known = recognize_together(average, updates)
    except Error:
        return False
    if _is_unsure(average, known) and (former := recognize_aside(average)).step == updates and not _exchange(average):
        known = former
    if known.result in WITHOUT_SNAPSHOTS:
        return False
    if known.result == _abi.EMAD_RECOGNIZED_NO or known.step != updates:
        if is_found and average._trainer.last_step:
            average._replacing = "anew"
            _log.warning(
                "'%s': the average that the script has kept takes the place of one that has not taken the model's weights at step %d: "
                "that one, of step %d, with its scores, %s", average.name, updates, average._trainer.last_step, aside.farewell(average),
            )  # fmt: skip
        return False
    take_profiles(average)
    before, choices = average._trainer, average._choices
    average._choices = {**choices, "rewind": "restore"}
    try:
        average._register(values, updates, "must")
    except (ManifestError, ProfileError):
        return False
    finally:
        average._choices = choices
    before.close()
    for profile in average._specifications(updates):
        average._trainer.seed(profile, values, updates=updates, step=updates, calls=calls)
    average._tell_parts()
    average._updates, average._calls = updates, calls
    _log.warning("'%s': its average goes on from step %d, as the script has kept it", average.name, updates)
    return True


def _step_begins(reference: weakref.ref[Any], optimizers: list[Any]) -> None:
    average = reference()
    if average is not None:
        begin(average, optimizers)


def _tensors_of(average: Any) -> Callable[[], Collection[Any]]:
    reference = weakref.ref(average)

    def tensors() -> Collection[Any]:
        found = reference()
        with contextlib.suppress(ManifestError):  # the next update says what the model has lost, and not the step of any optimizer
            return () if found is None else found._tensors()
        return ()

    return tensors


def _copy_of(tensor: Any) -> Any:
    return [_copy_of(part) for part in tensor] if isinstance(tensor, list) else tensor.detach().to("cpu", copy=True)


def _listed(tensors: Mapping[str, Any]) -> list[torch.Tensor]:
    """All tensors in one list. Of a sharded one a process may have several parts."""
    return [part for value in tensors.values() for part in (value if isinstance(value, list) else [value])]
