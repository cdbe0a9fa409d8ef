"""The one function that decides what becomes of the run under a name."""

import pytest
from emad._ema.resume.decision import Action, Facts, Loaded, Match, Reason, Run, decide

CREATED = Run(0, is_created=True)
NEWEST = Run(8, Match.NEWEST, 8)
EARLIER = Run(8, Match.EARLIER, 5, frozenset({4, 8}))
UNKNOWN = Run(8, versions=frozenset({4, 8}))
ALIKE = Run(8, versions=frozenset({4, 8}), resembles=True)
STATE = Loaded(5, 5, has_header=True, has_ids=True)
BARE = Loaded(5, 5)

# The facts, and the action, reason, count and step to roll back to.
TABLE = [
    # A constructor replaces nothing.
    (Facts("construction", UNKNOWN, optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    (Facts("construction", UNKNOWN, resume="never"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    (Facts("construction", Run(0), mismatch="tensors", optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    (
        Facts("construction", Run(0), mismatch="tensors", optimizer="stepped", is_callback=True),
        Action.WAIT_NEW,
        Reason.UNDECIDED,
        0,
        0,
    ),
    (Facts("construction", Run(0), mismatch="tensors", optimizer="stepped"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    (Facts("construction", Run(0), mismatch="tensors"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    (Facts("construction", UNKNOWN, mismatch="profiles", resume="must"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    (Facts("construction", Run(8, Match.UNTRACKED), mismatch="profiles"), Action.REFUSE, Reason.MISMATCH, 0, 0),
    (Facts("construction", Run(0), mismatch="layout"), Action.ADAPT, Reason.MISMATCH, 0, 0),
    # Nor does a read that a load may follow.
    (Facts("peek", UNKNOWN, optimizer="fresh"), Action.WAIT_NEW, Reason.UNDECIDED, 0, 0),
    (Facts("peek", EARLIER, optimizer="stepped"), Action.WAIT, Reason.UNPROVEN, 5, 0),
    (Facts("peek", UNKNOWN, is_training=False), Action.WAIT, Reason.UNPROVEN, 8, 0),
    # Without a state the weights decide.
    (Facts("use", CREATED, optimizer="fresh"), Action.CONTINUE, Reason.NO_RUN, 0, 0),
    (Facts("use", CREATED, optimizer="stepped"), Action.CONTINUE, Reason.NO_EMA_OF_STEPS, 0, 0),
    (Facts("use", NEWEST), Action.CONTINUE, Reason.NEWEST_WEIGHTS, 8, 0),
    (Facts("use", EARLIER, optimizer="stepped"), Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, 5, 4),
    (Facts("use", EARLIER, optimizer="fresh"), Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
    (Facts("use", EARLIER, updates=5), Action.CONTINUE, Reason.RUN_IS_AHEAD, 5, 0),
    (Facts("use", Run(8, Match.INITIAL)), Action.START_NEW, Reason.INITIAL_WEIGHTS, 0, 0),
    (Facts("use", UNKNOWN, optimizer="fresh"), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    (
        Facts("use", ALIKE, optimizer="stepped", optimizer_steps=10, every=4),
        Action.CONTINUE,
        Reason.UNKNOWN_WEIGHTS,
        10,
        0,
    ),
    (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=80), Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, 8, 0),
    (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=3), Action.START_NEW, Reason.UNKNOWN_WEIGHTS, 0, 0),
    (Facts("use", ALIKE, optimizer="stepped", optimizer_steps=7), Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, 7, 4),
    (Facts("use", UNKNOWN, (UNKNOWN, NEWEST), optimizer="stepped"), Action.BRING_BACK, Reason.ARCHIVED_RUN, 8, 0),
    (Facts("use", Run(8, Match.UNTRACKED, resembles=True), optimizer="fresh"), Action.CONTINUE, Reason.UNTRACKED, 8, 0),
    (Facts("use", Run(8, Match.UNTRACKED), optimizer="fresh"), Action.START_NEW, Reason.UNTRACKED, 0, 0),
    (Facts("use", UNKNOWN, optimizer="stepped", assigned=3), Action.START_NEW, Reason.OTHER_WEIGHTS, 3, 0),
    (Facts("use", ALIKE, optimizer="fresh"), Action.START_NEW, Reason.OTHER_WEIGHTS, 0, 0),
    (Facts("use", NEWEST, optimizer="fresh"), Action.CONTINUE, Reason.FRESH_OPTIMIZER, 8, 0),
    (Facts("use", UNKNOWN, (EARLIER,), optimizer="fresh"), Action.START_NEW, Reason.FRESH_OPTIMIZER, 0, 0),
    (Facts("use", CREATED, optimizer="stepped", is_loaded_late=True), Action.START_NEW, Reason.NO_EMA_OF_STEPS, 0, 0),
    (
        Facts("use", UNKNOWN, mismatch="layout", optimizer="stepped", is_sharded=True),
        Action.ADAPT,
        Reason.MISMATCH,
        0,
        0,
    ),
    (Facts("use", NEWEST, is_shard_lost=True), Action.START_NEW, Reason.SHARD_LOST, 0, 0),
    # The user's word overrides them.
    (Facts("use", NEWEST, resume="never"), Action.START_NEW, Reason.ASKED, 0, 0),
    (Facts("use", UNKNOWN, resume="auto"), Action.CONTINUE, Reason.ASKED, 8, 0),
    (Facts("use", UNKNOWN, rewind="back", updates=5), Action.ROLL_BACK, Reason.ASKED, 5, 5),
    # A state is restored into the run that it is of.
    (Facts("use", Run(9000, lineage="same"), loaded=STATE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    (Facts("use", Run(2, lineage="same"), loaded=STATE, resume="never"), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    (Facts("use", Run(2), (Run(8, lineage="same"),), loaded=STATE), Action.BRING_BACK, Reason.ARCHIVED_RUN, 0, 0),
    (
        Facts("use", Run(4, lineage="related"), (Run(8, lineage="same"),), loaded=STATE),
        Action.BRING_BACK,
        Reason.ARCHIVED_RUN,
        0,
        0,
    ),
    (Facts("use", UNKNOWN, loaded=STATE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    (Facts("use", CREATED, loaded=STATE), Action.START_NEW, Reason.NO_RUN, 5, 0),
    # A state without a header may be rounded or lack profiles, so the daemon's version of the same step is preferred.
    (Facts("use", Run(5, values="same"), loaded=BARE), Action.CONTINUE, Reason.OWN_STATE, 5, 0),
    (Facts("use", Run(5, values="same"), loaded=BARE, resume="never"), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    (Facts("use", Run(9000), loaded=BARE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    (
        Facts("use", Run(9000, resembles=True), loaded=Loaded(None, None), optimizer="fresh"),
        Action.START_NEW,
        Reason.OTHER_STATE,
        0,
        0,
    ),
    (Facts("use", Run(5, values="rounded"), loaded=BARE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    (Facts("use", EARLIER, loaded=BARE), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    (Facts("use", Run(8, Match.EARLIER, 5, frozenset({5})), loaded=BARE), Action.ROLL_BACK, Reason.OWN_STATE, 5, 5),
    (Facts("use", EARLIER, loaded=Loaded(None, None)), Action.RESTORE, Reason.OWN_STATE, 5, 0),
    (Facts("use", ALIKE, loaded=BARE), Action.START_NEW, Reason.OTHER_STATE, 5, 0),
    (Facts("use", Run(9000, resembles=True), loaded=BARE), Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
    (
        Facts("use", Run(8, resembles=True), loaded=Loaded(6, 4), every=4),
        Action.RESTORE,
        Reason.PROBABLY_OWN_STATE,
        6,
        0,
    ),
    (Facts("use", Run(8, has_gaps=True, resembles=True), loaded=BARE), Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
    (
        Facts("use", Run(8, has_gaps=True, resembles=True), loaded=Loaded(4, 4), every=4),
        Action.START_NEW,
        Reason.OTHER_STATE,
        4,
        0,
    ),
    (Facts("use", ALIKE, loaded=BARE, are_weights_rounded=True), Action.RESTORE, Reason.PROBABLY_OWN_STATE, 5, 0),
]


@pytest.mark.parametrize(("facts", "action", "reason", "updates", "step"), TABLE)
def test_the_facts_decide(facts, action, reason, updates, step):
    decision = decide(facts)
    assert (decision.action, decision.reason, decision.updates, decision.step) == (action, reason, updates, step)


@pytest.mark.parametrize(
    ("current", "archived", "expected"),
    [(10, (30, 20), 0), (10, (20, 30), 1), (None, (None, 0), 1), (10, (10, 5), None), (0, (None,), None)],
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
