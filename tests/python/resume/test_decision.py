"""Tests decide(), which chooses whether a stored run is resumed, rolled back or replaced."""

from dataclasses import replace

import pytest
from emad._ema.resume import decision as rules
from emad._ema.resume.decision import CHECKSUM_STEPS, Action, Facts, Loaded, Match, Reason, Run, decide

CREATED = Run(0, is_created=True)
NEWEST = Run(8, Match.NEWEST, 8)
EARLIER = Run(8, Match.EARLIER, 5, frozenset({4, 8}))
UNKNOWN = Run(8, versions=frozenset({4, 8}))
ALIKE = Run(8, versions=frozenset({4, 8}), resembles=True)
GAPS = replace(ALIKE, has_gaps=True)
STATE = Loaded(5, 5, has_header=True, has_ids=True)
BARE = Loaded(5, 5)
FIRST = Run(1, Match.NEWEST, 1)
UNCOUNTED = Loaded(None, None)
RAW = replace(UNCOUNTED, is_weights=True)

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
    "constructor with other tensors and no optimizer waits":
        (Facts("construction", Run(0), mismatch="tensors"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "constructor with resume must refuses other profiles":
        (Facts("construction", UNKNOWN, mismatch="profiles", resume="must"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor refuses other profiles if the run has no checksums":
        (Facts("construction", Run(8, Match.UNTRACKED), mismatch="profiles"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor adapts a run with another layout":
        (Facts("construction", Run(0), mismatch="layout"), Action.ADAPT, Reason.MISMATCH, 0, 0),
    # An early read replaces nothing either, because a load may follow it.
    "early read with unknown weights gets the initial values":
        (Facts("peek", UNKNOWN, optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "early read gets no abandoned step":
        (Facts("peek", EARLIER, optimizer="stepped"), Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 5, 4),
    "evaluation with other weights does not get the stored run":
        (Facts("peek", UNKNOWN, is_training=False), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    "evaluation with the newest weights gets the stored run":
        (Facts("peek", NEWEST, is_training=False), Action.CONTINUE, Reason.ASKED, 8, 0),
    # Without a state the weights decide.
    "new name starts at step 0":
        (Facts("use", CREATED, optimizer="fresh"), Action.CONTINUE, Reason.NO_RUN, 0, 0),
    "new name with a used optimizer has no EMA of its steps":
        (Facts("use", CREATED, optimizer="stepped"), Action.CONTINUE, Reason.NO_EMA_OF_STEPS, 0, 0),
    "newest weights and the optimizer resume the run":
        (Facts("use", NEWEST, optimizer="stepped"), Action.CONTINUE, Reason.NEWEST_WEIGHTS, 8, 0),
    "optimizer of an earlier EMA in this process resumes nothing":
        (Facts("use", NEWEST, optimizer="stepped", is_optimizer_used=True),
         Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
    "earlier weights roll back to the last version before them":
        (Facts("use", EARLIER, optimizer="stepped"), Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 5, 4),
    "earlier weights with a fresh optimizer start a new run":
        (Facts("use", EARLIER, optimizer="fresh"), Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
    "updates option behind the run rolls it back":
        (Facts("use", EARLIER, updates=5), Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 5, 4),
    "initial weights start a new run":
        (Facts("use", Run(8, Match.INITIAL)), Action.START_NEW, Reason.INITIAL_WEIGHTS, 0, 0),
    "a step that the script names does not continue a run that began with these weights":
        (Facts("use", Run(8, Match.INITIAL), updates=40), Action.START_NEW, Reason.NO_EARLIER_VERSION, 40, 0),
    "unknown weights start a new run":
        (Facts("use", UNKNOWN, optimizer="fresh"), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    "similar weights with far more optimizer steps start a new run":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=80), Action.START_NEW, Reason.UNKNOWN_STEP, 0, 0),
    "an optimizer's count does not tell the step":
        (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=8), Action.START_NEW, Reason.UNKNOWN_STEP, 0, 0),
    "earlier weights count for more than a later updates option":
        (Facts("use", EARLIER, updates=20), Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 20, 4),
    "earlier weights count for more than an updates option at a version":
        (Facts("use", replace(EARLIER, versions=frozenset({4, 7})), updates=7),
         Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 7, 4),
    "similar weights before the oldest version start a new run":
        (Facts("use", ALIKE, optimizer="stepped", assigned=3),
         Action.START_NEW, Reason.NO_EARLIER_VERSION, 3, 0),
    "similar weights between two versions roll back to the earlier one":
        (Facts("use", ALIKE, optimizer="stepped", assigned=7), Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 7, 4),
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
    "newest weights with a fresh optimizer start a new run":
        (Facts("use", NEWEST, optimizer="fresh"), Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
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
    "similar weights of a run with gaps take no later version":
        (Facts("use", replace(GAPS, step=12), optimizer="stepped", assigned=7, is_every_auto=True),
         Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 7, 4),
    "initial weights are no version to resume from":
        (Facts("use", replace(EARLIER, versions=frozenset({0, 6})), optimizer="stepped"),
         Action.START_NEW, Reason.NO_EARLIER_VERSION, 0, 0),
    "similar weights of an unknown step start a new run":
        (Facts("use", GAPS, optimizer="stateless", is_optimizer_loaded=True),
         Action.START_NEW, Reason.UNKNOWN_STEP, 0, 0),
    "stateless optimizer with a given every does not resume a similar run with gaps":
        (Facts("use", GAPS, optimizer="stateless"), Action.START_NEW, Reason.SIMILAR_WEIGHTS, 0, 0),
    "stateless optimizer with every auto does not resume a similar run without gaps":
        (Facts("use", ALIKE, optimizer="stateless", is_every_auto=True), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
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
    # The boundaries: steps 0 and 1, a step that is exactly the run's or a version's, and each half of a condition.
    "constructor with resume never replaces other tensors":
        (Facts("construction", UNKNOWN, mismatch="tensors", resume="never", updates=1),
         Action.START_NEW, Reason.ASKED, 1, 0),
    "constructor refuses other tensors for an updates option of 1":
        (Facts("construction", UNKNOWN, mismatch="tensors", optimizer="fresh", updates=1),
         Action.REFUSE, Reason.MISMATCH, 0, 0),
    "constructor with other profiles and a used optimizer waits":
        (Facts("construction", NEWEST, mismatch="profiles", optimizer="stepped"), Action.WAIT, Reason.UNDECIDED, 8, 0),
    "constructor with moved shards and resume auto shows the run":
        (Facts("construction", UNKNOWN, is_moved=True, resume="auto"), Action.WAIT, Reason.UNDECIDED, 8, 0),
    "early read with the weights of step 1 continues":
        (Facts("peek", FIRST, optimizer="stepped"), Action.CONTINUE, Reason.NEWEST_WEIGHTS, 1, 0),
    "early read of an empty run waits":
        (Facts("peek", Run(0, Match.NEWEST, is_created=True)), Action.WAIT, Reason.UNDECIDED, 0, 0),
    "early read with the newest weights and a fresh optimizer waits":
        (Facts("peek", NEWEST, optimizer="fresh"), Action.WAIT_NEW, Reason.SIMILAR_WEIGHTS, 0, 0),
    "early read rolls back to an exact step":
        (Facts("peek", replace(EARLIER, match_step=4), optimizer="stepped"),
         Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 4, 4),
    "early read of a created run does not prove it":
        (Facts("peek", replace(UNKNOWN, is_created=True)), Action.WAIT, Reason.UNDECIDED, 0, 0),
    "moved shards are adapted for resume auto":
        (Facts("use", UNKNOWN, is_moved=True, resume="auto", updates=5), Action.ADAPT, Reason.ASKED, 5, 0),
    "moved shards are adapted for an evaluation":
        (Facts("use", UNKNOWN, is_moved=True, is_training=False), Action.ADAPT, Reason.UNPROVEN, 8, 0),
    "other tensors start a new run":
        (Facts("use", NEWEST, mismatch="tensors"), Action.START_NEW, Reason.MISMATCH, 0, 0),
    "resume auto ignores the archive":
        (Facts("use", UNKNOWN, (NEWEST,), resume="auto"), Action.CONTINUE, Reason.ASKED, 8, 0),
    "matching run of step 1 beats the archive":
        (Facts("use", FIRST, (NEWEST,), optimizer="stepped"), Action.CONTINUE, Reason.NEWEST_WEIGHTS, 1, 0),
    "archived run of step 1 is restored":
        (Facts("use", Run(0, Match.INITIAL), (FIRST,), optimizer="stepped"),
         Action.BRING_BACK, Reason.ARCHIVED_RUN, 1, 0),
    "archived run of step 0 is not restored":
        (Facts("use", Run(0), (Run(0, Match.NEWEST),)), Action.START_NEW, Reason.NO_RUN, 0, 0),
    "updates option resumes a run without checksums":
        (Facts("use", Run(8, Match.UNTRACKED), updates=8), Action.CONTINUE, Reason.ASKED, 8, 0),
    "similar weights at the last step continue":
        (Facts("use", ALIKE, optimizer="stepped", assigned=8), Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "similar weights at the step of a version roll back to it":
        (Facts("use", ALIKE, optimizer="stepped", assigned=4), Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 4, 4),
    "similar weights of the last step need no version of it":
        (Facts("use", Run(8, resembles=True), optimizer="stepped", assigned=8),
         Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    "similar weights between two versions roll back to the earlier one if every step was copied":
        (Facts("use", GAPS, optimizer="stepped", assigned=7), Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 7, 4),
    "state of step 0 starts a new run":
        (Facts("use", Run(8, lineage="same"), loaded=Loaded(0, 0)), Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "state without a count takes none from the run with resume never":
        (Facts("use", NEWEST, loaded=UNCOUNTED, resume="never"), Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "bare state adapts a run with another layout":
        (Facts("use", Run(0), loaded=BARE, mismatch="layout"), Action.ADAPT, Reason.MISMATCH, 0, 0),
    "whole state replaces moved shards":
        (Facts("use", Run(8, shared=5), loaded=STATE, mismatch="layout", is_moved=True),
         Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "partial state needs the moved shards":
        (Facts("use", Run(8, shared=5), loaded=replace(STATE, is_partial=True), mismatch="layout", is_moved=True),
         Action.ADAPT, Reason.MISMATCH, 0, 0),
    "bare state of the last step with other values is restored":
        (Facts("use", Run(5, Match.NEWEST, 5, frozenset({5})), loaded=BARE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "state is restored into a related run":
        (Facts("use", Run(8, lineage="related"), loaded=STATE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "bare state before the step of the weights is of the run":
        (Facts("use", replace(EARLIER, match_step=6), loaded=BARE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    "bare state after the step of the weights is not of the run":
        (Facts("use", replace(EARLIER, match_step=4), loaded=BARE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    "state with a header is not identified by later weights":
        (Facts("use", NEWEST, loaded=STATE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    "similar bare state may be followed by its weights":
        (Facts("use", ALIKE, loaded=BARE, may_load_weights=True), Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
    "similar bare state of the last step is ruled out by the checksum":
        (Facts("use", ALIKE, loaded=Loaded(8, 8), may_load_weights=True), Action.START_NEW, Reason.OTHER_STATE, 8, 0),
    "similar bare state ahead of a run of step 1 is restored":
        (Facts("use", Run(1, resembles=True), loaded=Loaded(2, 2), optimizer="fresh"),
         Action.RESTORE, Reason.PROBABLY_OWN_STATE, 2, 0),
    "similar bare state just older than the checksums is restored":
        (Facts("use", Run(5 + CHECKSUM_STEPS, resembles=True), loaded=BARE),
         Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
    "state without a count is not proven by weights of step 0":
        (Facts("use", Run(8, Match.EARLIER), loaded=UNCOUNTED, optimizer="fresh"),
         Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "state without a count waits for no later weights":
        (Facts("use", ALIKE, loaded=UNCOUNTED, optimizer="fresh", may_load_weights=True),
         Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "state without a count and the initial weights start a new run":
        (Facts("use", replace(GAPS, match=Match.INITIAL), loaded=UNCOUNTED),
         Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "state without a count takes the step of an optimizer that is ahead":
        (Facts("use", ALIKE, loaded=UNCOUNTED, optimizer="stepped", optimizer_steps=9),
         Action.RESTORE, Reason.PROBABLY_OWN_STATE, 9, 0),
    "state without a count or an optimizer takes the step of the run":
        (Facts("use", Run(8, values="same"), loaded=UNCOUNTED), Action.CONTINUE, Reason.OWN_STATE, 8, 0),
    "copy of the weights with a fresh optimizer starts a new run":
        (Facts("use", NEWEST, loaded=RAW, optimizer="fresh"), Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "copy of the weights with a loaded optimizer takes their step":
        (Facts("use", NEWEST, loaded=RAW, optimizer="stepped"), Action.RESTORE, Reason.OWN_STATE, 8, 0),
    "copy of the weights with resume auto takes their step":
        (Facts("use", NEWEST, loaded=RAW, resume="auto"), Action.RESTORE, Reason.OWN_STATE, 8, 0),
    "copy of the weights takes their step in an evaluation":
        (Facts("use", NEWEST, loaded=RAW, is_training=False), Action.RESTORE, Reason.OWN_STATE, 8, 0),
    "average that is in the model too starts a new run with a fresh optimizer":
        (Facts("use", Run(8, values="same"), loaded=RAW, optimizer="fresh"),
         Action.START_NEW, Reason.OTHER_STATE, 0, 0),
    "average that is in the model too stays the run's with a loaded optimizer":
        (Facts("use", Run(8, values="same"), loaded=RAW, optimizer="stepped"), Action.CONTINUE, Reason.OWN_STATE, 8, 0),
    "newest values overrule the count of the optimizer":
        (Facts("use", Run(8, values="same"), loaded=UNCOUNTED, optimizer_steps=9),
         Action.CONTINUE, Reason.OWN_STATE, 8, 0),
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


@pytest.mark.parametrize(
    ("facts", "is_private", "is_identified", "starts_from_constructor"),
    [
        (Facts("use", CREATED), False, False, True),
        (Facts("use", CREATED, is_loaded_late=True), False, False, False),
        (Facts("use", Run(0, Match.NEWEST), mismatch="tensors"), True, False, True),
        (Facts("use", FIRST, optimizer="stepped"), True, True, False),
        (Facts("use", Run(1)), True, False, True),
        (Facts("use", FIRST, updates=1), False, True, False),
        (Facts("use", NEWEST, optimizer="fresh"), True, True, True),
        (Facts("use", NEWEST, resume="never"), False, True, True),
        (Facts("use", ALIKE, optimizer="stepped", assigned=8), True, False, False),
        (Facts("use", EARLIER, loaded=BARE), True, True, False),
        (Facts("use", Run(8, match_step=5), loaded=BARE), True, False, False),
    ],
)
def test_a_decision_waits_for_an_update_unless_it_is_asked_for_or_changes_nothing(
    facts, is_private, is_identified, starts_from_constructor
):
    assert rules.is_private(facts, decide(facts)) == is_private
    assert rules.is_identified(facts) == is_identified
    assert rules.starts_from_constructor(facts, decide(facts)) == starts_from_constructor


@pytest.mark.parametrize(
    ("run", "has_other_name", "expected"),
    [(UNKNOWN, True, True), (UNKNOWN, False, False), (ALIKE, True, False), (CREATED, True, False)],
)
def test_only_an_unrelated_state_of_another_name_is_an_import(run, has_other_name, expected):
    facts = Facts("use", run, loaded=replace(STATE, has_other_name=has_other_name))
    assert rules.is_import(facts, decide(facts)) == expected


@pytest.mark.parametrize(("shared", "expected"), [(6, 3), (0, 0), (None, None)])
def test_a_run_has_only_what_all_ranks_have_of_it(shared, expected):
    best = Run(9, Match.NEWEST, 9, frozenset({4, 6}), lineage="same", values="same", shared=3, has_gaps=True)
    worst = replace(EARLIER, lineage="related", values="rounded", shared=shared, excludes_gaps=True)
    merged = replace(worst, versions=frozenset({4}), shared=expected, has_gaps=True)
    assert rules.weakest([best, worst]) == rules.weakest([worst, best]) == merged
