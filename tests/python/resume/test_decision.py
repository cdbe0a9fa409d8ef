"""Tests decide(), which chooses whether a stored run is resumed, rolled back or replaced."""

from dataclasses import replace

import pytest
from emad._ema.resume.decision import Action, Facts, Loaded, Match, Reason, Run, decide
from emad._push.pace import EVERY_MAX

CREATED = Run(0, is_created=True)
NEWEST = Run(8, Match.NEWEST, 8)
EARLIER = Run(8, Match.EARLIER, 5, frozenset({4, 8}))
UNKNOWN = Run(8, versions=frozenset({4, 8}))
ALIKE = Run(8, versions=frozenset({4, 8}), resembles=True)
GAPS = replace(ALIKE, has_gaps=True)
STATE = Loaded(5, 5, has_header=True, has_ids=True)
BARE = Loaded(5, 5)

# Each case has the facts, and the expected action, reason, update count and step to roll back to.
TABLE = {
    # A constructor replaces nothing.
    "constructor with unknown weights waits":
        (Facts("construction", UNKNOWN, optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "constructor with resume never does not replace the run yet":
        (Facts("construction", UNKNOWN, resume="never"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "constructor with other tensors and a fresh optimizer waits":
        (Facts("construction", Run(0), mismatch="tensors", optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "callback with other tensors waits for its checkpoint":
        (Facts("construction", Run(0), mismatch="tensors", optimizer="stepped", is_callback=True),
         Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "constructor with other tensors and a used optimizer refuses":
        (Facts("construction", Run(0), mismatch="tensors", optimizer="stepped"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor with other tensors and no optimizer refuses":
        (Facts("construction", Run(0), mismatch="tensors"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor with resume must refuses other profiles":
        (Facts("construction", UNKNOWN, mismatch="profiles", resume="must"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor refuses other profiles if the run has no checksums":
        (Facts("construction", Run(8, Match.UNTRACKED), mismatch="profiles"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor adapts a run with another layout":
        (Facts("construction", Run(0), mismatch="layout"), Action.ADAPT, Reason.MISMATCH, 0, 0),
    # An early read replaces nothing either, because a load may follow it.
    "early read with unknown weights gets the initial values":
        (Facts("peek", UNKNOWN, optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "early read does not roll back to an inexact step":
        (Facts("peek", EARLIER, optimizer="stepped"), Action.WAIT, Reason.UNPROVEN, 5, 0),
    "early read of an evaluation script gets the stored run":
        (Facts("peek", UNKNOWN, is_training=False), Action.WAIT, Reason.UNPROVEN, 8, 0),
    # Without a state the weights decide.
    "new name starts at step 0":
        (Facts("use", CREATED, optimizer="fresh"), Action.CONTINUE, Reason.NO_RUN, 0, 0),
    "new name with a used optimizer has no EMA of its steps":
        (Facts("use", CREATED, optimizer="stepped"), Action.CONTINUE, Reason.NO_EMA_OF_STEPS, 0, 0),
    "newest weights resume the run":
        (Facts("use", NEWEST), Action.CONTINUE, Reason.NEWEST_WEIGHTS, 8, 0),
    "earlier weights roll back to the nearest version":
        (Facts("use", EARLIER, optimizer="stepped"), Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 5, 4),
    "earlier weights with a fresh optimizer start a new run":
        (Facts("use", EARLIER, optimizer="fresh"), Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
    "updates option behind the run keeps the run":
        (Facts("use", EARLIER, updates=5), Action.CONTINUE, Reason.RUN_IS_AHEAD, 5, 0),
    "initial weights start a new run":
        (Facts("use", Run(8, Match.INITIAL)), Action.START_NEW, Reason.INITIAL_WEIGHTS, 0, 0),
    "unknown weights start a new run":
        (Facts("use", UNKNOWN, optimizer="fresh"), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    "similar weights before the next copy take the count of the optimizer":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=10, every=4),
         Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 10, 0),
    "similar weights with far more optimizer steps keep the count of the run":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=80), Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "similar weights before the oldest version start a new run":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=3), Action.START_NEW, Reason.UNKNOWN_WEIGHTS, 0, 0),
    "similar weights between two versions roll back to the earlier one":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=7), Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 7, 4),
    "weights of an archived run restore it":
        (Facts("use", UNKNOWN, (UNKNOWN, NEWEST), optimizer="stepped"), Action.BRING_BACK, Reason.ARCHIVED_RUN, 8, 0),
    "run without checksums is resumed by similar weights":
        (Facts("use", Run(8, Match.UNTRACKED, resembles=True), optimizer="fresh"),
         Action.CONTINUE, Reason.UNTRACKED, 8, 0),
    "run without checksums is replaced for dissimilar weights":
        (Facts("use", Run(8, Match.UNTRACKED), optimizer="fresh"), Action.START_NEW, Reason.UNTRACKED, 0, 0),
    "new run starts at the assigned count":
        (Facts("use", UNKNOWN, optimizer="stepped", assigned=3), Action.START_NEW, Reason.OTHER_WEIGHTS, 3, 0),
    "similar weights with a fresh optimizer start a new run":
        (Facts("use", ALIKE, optimizer="fresh"), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    "newest weights resume even with a fresh optimizer":
        (Facts("use", NEWEST, optimizer="fresh"), Action.CONTINUE, Reason.FRESH_OPTIMIZER, 8, 0),
    "earlier weights of an archived run with a fresh optimizer start a new run":
        (Facts("use", UNKNOWN, (EARLIER,), optimizer="fresh"), Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
    "weights loaded after the constructor restart a new run":
        (Facts("use", CREATED, optimizer="stepped", is_loaded_late=True),
         Action.START_NEW, Reason.NO_EMA_OF_STEPS, 0, 0),
    "sharded job adapts a run with another layout":
        (Facts("use", UNKNOWN, mismatch="layout", optimizer="stepped", is_sharded=True),
         Action.ADAPT, Reason.MISMATCH, 0, 0),
    "lost shard starts a new run":
        (Facts("use", NEWEST, is_moved=True, loss="no shard"), Action.START_NEW, Reason.SHARD_LOST, 0, 0),
    # A run with gaps has not copied every step, so weights that it does not know may still be its own.
    "similar weights of a run with gaps and a fresh optimizer start a new run":
        (Facts("use", GAPS, optimizer="fresh"), Action.START_NEW, Reason.SIMILAR_WEIGHTS, 0, 0),
    "dissimilar weights of a run with gaps are other weights":
        (Facts("use", Run(8, has_gaps=True), optimizer="fresh"), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    "early read with similar weights of a run with gaps keeps the reason":
        (Facts("peek", GAPS, optimizer="fresh"), Action.WAIT_NEW, Reason.SIMILAR_WEIGHTS, 0, 0),
    "similar weights of a run with gaps roll back to the nearest version even if it is later":
        (Facts("use", replace(GAPS, step=12), optimizer="stepped", optimizer_steps=7, is_every_auto=True),
         Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 7, 8),
    "similar weights of a run with gaps roll back even before the oldest version":
        (Facts("use", GAPS, optimizer="stepped", optimizer_steps=3, every=4),
         Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 3, 4),
    "every 1 takes no later version on a guess even if the run has gaps":
        (Facts("use", GAPS, optimizer="stepped", optimizer_steps=3), Action.START_NEW, Reason.UNKNOWN_WEIGHTS, 0, 0),
    # With every="auto", the previous job may have copied only one step in EVERY_MAX.
    "stateless optimizer with every auto resumes a similar run with gaps":
        (Facts("use", GAPS, optimizer="stateless", is_every_auto=True), Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "stateless optimizer with a given every does not resume a similar run with gaps":
        (Facts("use", GAPS, optimizer="stateless"), Action.START_NEW, Reason.SIMILAR_WEIGHTS, 0, 0),
    "stateless optimizer with every auto does not resume a similar run without gaps":
        (Facts("use", ALIKE, optimizer="stateless", is_every_auto=True), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    "every auto takes a count within the largest interval":
        (Facts("use", GAPS, optimizer="stepped", optimizer_steps=7 + EVERY_MAX, is_every_auto=True),
         Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 7 + EVERY_MAX, 0),
    "every auto ignores a count beyond the largest interval":
        (Facts("use", GAPS, optimizer="stepped", optimizer_steps=8 + EVERY_MAX, is_every_auto=True),
         Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "every auto ignores a later count if the run has no gaps":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=10, is_every_auto=True),
         Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "every 1 ignores a later count even if the run has gaps":
        (Facts("use", GAPS, optimizer="stepped", optimizer_steps=10), Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "state without a count takes a later count with every auto":
        (Facts("use", replace(GAPS, values="same"), loaded=Loaded(None, None), optimizer="stepped",
               optimizer_steps=10, is_every_auto=True),
         Action.CONTINUE, Reason.OWN_STATE, 10, 0),
    # The options resume and rewind override the weights.
    "resume never replaces a run that matches":
        (Facts("use", NEWEST, resume="never"), Action.START_NEW, Reason.ASKED, 0, 0),
    "resume auto continues a run that does not match":
        (Facts("use", UNKNOWN, resume="auto"), Action.CONTINUE, Reason.ASKED, 8, 0),
    "rewind back rolls back to the updates option":
        (Facts("use", UNKNOWN, rewind="back", updates=5), Action.ROLL_BACK, Reason.ASKED, 5, 5),
    # A state is restored into the run that saved it.
    "state is restored into its run far ahead":
        (Facts("use", Run(9000, lineage="same"), loaded=STATE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "state is restored into its run despite resume never":
        (Facts("use", Run(2, lineage="same"), loaded=STATE, resume="never"), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "state restores its archived run":
        (Facts("use", Run(2), (Run(8, lineage="same"),), loaded=STATE), Action.BRING_BACK, Reason.ARCHIVED_RUN, 0, 0),
    "archived run with the id of the state beats a related current run":
        (Facts("use", Run(4, lineage="related"), (Run(8, lineage="same"),), loaded=STATE),
         Action.BRING_BACK, Reason.ARCHIVED_RUN, 0, 0),
    "state of an unknown run starts a new run":
        (Facts("use", UNKNOWN, loaded=STATE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    "state under a new name starts a new run":
        (Facts("use", CREATED, loaded=STATE), Action.START_NEW, Reason.NO_RUN, 5, 0),
    # A bare state has no header. It may be rounded or lack profiles, so the daemon's version of its step is preferred.
    "bare state with the newest values continues the run":
        (Facts("use", Run(5, values="same"), loaded=BARE), Action.CONTINUE, Reason.OWN_STATE, 5, 0),
    "bare state with resume never is restored even if the values are the same":
        (Facts("use", Run(5, values="same"), loaded=BARE, resume="never"), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "bare state unlike the run starts a new run":
        (Facts("use", Run(9000), loaded=BARE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    "state without a count at the start of training starts a new run":
        (Facts("use", Run(9000, resembles=True), loaded=Loaded(None, None), optimizer="fresh"),
         Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "bare state with rounded values is restored":
        (Facts("use", Run(5, values="rounded"), loaded=BARE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "bare state is identified by the weights":
        (Facts("use", EARLIER, loaded=BARE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "bare state of a stored version rolls back to it":
        (Facts("use", Run(8, Match.EARLIER, 5, frozenset({5})), loaded=BARE), Action.ROLL_BACK, Reason.OWN_STATE, 5, 5),
    "state without a count takes the step of the weights":
        (Facts("use", EARLIER, loaded=Loaded(None, None)), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "similar bare state is ruled out by the checksums":
        (Facts("use", ALIKE, loaded=BARE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    "similar bare state older than the checksums is assumed to be of the run":
        (Facts("use", Run(9000, resembles=True), loaded=BARE), Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
    "similar bare state between two copies is assumed to be of the run":
        (Facts("use", Run(8, resembles=True), loaded=Loaded(6, 4), every=4),
         Action.RESTORE, Reason.PROBABLY_OWN_STATE, 6, 0),
    "similar bare state is assumed to be of a run with gaps":
        (Facts("use", Run(8, has_gaps=True, resembles=True), loaded=BARE),
         Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
    "similar bare state of a copied step is ruled out despite gaps":
        (Facts("use", Run(8, has_gaps=True, resembles=True), loaded=Loaded(4, 4), every=4),
         Action.START_NEW, Reason.OTHER_STATE, 4, 0),
    "similar bare state with rounded weights is assumed to be of the run":
        (Facts("use", ALIKE, loaded=BARE, are_weights_rounded=True), Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
}  # fmt: skip


@pytest.mark.parametrize(("facts", "action", "reason", "updates", "step"), list(TABLE.values()), ids=list(TABLE))
def test_the_facts_decide(facts, action, reason, updates, step):
    decision = decide(facts)
    assert (decision.action, decision.reason, decision.updates, decision.step) == (action, reason, updates, step)


@pytest.mark.parametrize(
    ("current", "archived", "expected"),
    [(10, (30, 20), 0), (10, (20, 30), 1), (None, (None, 0), 1), (10, (10, 5), None), (0, (None,), None)],
    ids=[
        "first archived run shares most",
        "second archived run shares most",
        "shared step 0 beats an id alone",
        "current run wins a tie",
        "current run with a shared step beats an id alone",
    ],
)
def test_a_state_resumes_the_run_that_shares_most_steps_with_it(current, archived, expected):
    runs = tuple(Run(40, lineage="same" if shared is None else "related", shared=shared) for shared in archived)
    decision = decide(Facts("use", Run(40, shared=current), runs, loaded=STATE))
    assert (decision.action, decision.run) == (
        (Action.RESTORE, 0) if expected is None else (Action.BRING_BACK, expected)
    )


def test_the_archived_run_with_the_best_evidence_comes_back():
    archived = (Run(8, lineage="related"), Run(8, lineage="same"), Run(8, lineage="same"))
    assert decide(Facts("use", Run(2), archived, loaded=STATE)).run == 1
