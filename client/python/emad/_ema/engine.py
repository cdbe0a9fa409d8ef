"""The engine that every class of emad.torch has: it wires the parts together, and is their only entry point."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from typing import Any, TypeVar

import torch

from .. import _posthoc
from .._callbacks import training_goes_on
from .._client import Client, Exported
from .._closing import program_ends
from .._device.accelerator import free_cached
from .._errors import ClosedError, LimitError, NoModelError
from .._models.compiled import is_compiling, uncompiled
from .._models.modules import (
    canonical_name,
    data_parallel_group,
    default_name,
    is_extra,
)
from .._models.optimizers import (
    call_before_steps,
    call_before_steps_of_any,
    call_before_steps_of_others,
    optimizers_of,
    steps_are_known,
)
from .._ranks.copies import Copies, is_replicated, replicas_of
from .._ranks.held import is_spread
from .._score_feed import Row, ScoreFeed
from .._warn import DaemonWarning, UsageWarning, warn
from . import names
from .module_source import ModuleSource
from .options import Options
from .pusher import Pusher
from .reader import Reader
from .replicas import Follower, Leader
from .resumer import Incoming, Phase, Resumer
from .session import Schedule, Seed, Session, names_in
from .shadow import ShadowModel, ShadowStyle
from .sharded_source import ShardedSource
from .source import WeightSource, by_canonical_names, cpu_copy
from .state import State
from .topology import Replicated, Sharded, Topology

Method = TypeVar("Method", bound=Callable[..., Any])


@dataclasses.dataclass(frozen=True)
class Setup:
    """What an adapter says of its original."""

    schedule: Schedule
    style: ShadowStyle = dataclasses.field(default_factory=ShadowStyle)
    has_own_function: bool = False
    is_callback: bool = False
    is_always_replicated: bool = False
    """All processes make the EMA before they wrap the model, also without a name."""


def _marking_busy(method: Method) -> Method:
    """Marks the engine as busy, so that a call from a signal handler knows what it has interrupted."""

    @functools.wraps(method)
    def call(self: Engine, *arguments: Any, **options: Any) -> Any:
        thread = threading.get_ident()
        try:
            self.callers.append(thread)
            return method(self, *arguments, **options)
        finally:
            if thread in self.callers:  # Ctrl-C may have come before the append
                self.callers.remove(thread)

    return call  # type: ignore[return-value]


def _entry(method: Method) -> Method:
    """Also keeps torch.compile from tracing the method."""
    return uncompiled(_marking_busy(method))


class Engine:
    """One EMA: its registration, its updates and its reads."""

    def __init__(self, source: WeightSource, options: Options, setup: Setup) -> None:
        self.callers: list[int] = []
        """The thread of each call that is under way."""
        self._thread = threading.get_ident()  # the one that trains
        self._hooks: list[Callable[[], None]] = []
        self._first_step_hooks: list[Callable[[], None]] = []
        self._swapped_profile: str | None = None
        self._untold_posthoc = options.posthoc
        self.score_feed = ScoreFeed()
        self._failed_read = -1  # the count at which the shadow model could last not be filled
        optimizers = optimizers_of(options.optimizer)
        options = dataclasses.replace(options, optimizer=None)  # its state need not live as long as the EMA
        if options.name is not None:
            names.displace(options.name)
        self.session = session = _open_session(source, options, setup)
        session.optimizers = [weakref.ref(optimizer) for optimizer in optimizers]
        self.pusher = pusher = Pusher(session)
        session.before_close = _weakly(pusher.leave_device)
        try:
            self.resumer = _resumer_of(session, pusher, setup)
            self.reader = Reader(session, pusher, self.resumer)
            self.shadow = ShadowModel(session.source, pusher, self.resumer, self.reader, setup.style)
            self._keeps_buffers = setup.style.keeps_buffers
            self._connect_parts()
            self._open(optimizers)
        except BaseException:
            self._remove_hooks()
            session.close()
            raise
        names.add(self)

    @property
    def updates(self) -> int:
        return self.pusher.count.updates

    @property
    def is_pending(self) -> bool:
        """Whether it is still to be decided what becomes of the run under the name."""
        return self.resumer.phase is Phase.PENDING

    @property
    def is_busy(self) -> bool:
        """Whether the caller has interrupted the engine, as a signal handler does."""
        return threading.get_ident() in self.callers

    @property
    def report(self) -> str:
        session = self.session
        if session.topology.follows:
            return "averaged by the first process of DistributedDataParallel" + session.source.report()
        is_open = self.is_pending and not self.resumer.is_fresh and session.options.resume is None
        text = "the existing run has other tensors" if session.trainer is None else session.trainer.report
        return text + ("; the weights with which training begins decide whether it does" if is_open else "") + session.source.report()

    @_marking_busy
    def update(self, target: Any, loss: float | None = None, metadata: Mapping[str, Any] | None = None, weight: float = 1) -> None:
        """Hands the target's weights over. It does nothing while a GPU captures a graph. The adapter's method is `in_each_step`."""
        self._thread = threading.get_ident()
        if not self.pusher.is_recorded() and self._prepare(target):
            self.pusher.push(loss, metadata, weight)
            if self._untold_posthoc is not None:  # only now does the name surely have this run's profiles
                interval, self._untold_posthoc = self._untold_posthoc, None
                if self.session.topology.is_first:
                    _posthoc.report_cost(self.session.client, self.session.name, interval)

    @_entry
    def prepare(self, target: Any) -> bool:
        """Does what an update does before it pushes. Returns whether it could."""
        return self._prepare(target)

    def fence(self) -> None:
        if threading.get_ident() not in self.callers:
            self._fence()

    @_entry
    def flush(self, timeout: float | None = None) -> None:
        self.reader.flush(timeout)

    @_entry
    def state(self, with_values: bool = True) -> State:
        """A copy of all profiles with all that a resume needs."""
        self.shadow.sync()
        return self.reader.state(with_values)

    def as_saved(self, state: State) -> Any:
        """The main profile of a state, as the model's own state_dict() would have it."""
        values = self.session.source.as_saved(state.values)
        self.fit_template(values)
        return values

    def fit_template(self, values: MutableMapping[str, Any], prefix: str = "") -> None:
        """Drops the layers' extra state from a state that a sharded training takes before its first update.

        That is the template for loading a distributed checkpoint, which must have each of its keys. Checkpoints of earlier releases
        have no extra state, and loading does not need it, because it is the model's.
        """
        if self.is_pending and self.session.optimizers and self.session.topology.plan is not None:
            for key in [key for key in values if key.startswith(prefix) and is_extra(key)]:
                del values[key]

    @_entry
    def load(self, state: State, is_loaded: bool = False) -> None:
        """Takes a loaded state. is_loaded: a copy of the model has loaded the main profile already, so that it has the model's names."""
        self._check_open()
        main, source = self.session.options.profile, self.session.source
        given = {main if state.header is None else state.header.profile: state.values, **state.others}
        profiles = {
            name: source.seed_of(by_canonical_names(values)) if is_loaded and values is state.values else source.seed_of_state(values)
            for name, values in {main: state.values, **given}.items()
        }
        header = state.header
        if header is not None and main not in given:
            header = dataclasses.replace(header, counters={**header.counters, main: header.counters[header.profile]})
        if state.updates is None or is_loaded:  # they are kept until the count is known, and the shadow model may be refilled
            profiles = {name: cpu_copy(values) for name, values in profiles.items()}
        self.pusher.fence()
        self._discard_writes()
        self.resumer.load(Incoming(profiles, state.updates, state.calls, header))

    @_entry
    def set_updates(self, updates: int) -> None:
        """Takes an assigned count, together with what was written into the shadow model."""
        self._check_open()
        self.pusher.fence()
        values = None if self.is_pending else self.shadow.take_values()
        if values is None:
            self.resumer.assign(updates)
        else:
            self.resumer.load(Incoming({self.session.options.profile: values}, updates))

    def set_schedule(self, specification: str) -> None:
        """Has the next decision or set_updates() change the main profile's schedule."""
        session = self.session
        if specification != session.specification and session.mismatch == "none":
            session.mismatch, self.resumer.is_fresh = "profiles", self.resumer.is_fresh and self.is_pending
        session.schedule, session.specification = Schedule(specification), specification

    @_entry
    def restart_schedule(self, count: int, keeps_values: bool) -> None:
        """Continues the schedule from another count, as torch's AveragedModel does when n_averaged is set."""
        self.shadow.sync()
        self.resumer.settle()
        profile = self.session.options.profile
        is_read = keeps_values and not self.session.topology.follows
        self.resumer.restart_schedule(self.reader.incoming().profiles[profile] if is_read else self.session.source.named(), count)

    @_entry
    def shadow_module(self) -> torch.nn.Module:
        """The shadow model, brought up to date."""
        return self.shadow.refresh()

    @_entry
    def temporary_shadow(self) -> torch.nn.Module | None:
        return self.shadow.temporary()

    @contextlib.contextmanager
    def swapped(self, target: Any, profile: str | None = None) -> Iterator[None]:
        """The target has the EMA's values inside the with block."""
        before, self._swapped_profile = self._swapped_profile, profile
        try:
            self._settle_for_read()
            with self.session.source.swapped(target, functools.partial(self._read, profile), None if self.is_busy else self.pusher.stages()):
                yield
        finally:
            self._swapped_profile = before

    def copy_to(self, target: Any) -> None:
        self._settle_for_read()
        self.session.source.copy_to(target, functools.partial(self._read, None))

    @_entry
    def save(self, path: str | os.PathLike[str], profile: str | None, dtype: Any, tied_once: bool) -> Exported:
        topology = self.session.topology
        if topology.plan is not None and topology.has_other_nodes:
            topology.plan.await_all("save()", self.updates, self.session.client.timeout)
            topology.together(self.shadow.sync, "read its part of the average")
        self._settle_for_export()
        return self.reader.save(path, profile, dtype, tied_once)

    @_entry
    def score(self, scores: Mapping[str, Any], profile: str | None, lower: Any) -> None:
        with training_goes_on("this score is not kept"):
            self._settle_for_export()
            profile = profile or self._swapped_profile
            step = self.reader.score(scores, profile, lower)
            self.score_feed.skip_own(step, scores, None if profile == self.session.options.profile else profile)

    def new_scores(self) -> list[Row]:
        session = self.session
        if self.resumer.phase is not Phase.OPEN and not (self.is_pending and self.resumer.is_fresh):
            return []  # the name may hold another run's scores
        return self.score_feed.poll(session.client, session.name, session.options.profile)

    @_entry
    def set_attributes(self, attributes: Mapping[str, Any]) -> None:
        """Adds to what readers find with the EMA. A run that may not be this training's does not get them yet."""
        session, before = self.session, self.session.attributes
        session.attributes = {**before, **attributes}
        self.pusher.are_attributes_unsent = True
        try:
            if not self.is_pending or self.resumer.is_fresh:
                self.pusher.send_attributes()
        except LimitError as error:
            session.attributes = before
            warn(f"'{session.name}': {error}; training continues", UsageWarning)

    def close(self) -> None:
        self._leave_shadow()
        self._remove_hooks()
        self.pusher.is_asynchronous = False
        self.session.close()
        free_cached()

    def holds(self, name: str) -> bool:
        session = self.session
        return session.name == name and not session.is_closed and not (session.trainer is not None and session.trainer.is_closed)

    def epoch(self) -> int | None:
        return None if self.session.trainer is None else self.session.trainer.info().epoch

    def displace(self) -> None:
        if self.resumer.phase is Phase.DISPLACED:
            return
        state = None
        if not self.session.topology.follows and (not self.is_pending or self.resumer.is_fresh):
            try:
                self._leave_shadow()
                state = self.reader.incoming()
            except Exception as error:  # noqa: BLE001  # training continues
                self.pusher.fail(error)
        self.resumer.displace(state)

    def __del__(self, has_ended: Callable[[], bool] = sys.is_finalizing) -> None:  # the module loses its names when Python ends
        if hasattr(self, "shadow") and not has_ended() and not program_ends():
            self._leave_shadow()
            _call_all(self._first_step_hooks)

    def _connect_parts(self) -> None:
        """The parts refer to the engine weakly, so that it is closed as soon as its adapter is gone."""
        callers, reference = self.callers, weakref.ref(self)
        self.reader.is_interrupting = lambda: callers.count(threading.get_ident()) > 1
        self.resumer.read_profiles = _weakly(self.reader.incoming)
        self.shadow.profile, self.shadow.wake = self.session.options.profile, functools.partial(_wake, reference)

    def _open(self, optimizers: list[Any]) -> None:
        session, reference = self.session, weakref.ref(self)
        topology, source = session.topology, session.source
        if not topology.follows and not session.is_unnamed:
            topology.together(lambda: names.await_free(session.client, session.name, topology.rank, topology.world), "take the name")

        # Asking loads the run from disk, so it is done only for a source that needs the answer.
        @functools.cache
        def rows() -> list[dict[str, Any]]:
            return [] if session.is_unnamed else list((session.show() or {}).get("tensors", []))

        source.adopt(lambda: None if session.options.resume == "never" else names_in(rows()))
        if session.options.resume == "adapt" and rows():
            source.check_adaptable({row["name"]: tuple(row["shape"]) for row in rows()})
        if topology.plan is not None and source.attributes():
            rows()  # the run keeps its attributes beside those of the plan
        self.resumer.open()
        self._hooks = call_before_steps(optimizers, functools.partial(_before_step, reference))
        self.pusher.is_asynchronous = bool(self._hooks) and steps_are_known(optimizers)
        if self._hooks:
            self._hooks += call_before_steps_of_others(self, functools.partial(_copied, reference), functools.partial(_before_step, reference))
        elif not session.is_unnamed and not topology.follows:
            self._first_step_hooks = call_before_steps_of_any(functools.partial(_weights, reference), functools.partial(_before_step, reference))
        self.pusher.prepare()

    def _prepare(self, target: Any) -> bool:
        if self.session.is_closed:
            self._check_open()
        if self.shadow.mirror.is_read:
            try:
                self.shadow.sync(self._keeps_buffers)
            except Exception as error:  # noqa: BLE001  # training continues
                self.pusher.fail(error)
        source = self.session.source
        if not self.session.topology.follows:
            if source.is_untied():
                self._untie(target)
            bind = source.follow(target)
            if bind is not None:
                self.pusher.fence()
                bind()
        if self.resumer.phase is Phase.OPEN:
            if self._first_step_hooks:
                _call_all(self._first_step_hooks)
            return True
        return self.resumer.before_update()

    def _untie(self, target: Any) -> None:
        """Weights that were tied get EMAs of their own, which continue from the shared one."""
        session, source = self.session, self.session.source
        self.resumer.settle()
        state = self.reader.state()
        assert state.header is not None
        undo = source.untie(target)
        try:
            session.register(source.named(), self.updates, "adapt")
        except BaseException:
            undo()
            raise
        for profile, values in {state.header.profile: state.values, **state.others}.items():
            updates, calls = state.header.counters[profile]
            seed = source.seed_of({canonical_name(place.name): values.get(place.state_name) for place in source.places})
            session.seed({profile: Seed(seed, updates, None if calls == updates else calls)}, state.header.step)

    @_marking_busy
    def _fence(self) -> None:
        self.pusher.fence()

    @_entry
    def _read(self, profile: str | None, consume: Callable[[Mapping[str, Any]], None]) -> None:
        self.reader.peek(profile, consume)

    @_entry
    def _settle_for_read(self) -> None:
        """A script without an optimizer may only want to read the run, and a DDP replica cannot make rank 0 decide."""
        self.shadow.sync()
        if self.session.optimizers and not self.session.topology.follows and not self.resumer.is_fresh and not self.reader.is_interrupting():
            self.resumer.settle()

    def _settle_for_export(self) -> None:
        """Files and scores come from the daemon. One rank of a node may ask for them alone, and must then start no collective."""
        topology, resumer = self.session.topology, self.resumer
        self.shadow.sync()
        is_alone = topology.follows or (topology.plan is not None and not topology.has_other_nodes)
        may_decide = self.is_pending and not is_alone and not self.reader.is_interrupting()
        if may_decide and (resumer.peek() or (self.session.optimizers and not resumer.is_fresh)):
            resumer.settle()

    def _discard_writes(self) -> None:
        mirror = self.shadow.mirror
        if mirror.module is not None:
            with mirror.at_work():
                mirror.remember()
            mirror.forget()

    def _check_open(self) -> None:
        if self.session.is_closed:
            raise ClosedError(f"the trainer of '{self.session.name}' is closed")

    @_entry
    def before_step(self, optimizers: list[Any]) -> None:
        """Called before an optimizer changes the weights."""
        if self.resumer.phase is Phase.PENDING:
            try:
                self.resumer.before_step(optimizers)
            except Exception as error:  # noqa: BLE001  # training continues
                self.pusher.fail(error)
        self.pusher.hear_step()

    def wake_shadow(self) -> None:
        """Brings the shadow model up to date because somebody reads it. Another thread than the training's gets it as it is."""
        mirror = self.shadow.mirror
        if mirror.is_at_work or self.is_busy or (mirror.module is not None and threading.get_ident() != self._thread):
            return
        mirror.is_read = True
        if self.shadow.is_current or self.updates == self._failed_read or self.pusher.is_recorded():
            return
        try:
            self.shadow_module()
        except Exception as error:  # noqa: BLE001  # training continues
            self._failed_read = self.updates
            if not self.pusher.trouble.is_told:
                self.pusher.trouble.is_told = True
                warn(f"the averaged module of '{self.session.name}' is not of update {self.updates}, but an earlier one: {error}", DaemonWarning)

    def _leave_shadow(self) -> None:
        """Before the engine is closed or loses its name: takes what was written into the shadow model, and fills that a last time."""
        if self.shadow.mirror.module is None or self.pusher.trouble.is_told or self.resumer.phase is Phase.DISPLACED or not self.holds(self.session.name):
            return
        try:
            self.shadow.sync()
        except Exception as error:  # noqa: BLE001  # closing continues
            self.pusher.fail(error)
        self._thread = threading.get_ident()
        self.wake_shadow()

    def _remove_hooks(self) -> None:
        _call_all(self._hooks)
        _call_all(self._first_step_hooks)


def _open_session(source: WeightSource, options: Options, setup: Setup) -> Session:
    clients: list[Client] = []

    def connect() -> Client:
        clients[:] = clients or [options.client or Client(options.url, options.timeout)]
        return clients[0]

    def daemon() -> tuple[int, Collection[str]]:
        """Runs inside a collective, so that a rank which cannot connect fails all."""
        instance = connect().ping().instance
        with contextlib.suppress(NoModelError):
            if options.name is not None and options.resume != "never":
                return instance, names_in(connect().show(options.name)["tensors"])
        return instance, ()

    topology = Topology()
    try:
        if isinstance(source, ModuleSource) and (options.group is not None or is_spread(source.module)):
            topology = sharded = Sharded(source, options.group, default_name(source.kind), daemon, list(options.former_urls))
            source = ShardedSource(source, sharded.plan, lambda what: sharded.plan.await_all(what, 0, connect().timeout))
            name = options.name or sharded.plan.name
        else:
            group = _replica_group(source, options, setup)
            if group is not None:
                topology = Replicated(Copies(group, options.name or source.kind), int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
            name = default_name(source.kind) if options.name is None else options.name
        return Session(connect(), name, source, topology, options, setup.schedule)
    except BaseException:
        if clients and options.client is None:
            clients[0].close()
        raise


def _replica_group(source: WeightSource, options: Options, setup: Setup) -> Any:
    if not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return None
    # Without a name, ranks share an EMA only if a wrapper proves that they have the same weights, and the schedule is the same.
    key = options.name or (setup.schedule.specification if is_replicated(source.parameters()) else None)
    if not isinstance(source, ModuleSource):
        return replicas_of(key, source.shapes())
    group = data_parallel_group(source.model) or (torch.distributed.group.WORLD if setup.is_always_replicated else None)
    return group or replicas_of(key, {canonical_name(p.name): p.raw().shape for p in source.all_places(source.module).places})


def _resumer_of(session: Session, pusher: Pusher, setup: Setup) -> Resumer:
    replicas, facts = session.topology.replicas, {"has_own_function": setup.has_own_function, "is_callback": setup.is_callback}
    if replicas is None:
        return Resumer(session, pusher, **facts)
    note = None if replicas.is_first else replicas.first_note(session.client)
    if note is not None:
        return Follower(session, pusher, replicas, note)
    if replicas.elsewhere is not None:
        session.name = session.source.name = replicas.elsewhere[0].model
    return Leader(session, pusher, replicas, **facts)


def _weakly(method: Callable[[], Any]) -> Callable[[], Any]:
    reference = weakref.WeakMethod(method)
    return lambda: (reference() or (lambda: None))()


def _call_all(calls: list[Callable[[], None]]) -> None:
    while calls:
        calls.pop()()


def _before_step(reference: weakref.ref[Engine], optimizers: list[Any] | None = None) -> None:
    engine = reference()
    if engine is not None:
        engine.before_step(optimizers or [])


def _copied(reference: weakref.ref[Engine]) -> Collection[int]:
    """It must never raise, because every optimizer of the process calls it."""
    engine = reference()
    return () if engine is None or engine.session.trainer is None else engine.session.trainer.copied_addresses


def _weights(reference: weakref.ref[Engine]) -> Collection[Any]:
    engine = reference()
    return () if engine is None else list(engine.session.source.parameters())


def _wake(reference: weakref.ref[Engine]) -> None:
    # torch.compile would make its graph again for each update. When the graph runs, the hook before the forward pass does this.
    engine = None if is_compiling() else reference()
    if engine is not None:
        engine.wake_shadow()
