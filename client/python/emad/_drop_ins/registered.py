"""Registered: the part of a drop-in that takes a name at the daemon. It finds the average of that name there, or begins one."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Callable

import torch

from .. import _posthoc
from .._arguments import whole_number
from .._client import Client
from .._device.model import check_device_buffer
from .._device.push import device_of
from .._errors import ManifestError, NoVersionError, ProfileError
from .._models.optimizers import (
    FirstStep,
    call_before_steps,
    call_before_steps_of_others,
    made_in_first_step,
    optimizers_of,
    steps_are_known,
)
from .._push.every import Every, Stopwatch
from .._ranks.copies import Note, Writer
from .._warn import warn
from . import names
from .beginning import (
    Beginning,
    Followed,
    Postponed,
    begin,
    begin_changed,
    go_near,
    take_profiles,
)
from .first_step import open_trainer
from .given import name_of
from .pushed import Pushed
from .schedules import with_key, with_rules


class Registered(Pushed):
    """The part of a drop-in that begins, and ends."""

    profile: str
    """The name of the average that is read."""
    _schedule: str | None = None
    """The schedule, as a specification. None: it follows from other arguments, such as decay."""

    _posthoc: int | None = None
    """The argument posthoc."""
    _has_reported_posthoc = False

    _may_begin = False
    """Whether the training's first weights decide if the average of the name goes on with it."""
    _beginning: Beginning | Followed | Postponed | None = None
    """What is known of the first weights, until they have decided that."""
    _kept: Mapping[str, Any] | None = None
    """The average as it was when another one of this process took its name."""
    _replacing = "never"
    """The argument resume of Client.trainer with which this average next begins anew."""

    _former: Mapping[str, Any] = {}
    """The attributes that the average has at the daemon. It keeps them until the caller gives others."""

    _former_profiles: Mapping[str, str] | None = None
    """The profiles of the average under the name, where the script has others. They stay until it is decided whether that one goes on."""

    def _specifications(self, updates: int) -> dict[str, str]:
        """The profiles to register when that many updates have been made already."""
        raise NotImplementedError

    def _rules(self) -> list[str]:
        """Rules behind the caller's own, such as those for tensors that no schedule may average."""
        return []

    def _marked(self) -> list[str]:
        """The tensors for rules with the pattern @marked."""
        return []

    def _connect(
        self,
        places: Any,
        *,
        name: str | None,
        default_name: Callable[[], str],
        profile: str,
        precision: str | None = None,
        updates: int = 0,
        attributes: Mapping[str, Any] | None = None,
        optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer] | None = None,
        client: Client | None = None,
        url: str | None = None,
        timeout: float = 10.0,
        resume: str | None = None,
        choices: Mapping[str, Any] | None = None,
        device_buffer: int | str = "auto",
        every: int | str = 1,
    ) -> None:
        """What every constructor does at its end. The arguments mean what ModelEMA's do."""
        self._thread = threading.get_ident()
        name = name_of(name)
        self.name = default_name() if name is None else name
        self._is_unnamed = name is None
        self.profile = profile
        self._precision = precision
        self._metadata = dict(attributes or {})
        self._choices = dict(choices or {})
        self._updates = updates = whole_number(updates, "updates")
        optimizers = optimizers_of(optimizer)
        # With any of these arguments the caller has said whether the average goes on.
        self._may_begin = resume is None and name is not None and not updates and self._choices.get("rewind", "refuse") == "refuse"
        self._places = places
        given = None if every == "auto" else whole_number(every, "every")
        if given is not None and given < 1:
            raise ValueError(f"every is {every}; it must be at least 1, for every update, or 'auto'")
        self._every, self._stopwatch = Every(given), Stopwatch()
        self._device_buffer = check_device_buffer(device_buffer)
        if self._client is None:
            self._open_client(client, url, timeout)
        try:
            if resume is None:
                resume = "" if self._may_begin else "never" if name is None else "auto"
            names.claim(self, self._choices.get("rank", 0), self._choices.get("world", 1))
            if resume != "never":
                self._take_names()
            self._optimizers = [weakref.ref(one) for one in optimizers]  # weakly, so that their state need not live as long as the average
            self._find(updates, resume, optimizers)
            self._hooks = self._follow_steps(optimizers)
            self._is_asynchronous = bool(self._hooks) and steps_are_known(optimizers)
            if not self._follows:
                self._follow_device(self._tensors(), range(len(self._tables)))
        except BaseException:
            self._leave_device()
            if self._has_own_client:
                self._client.close()
            raise

    def _find(self, updates: int, resume: str, optimizers: list[Any]) -> None:
        """Registers. If the average is there already, its first weights may have to decide whether it goes on."""
        try:
            self._register(self._places.tensors(), updates, resume)
        except NoVersionError:
            if self._choices.get("rewind") != "back":
                raise
            go_near(self, updates)
        except ManifestError:
            if not self._may_begin or not begin_changed(self, optimizers):
                raise
        except ProfileError as refusal:
            if not self._may_begin or "resume=adapt" not in str(refusal):  # the daemon advises that only for profiles without a mistake
                raise
            self._find_with_former_profiles(optimizers, refusal)
            return
        if self._trainer.resumed and self._trainer.version:
            # With `updates` the next update stands for all that the average has missed, and those that it has are left out.
            self._updates = updates or self._trainer.last_step
            if self._follows:
                self._beginning = Followed() if self._trainer.is_open else None
            elif self._may_begin:
                self._beginning = Beginning(self, optimizers)

    def _find_with_former_profiles(self, optimizers: list[Any], refusal: ProfileError) -> None:
        """Registers for an average of other profiles, and leaves it as it is. The refusal stands if the first weights cannot decide."""
        self._former_profiles = dict(row["specification"].split("=", 1) for row in self._client.show(self.name)["profiles"])
        self._register(self._places.tensors(), 0, "")
        self._updates = self._trainer.last_step
        self._beginning = Beginning(self, optimizers)
        if not self._beginning.knows_snapshots:
            self._decided()
            self._trainer.close()
            raise refusal

    def _follow_steps(self, optimizers: list[Any]) -> list[Callable[[], None]]:
        """Hears of the optimizers' steps, before they change the weights. Returns what ends that."""
        reference = weakref.ref(self)  # the optimizer must not keep the average alive
        hooks = call_before_steps(optimizers, lambda: _step_begins(reference))
        if hooks:
            hooks += call_before_steps_of_others(self, lambda: _being_copied(reference), lambda: _step_begins(reference))
        return hooks

    def _open_client(self, client: Client | None, url: str | None, timeout: float) -> Client:
        self._has_own_client = client is None
        self._client = Client(url, timeout) if client is None else client
        return self._client

    def _update(self, loss: float | None = None, metadata: Mapping[str, Any] | None = None, weight: float = 1) -> None:
        """Pushes an update, after it has been decided in which average."""
        if self._beginning is not None:
            begin(self)
            if self._beginning is not None:
                return  # a new training, for which there is no average yet
        if self._kept is not None:
            names.go_on(self)
        self._push(loss, metadata, weight)
        if self._posthoc is not None and not self._has_reported_posthoc:  # only now does the name surely have this run's profiles
            self._has_reported_posthoc = True
            if self._is_first:
                _posthoc.report_cost(self._client, self.name, self._posthoc)

    def close(self) -> None:
        """Lets go of the model at the daemon, which keeps the average. Optimizers wait no longer."""
        self._decided()
        for remove in self._hooks:
            remove()
        self._hooks = []
        self._is_asynchronous = False
        self._leave_device()
        self._trainer.close()
        if self._has_own_client:
            self._client.close()

    @property
    def _pushes_weights(self) -> bool:
        """Whether the daemon gets the model's weights, and not an average that a function of the caller's own makes in this process."""
        return getattr(self, "_own", None) is None

    def _decided(self) -> None:
        """Whether the average goes on need not be found out any more: it is decided, or the average is closed."""
        self._may_begin = False
        beginning, self._beginning = self._beginning, None
        if beginning is not None:
            beginning.end()

    def _take_names(self) -> None:
        """Looks by which names the daemon has the tensors, if it has a model of this name."""

    @property
    def _is_first(self) -> bool:
        """Whether this process is the first of all that make this average."""
        return self._copies is None or (self._copies.is_first and self._copies.elsewhere is None)

    def _register(self, start: Mapping[str, torch.Tensor], updates: int, resume: str) -> None:
        places = self._places.places
        elsewhere: tuple[Note, Writer] | None = None
        if self._copies is not None and self._follows:
            follower = self._copies.follow(self._client)
            if follower is not None:
                self._trainer = follower
                self.name = follower.model
                self._look_at(places)
                return
            elsewhere = self._copies.elsewhere
            assert elsewhere is not None
            self.name = elsewhere[0].model
        is_on_device = self._device is not None or device_of(start.values()) is not None
        self._leave_device()
        former_profiles = self._former_profiles if resume in ("", "must") else None
        self._trainer = open_trainer(
            self,
            start,
            None if is_on_device else self._made_in_first_step(),
            profiles=former_profiles or self._profiles(updates),
            attributes=self._told(self._metadata or self._former) or None,
            start_step=updates,
            resume=resume,
            unnamed=self._is_unnamed,
            device=is_on_device,
            marked=self._marked(),
            **{"buffers": [place.name for place in places if place.is_buffer], **self._choices},
        )
        self._former_profiles = former_profiles
        self._look_at(places)
        is_continued = bool(self._trainer.resumed and self._trainer.version)
        begin = self._trainer.last_step if is_continued else updates
        self._tell_copies(begin, is_open=is_continued and self._may_begin)
        if elsewhere is not None:
            self._tell_elsewhere(begin, *elsewhere)

    @contextlib.contextmanager
    def _trying(self, attribute: str, value: Any) -> Iterator[None]:
        """Gives an attribute the value with which an average may have begun. It has its own again if the block fails."""
        own = getattr(self, attribute)
        setattr(self, attribute, value)
        try:
            yield
        except BaseException:
            setattr(self, attribute, own)
            raise

    def _profiles(self, updates: int) -> dict[str, str]:
        """The script's profiles, with its precision and all rules."""
        profiles, rules = self._specifications(updates), self._rules()
        if self._precision is not None:
            profiles[self.profile] = with_key(profiles[self.profile], f"precision={self._precision}")
        profiles = {name: with_rules(specification, rules) for name, specification in profiles.items()}
        return {**profiles, **_posthoc.profiles(self._posthoc, profiles[self.profile])}

    def _made_in_first_step(self) -> FirstStep | None:
        """What the training's first step makes, in each process that registers."""
        return self._made_here()

    def _made_here(self) -> FirstStep:
        optimizers = [optimizer for reference in self._optimizers if (optimizer := reference()) is not None]
        return made_in_first_step(optimizers, self._parameters_here())

    def _parameters_here(self) -> Iterable[Any]:
        """The parameters of which this process may have a gradient."""
        found = (place.found() for place in self._places.places if not place.is_buffer)
        return [parameter for parameter in found if parameter is not None]  # they may only be held while they are read

    @property
    def _has_other_parts(self) -> bool:
        """Whether other nodes have daemons with parts of this average."""
        return False

    def _tell_nodes(self, mine: Any) -> list[Any]:
        """What the processes of all nodes say. A collective, if other nodes have parts of this average."""
        return [mine]

    def _tell_ranks(self, mine: Any) -> list[Any]:
        """What all processes say that hold the model together. A collective, if there are several."""
        return [mine]

    def _tensors_at(self, _step: int | None) -> Mapping[str, torch.Tensor]:
        """The model's tensors as they would be pushed at a step. None: at whatever step."""
        return self._places.tensors()

    def _tell_parts(self) -> None:
        """Tells this node's daemon, which forgets it with each registration, that others have parts of the average."""

    def _tell_copies(self, updates: int, is_open: bool = False) -> None:
        if self._copies is not None:
            self._copies.tell(self._client, Note(self.name, updates, self._schedule, is_open))

    def _tell_elsewhere(self, begin: int, note: Note, writer: Writer) -> None:
        if begin != note.updates:
            warn(
                f"'{self.name}': the average on this host begins at step {begin}, and that on {writer.host} at step {note.updates}: until "
                "they have come near each other, the hosts evaluate different ones"
            )

    def _begin_anew(
        self,
        start: Mapping[str, torch.Tensor],
        updates: int,
        seed: Mapping[str, torch.Tensor] | None = None,
        calls: float | None = None,
    ) -> None:
        """Replaces the daemon's model of this name by one that starts at these weights and this count.

        seed: the average as it is to be, with its counter at that count; without it the schedule counts from 1 again,
        unless its specification says otherwise. calls: as of Trainer.seed.
        """
        self._decided()
        self.fence()
        if self._kept is not None:
            names.take_own(self)
        before = self._trainer
        self._calls = calls
        self._register(start, updates, self._replacing)
        self._replacing = "never"
        before.close()
        if seed is not None:
            self._seed(seed, updates=updates, step=updates, calls=calls)
        self._updates = updates

    def _seed(self, values: Mapping[str, torch.Tensor], **counts: Any) -> None:
        """Makes these values the average. counts: as of Trainer.seed."""
        self._decided()
        take_profiles(self)
        self._trainer.seed(self.profile, values, **counts)


def _being_copied(reference: weakref.ref[Registered]) -> Collection[int]:
    """The addresses of tensors that are being copied. It must never raise, because every optimizer of the process calls it."""
    average = reference()
    return average._trainer._reading.places if average is not None and average._trainer._in_flight else ()


def _step_begins(reference: weakref.ref[Registered]) -> None:
    average = reference()
    if average is not None:
        if average._beginning is not None:
            begin(average, ())
        average.fence()
        if average._device is not None:
            average._device.hear_step()
