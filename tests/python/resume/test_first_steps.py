"""A job that ends within its first steps resumes like any other. There the counts of 0 and 1 meet every comparison."""

import copy
import itertools

import pytest
from ema_classes import KINDS, Training, plain

pytestmark = pytest.mark.filterwarnings("error::emad.ResumeWarning")

# Whether the checkpoint has the EMA's state, and the resumed job's `resume=`.
WAYS = [(True, None), (True, "never"), (True, "auto"), (False, None), (False, "auto")]
CASES = [
    (saved, ended, has_state, resume, read)
    for saved, ended in itertools.combinations_with_replacement(range(3), 2)
    for has_state, resume in WAYS
    for read in ("never", "before the load", "after the load")
    if has_state or saved == ended > 0  # Without a state, only the latest weights resume exactly.
]


def train(job, last):
    for step in range(job.steps + 1, last + 1):
        job.train(1).ema.score(accuracy=1 / step)
    return job


def outcome(client, job):
    job.ema.flush()
    scores = [(row["step"], row["value"]) for row in client.scores(job.ema.name)["accuracy"]["scores"]]
    with client.view(job.ema.name, best="accuracy") as best:
        return job.shown(), plain(job.saved()), scores, best.step, plain(dict(best.state_dict()))


@pytest.mark.parametrize(("saved", "ended", "has_state", "resume", "read"), CASES)
def test_a_resume_in_the_first_steps_gives_the_uninterrupted_run(client, name, saved, ended, has_state, resume, read):
    kind = list(KINDS)[CASES.index((saved, ended, has_state, resume, read)) * 5 // 3 % len(KINDS)]
    whole = Training(kind, client=client, name=f"{name}/whole")
    with whole.ema:
        shown = train(whole, saved).shown()
        wanted = outcome(client, train(whole, 3))

    first = Training(kind, client=client, name=name)
    with first.ema:
        train(first, saved)
        weights, moments, state = copy.deepcopy([first.model.state_dict(), first.optimizer.state_dict(), first.saved()])
        train(first, ended)

    job = Training(kind, seed=1, client=client, name=name, resume=resume)
    with job.ema:
        if read == "before the load":
            job.shown()
        job.model.load_state_dict(weights)
        job.optimizer.load_state_dict(moments)
        job.steps = saved
        if has_state:
            job.ema.load_state_dict(state)
        assert read != "after the load" or job.shown() == shown
        assert outcome(client, train(job, 3)) == wanted
    # The steps that the resume has abandoned are archived, and nothing else is.
    assert [row["step"] for row in client.history(name)["archived"]] == [ended] * (ended > saved)
