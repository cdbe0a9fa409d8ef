"""Builds the Facts for a decision from what the ranks have observed (script.py) and what the daemon stores (runs.py).

Whether a collective is called depends only on values that are equal on all ranks: the options, the phase, the combined
observation and the decision. The exceptions are observe_job() and is_loaded_late(), which skip collectives if the name
had no stored run.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from ..._models.resemblance import has_16_bits
from ..pusher import Pusher
from ..record import Phase
from ..session import Session
from ..source import Tensors, boxes_in
from ..state import Incoming
from . import runs
from .actions import Actions
from .decision import (
    Action,
    Decision,
    Facts,
    Loaded,
    Match,
    Occasion,
    Reason,
    Run,
    decide,
    has_weights_after,
    is_identified,
)
from .script import Observation, Script, exchange

_log = logging.getLogger("emad")


class Inquiry:
    """Gathers the facts for decisions. All ranks must call its methods, unless a method says otherwise."""

    def __init__(self, session: Session, pusher: Pusher, actions: Actions, **facts: Any) -> None:
        self._session, self._pusher, self._actions, options = session, pusher, actions, session.options
        facts.update(resume=options.resume, rewind=options.rewind, updates=options.updates)
        self.opening = Facts("construction", Run(0), is_sharded=session.topology.plan is not None, **facts)
        """The facts that were known when the EMA was constructed: the options, and the step of the stored run."""
        self.first = Decision(Action.WAIT, Reason.UNDECIDED)
        """The decision that was made at construction."""
        # Whether every rank can detect a checkpoint load. A frozen pipeline stage cannot, as it has no optimizer state.
        self._all_see_loads = False

    def decide_at_construction(self, script: Script) -> bool:
        """Sets `self.first`. Returns whether the job has just created a run under a name that has archived runs."""
        session, topology, trainer = self._session, self._session.topology, self._session.trainer
        is_created = trainer is not None and not (trainer.resumed and trainer.version)
        may_restore = is_created and not session.is_unnamed and session.options.resume is None
        is_trained = any(one.requires_grad for one in session.source.parameters())
        sees_loads = is_trained and (bool(session.optimizers) or not session.source.is_flat)
        mine = is_created, may_restore and bool(session.history().get("archived")), sees_loads
        are_created, have_archives, see_loads = zip(*topology.gather("how the registration went", mine))
        self._actions.is_created, self._all_see_loads = all(are_created), all(see_loads)
        facts = self._facts("construction", script, exchange(session, Observation(*script.optimizer())))
        step = None if trainer is None or all(are_created) else trainer.last_step
        # The update count depends on whether the weights match the stored run. A single rank may read that count later,
        # but the comparison is a collective, so make it now.
        is_compared = step is not None and not (self.opening.is_asked or topology.is_alone)
        if is_compared or session.record.mismatch == "profiles":
            facts = runs.survey(session, facts, None, session.source.named())
        else:
            facts = replace(facts, current=Run(step or 0, is_created=all(are_created)))
        self.opening, self.first = replace(self.opening, current=Run(facts.current.step)), self.decide(facts)
        return any(have_archives)

    def decide(self, facts: Facts) -> Decision:
        """Returns the decision for these facts, and logs both at DEBUG level. This is not a collective."""
        decision = decide(facts)
        text = "'%s': action %s, reason %s, at %d updates; from %s"
        _log.debug(text, self._session.name, decision.action.name, decision.reason.name, decision.updates, facts)
        return decision

    def observe_job(self, script: Script) -> Observation:
        """Returns what the script has done on any rank.

        If the name had no stored run, the collective is skipped when each rank can see by itself that no checkpoint was
        loaded.
        """
        mine = script.observe()
        is_new_name = self._session.record.phase is Phase.FRESH and script.state is None
        skips_collective = (
            is_new_name and self.opening.is_sharded and self._all_see_loads and not script.has_seen_load(mine)
        )
        if skips_collective:
            return mine._replace(is_loaded_late=False)
        return exchange(self._session, mine)

    def is_loaded_late(self, script: Script) -> bool:
        """Whether the script has loaded a checkpoint since construction. Called for reads in Phase.FRESH.

        This is a collective only if reads are collectives anyway, and the ranks have detected a load.
        """
        topology, mine = self._session.topology, script.observe()
        reads_together = topology.plan is not None and (topology.has_other_nodes or topology.plan.has_ranges)
        if not reads_together:
            return mine.is_loaded_late
        return self._all_see_loads and script.has_seen_load(mine) and exchange(self._session, mine).is_loaded_late

    def facts(
        self, occasion: Occasion, script: Script, job: Observation, state: Incoming | None
    ) -> tuple[Facts, Tensors]:
        """Returns the current facts, and the weights with which training begins."""
        session, weights = self._session, script.first_weights()
        loaded = None if state is None else self._loaded(state)
        known = replace(self._facts(occasion, script, job, state), loaded=loaded)
        if session.record.phase is Phase.FRESH:
            return replace(known, current=Run(0, is_created=True)), weights
        facts = runs.survey(session, known, state, weights, script.first)
        is_step_unseen = self._is_step_unseen(job)
        if job.is_rewritten and not has_weights_after(facts.runs, 0):
            # The script has overwritten the weights after an optimizer step. If they match a stored step that this job
            # has not reached, they came from a checkpoint.
            others = runs.survey(session, known, state, script.rewritten_weights())
            if has_weights_after(others.runs, job.steps):
                facts, weights = others, script.rewritten_weights()
        is_unknown = is_step_unseen and not has_weights_after(facts.runs, 0)
        tries_earlier_weights = not (is_identified(facts) or job.lacks_earlier) and (job.is_written or is_step_unseen)
        tries_initial_weights = is_unknown and state is None and facts.current.match is Match.NONE
        if tries_earlier_weights:
            others = runs.survey(session, known, state, weights, script.earlier)
            facts = others if is_identified(others) or is_unknown else facts
        elif tries_initial_weights:
            weights = script.start or weights
            facts = runs.survey(session, known, None, weights)
        return replace(facts, current=replace(facts.current, is_created=self._actions.is_created)), weights

    def is_narrow(self, state: Incoming) -> bool:
        """Whether the state has 16-bit values although the EMA has more precision. This is not a collective."""
        session, options = self._session, self._session.options
        has_full_precision = state.header is not None or state.is_own or options.precision == "model"
        if has_full_precision:
            return False
        return has_16_bits(boxes_in(state.profiles[options.profile]), boxes_in(session.source.named()))

    def expected(self, script: Script) -> Decision:
        """Predicts the decision without a collective, for a rank that alone reads the update count, saves or scores.

        This is the decision made at construction, unless the script has loaded weights since. Those are assumed to
        match no stored step.
        """
        mine, opening = script.observe(), self.opening
        is_fresh = mine.optimizer == "fresh"
        has_changed = mine.is_written or (mine.has_stepped and is_fresh)
        keeps_first_decision = opening.is_asked or not opening.current.step or not has_changed
        if keeps_first_decision:
            return self.first
        # A single shard is not enough to judge whether the weights resemble the run.
        is_compared = not opening.is_sharded and mine.optimizer not in ("fresh", "absent")
        resembles = not is_compared or runs.resemblance_votes(self._session, self._session.source.named()) > 0
        run = Run(opening.current.step, resembles=resembles)
        return self.decide(Facts("peek", run, optimizer="fresh" if is_fresh else "stepped"))

    def surely_starts_new(self, script: Script) -> bool:
        """Whether this rank can tell that a new run will start, without the collective that compares checksums."""
        mine = script.observe()
        is_unchanged = not (mine.has_other_values or mine.is_optimizer_loaded)
        is_sure = self.opening.is_asked or not self.opening.current.step or is_unchanged
        return is_sure and self.expected(script).action is Action.WAIT_NEW

    def _facts(self, occasion: Occasion, script: Script, job: Observation, state: Incoming | None = None) -> Facts:
        session = self._session
        has_loaded_weights = job.has_other_values and not self._is_step_unseen(job)
        is_training = job.is_updated or job.has_stepped or job.is_assigned or session.has_optimizer
        may_load_weights = state is not None and job.may_load_weights and not job.is_updated
        return replace(
            self.opening,
            occasion=occasion,
            mismatch=session.record.mismatch,
            resume="never" if session.is_unnamed and state is None else session.options.resume,
            assigned=script.assigned,
            every=self._pusher.every.value,
            is_every_auto=self._pusher.every.is_auto,
            optimizer=job.optimizer,
            optimizer_steps=job.optimizer_steps,
            is_training=is_training,
            is_edited=script.is_edited,
            is_shard_lost=self._actions.is_shard_lost,
            is_loaded_late=job.is_loaded_late,
            may_load_weights=may_load_weights,
            is_rerun=self.opening.is_rerun and not has_loaded_weights,
        )

    def _is_step_unseen(self, job: Observation) -> bool:
        """Whether the script updates the EMA although no optimizer step was seen, as with a hand-written optimizer."""
        return job.is_updated and not (job.has_stepped or self._session.has_optimizer)

    def _loaded(self, state: Incoming) -> Loaded:
        header, replicas = state.header, self._session.topology.replicas
        # On other nodes of a DDP job, the state's run ids belong to rank 0's daemon and mean nothing here.
        is_copy = replicas is not None and replicas.elsewhere is not None
        has_ids = header is not None and bool(header.runs) and not is_copy
        return Loaded(
            state.updates,
            header.step if header is not None else state.updates and self._pusher.step_of(state.updates),
            has_header=header is not None or state.is_own,
            has_ids=has_ids,
            is_narrow=self.is_narrow(state),
            has_other_name=header is not None and header.name not in ("", self._session.name),
        )
