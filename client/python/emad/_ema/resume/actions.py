"""Applies the decisions of decision.py at the daemon. Methods are collectives unless they say otherwise."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping, Sequence

from ..._errors import ArgumentError, Error, ManifestError, NoVersionError
from ..._warn import ResumeWarning, warn
from ..pusher import Pusher
from ..reader import Reader
from ..record import Phase
from ..session import Seed, Session
from ..source import Tensors
from ..state import Count, Incoming
from . import runs
from .decision import Action, Decision, Facts, Reason
from .messages import rollback_command

_log = logging.getLogger("emad")


class Actions:
    """The operations with which a job joins, rolls back, restores or replaces the runs under its name."""

    def __init__(self, session: Session, pusher: Pusher, reader: Reader) -> None:
        self._session, self._pusher, self._reader = session, pusher, reader
        self.is_created = False
        """True if this job created the daemon's current run instead of finding it, and has not updated it yet."""
        self.is_shard_lost = False

    def join(self, resume: str) -> None:
        """Attaches to the stored run without changing it, or creates one. Sets `record.mismatch` if it does not fit."""
        session, options, topology = self._session, self._session.options, self._session.topology
        replaces = options.resume in ("never", "anew")
        try:
            if not session.is_unnamed and not replaces:
                latest = options.updates if options.rewind == "back" else None
                self.is_shard_lost = topology.take_over(session.client, session.name, resume, latest)
            ignores_stored_run = session.is_unnamed or (replaces and topology.has_other_nodes)
            if ignores_stored_run:
                session.commit(mismatch="tensors")
            elif not self.is_shard_lost:
                session.join(resume, options.updates)
        except ManifestError as refusal:
            session.commit(mismatch="layout", refusal=refusal)
        except Error:
            if not replaces:
                raise
            # Ignore the error, so that resume="never" can replace a run that cannot be joined, such as a damaged one.
            session.commit(mismatch="tensors")

    def begin(self, decision: Decision, has_archive: bool) -> None:
        """Carries out the decision that was made when the EMA was constructed."""
        session = self._session
        if decision.action is Action.REFUSE:
            assert session.record.refusal is not None
            raise session.record.refusal
        if decision.action is Action.START_NEW:
            session.start_new(session.source.named(), decision.updates, {})
            self.is_created = True
        is_resumed = decision.updates > 0 and not self.is_created
        session.commit(count=Count(decision.updates, uncounted=self.uncounted() if is_resumed else 0))
        # If the name has archived runs, stay PENDING, because the script may load a checkpoint from one of them.
        if self.is_created and not has_archive:
            session.commit(phase=Phase.FRESH, ids=self._ids(is_new=True))

    def reclaim(self) -> bool:
        """Registers again after another EMA in this process took over the run's name and then failed to construct.

        Returns whether the name still refers to the same run as before.
        """
        session, run = self._session, self._session.registered().run
        session.join("auto", 0)
        is_same = session.record.mismatch == "none" and session.registered().run == run
        is_same = all(session.topology.gather("whether the run is the same", is_same))
        self.is_created &= is_same
        return is_same

    def rejoin_if_lost(self) -> None:
        """Registers again if an earlier attempt failed or was interrupted, and left the job without a registration."""
        session = self._session
        fits = session.record.mismatch in ("none", "profiles") and not self.is_shard_lost
        is_lost = session.trainer is None and fits and session.has_name
        if is_lost:
            self._rejoin()

    def prepare(self, facts: Facts, decision: Decision) -> bool:
        """Carries out a preliminary action, such as restoring an archived run, and returns whether it succeeded.

        This changes the stored run, so the caller must then decide again how to resume.
        """
        session = self._session
        if decision.action is Action.BRING_BACK:
            return self._bring_back(facts.archived[decision.run].id)
        if decision.action is Action.ADAPT:
            self.is_shard_lost = session.topology.take_over(session.client, session.name, "adapt", None)
            if not self.is_shard_lost:
                session.adapt()
        elif facts.loaded is not None:
            self._roll_back(decision.step, "aside")
        else:
            # A rollback is due, but the stored run must first switch to the script's profiles. The switch discards some
            # stored versions, so do not roll back yet: the caller has to choose among the versions that remain.
            self._take_schedules(is_new=False)
        return True

    def conclude(self, facts: Facts, decision: Decision, state: Incoming | None, start: Tensors) -> list[str]:
        """Carries out the final decision on how to resume, after which the run accepts updates (Phase.OPEN).

        `start` has the initial values in case a new run starts. Returns the names of the profiles that could not be
        restored exactly, because neither the loaded `state` nor the stored run has their values at the state's step.
        """
        session, action, inexact = self._session, decision.action, []
        count, is_new = Count(decision.updates), action is Action.START_NEW or facts.current.is_created
        if state is not None and action is not Action.CONTINUE:
            inexact = self._restore(facts, decision, state)
            count = count if state.header is None else state.header.count
        elif action is Action.START_NEW:
            session.start_new(start, decision.updates, {})
        else:
            count = self._continue(facts, decision)
        if is_new and state is None:
            self._count_from(facts, is_registered_with_it=action is Action.START_NEW or facts.assigned is None)
        keeps_stored_counters = not is_new and (state is None or action is Action.CONTINUE)
        if keeps_stored_counters:
            count = count._replace(uncounted=self.uncounted())
        has_ids = session.record.phase is Phase.FRESH and action is not Action.START_NEW
        ids = session.record.ids if has_ids else self._ids(is_new)
        self.is_created = self.is_shard_lost = False
        session.commit_values(count=count, phase=Phase.OPEN, ids=ids)
        return inexact

    def reseed(self, profiles: Mapping[str, Tensors]) -> None:
        """Overwrites the values of these profiles at the daemon, and keeps their update counts."""
        session = self._session
        self._pusher.drain(None)
        session.registered().flush_quietly()
        for profile, values in profiles.items():
            with session.client.view(session.name, profile, tensors=[], part=True) as view:
                step, counter = view.step, (view.updates, float(view.image_metadata.get("emad.calls", 0)))
            session.seed({profile: _seed_of(values, counter, step, None)}, step)
        session.commit_values()

    def uncounted(self) -> int:
        """Returns the number of the resumed run's updates that its decay schedule has not counted.

        For example, this is 100 if the script reset the schedule after 100 updates. This is not a collective.
        """
        trainer = self._session.trainer
        return trainer.last_step - trainer.updates if trainer is not None and trainer.resumed else 0

    def archived_run(self, facts: Facts) -> str | None:
        """Returns the id under which `facts.current` has just been archived. This is not a collective.

        Returns None if the daemon does not report it, or if there are several nodes, each with its own id.
        """
        if self._session.topology.has_other_nodes:
            return None
        known = {run.id for run in facts.archived}
        with contextlib.suppress(Error):
            for row in self._session.history().get("archived", ()):
                if row["id"] not in known and row["step"] == facts.current.step:
                    return str(row["id"])
        return None

    def _count_from(self, facts: Facts, is_registered_with_it: bool) -> None:
        """Makes a new run's decay schedules start at the script's update count instead of 0.

        Otherwise, an EMA that starts in the middle of training would go through the decay warm-up again.
        """
        session, count = self._session, facts.updates if facts.assigned is None else facts.assigned
        has_key = is_registered_with_it and session.record.schedule.takes_updates
        counted = {session.options.profile} if has_key else set()
        if count and session.profiles(rules=()).keys() - counted:
            profiles = self._reader.incoming().profiles.items()
            session.seed({name: _first_seed(name, one, count) for name, one in profiles if name not in counted}, count)

    def _ids(self, is_new: bool) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Returns the run's current ids and its original ids on all nodes, for Record.ids."""
        session = self._session
        run = session.registered().run
        origin: str | None = run
        if not is_new:
            history = session.topology.together(session.history, "ask the daemon about the run")
            origin = (history.get("run") or {}).get("origin")
        per_rank = session.topology.gather("the run's ids", (run, origin))
        return tuple(sorted({run for run, _ in per_rank if run})), tuple(
            sorted({origin for _, origin in per_rank if origin})
        )

    def _continue(self, facts: Facts, decision: Decision) -> Count:
        if self._session.record.mismatch == "profiles":
            self._take_schedules(facts.current.is_created)
        if decision.action is Action.ROLL_BACK and decision.reason is Reason.ASKED:
            try:
                self._roll_back(decision.step, facts.rewind)
            except NoVersionError:
                if facts.rewind != "back":
                    raise
                self._roll_back(min(facts.current.versions | {facts.current.step}), "aside")
            return Count(decision.updates or self._session.registered().last_step)
        if decision.action is Action.ROLL_BACK and decision.step != facts.current.step:
            self._roll_back(decision.step, "aside")
        elif decision.reason is Reason.UNKNOWN_WEIGHTS:
            # The model's weights match no step of the stored run, so resuming it may be a mistake. Archive a copy
            # first, which is what a rollback to the current step with "archive" does.
            try:
                self._roll_back(facts.current.step, "archive")
            except ArgumentError:  # Older daemons cannot archive a copy.
                self._roll_back(facts.current.step, "aside")
        return Count(decision.updates)

    def _restore(self, facts: Facts, decision: Decision, state: Incoming) -> list[str]:
        """Loads the state into the current run or a new one. Returns the profiles for which no saved values exist."""
        session, main, header = self._session, self._session.options.profile, state.header
        step = self._pusher.step_of(decision.updates) if header is None else header.step
        counters = {} if header is None else header.counters
        seeds = {
            name: _seed_of(values, counters.get(name), step, state.calls if name == main else None)
            for name, values in state.profiles.items()
        }
        is_same_run = decision.action is Action.RESTORE
        missing = [name for name in session.profiles(rules=()) if name not in seeds]
        may_use_stored = is_same_run and not facts.replaces and facts.current.shared in (None, step)
        if missing and may_use_stored:
            seeds.update(runs.version_of(session, facts.current, step, missing))
            missing = [name for name in missing if name not in seeds]
        complete = {**seeds, **{name: _first_seed(name, seeds[main].values, step) for name in missing}}
        lineage = None if header is None else header.lineage
        if is_same_run and session.record.mismatch == "profiles":
            if step < facts.current.step:
                # The loaded state is older than the stored run, whose later steps will be archived. Roll back before
                # switching to the script's profiles, so that the archive keeps the profiles that produced those steps.
                with contextlib.suppress(ArgumentError):
                    stored = session.profiles_at_daemon()
                    session.register(session.source.named(), step, "must", "restore", stored, lineage)
            self._take_schedules(facts.current.is_created)
        if is_same_run:
            seeds_all_profiles = facts.replaces or not missing
            if lineage is None and seeds_all_profiles:
                # Given any lineage, even an empty one, the daemon writes nothing to disk until all profiles are loaded.
                lineage = ""
            try:
                session.register(session.source.named(), step, "must", "restore", None, lineage)
            except ArgumentError:  # The earliest daemons do not support rewind="restore".
                is_same_run = False
        if is_same_run:
            session.seed(complete if facts.replaces else seeds, step)
        else:
            session.start_new(seeds[main].values, step, complete)
        return missing if step else []

    def _take_schedules(self, is_new: bool) -> None:
        self._session.adapt()
        if not is_new:
            text = "'%s': the run had other schedules, and continues with those of the script"
            _log.warning(text, self._session.name)

    def _roll_back(self, step: int, rewind: str) -> None:
        session = self._session
        profiles = session.profiles_at_daemon() if session.record.mismatch == "profiles" else None
        session.register(session.source.named(), step, "must", rewind, profiles)

    def _bring_back(self, run: str | None) -> bool:
        session = self._session
        with session.locking_name():
            try:
                session.bring_back(run)
            except Error as error:
                advice = f"{rollback_command(session.name, run)} restores it later"
                text = f"this checkpoint is of an archived run, which cannot be restored now: {error}. {advice}"
                warn(f"'{session.name}': {text}", ResumeWarning)
                return False
            finally:
                self._rejoin()
        return True

    def _rejoin(self) -> None:
        session = self._session
        session.join("auto", 0)
        trainer, is_fresh = session.trainer, session.record.phase is Phase.FRESH
        is_blank = trainer is not None and trainer.last_step <= session.options.updates
        if not all(session.topology.gather("whether the run is blank", is_fresh and is_blank)):
            self.is_created = False
            if is_fresh:
                session.commit(phase=Phase.PENDING)


def _seed_of(values: Tensors, counter: Sequence[float] | None, step: int, calls: float | None) -> Seed:
    if counter is None:
        return Seed(values, step, calls)
    return Seed(values, int(counter[0]), None if counter[1] == counter[0] else counter[1])


def _first_seed(profile: str, values: Tensors, step: int) -> Seed:
    """Returns the initial state of a profile that starts at `step`.

    Its update count is normally `step`. A profile for post-hoc EMA gets a count of 1 instead, so that the post-hoc
    reconstruction can tell that the profile has missed the earlier steps, and warn the user.
    """
    return Seed(values, 1, step) if step and profile.startswith("posthoc-") else Seed(values, step)
