"""Random life cycles of runs at a real daemon lose nothing that nobody asked to delete. support/life_cycle.py has the operations.

`make check` plays two fixed episodes; `make soak` plays all, and new ones for SOAK_SECONDS. A failure prints the episode's number and its
operations; EMAD_TEST_EPISODE=NUMBER plays that one again. Those with even numbers train through ModelEMA.
All but those of EPISODES also have a second user (support/life_cycle_colleague.py).
"""

import contextlib
import itertools
import os
import shutil
import time
from importlib.util import find_spec

import emad
import life_cycle_checks as checks
import life_cycle_readers as readers
import pytest
from conftest import chance
from life_cycle import NAMES, Episode
from life_cycle_colleague import with_colleague
from life_cycle_jobs import JobEpisode
from state_files import stored_weights

EPISODES = (
    *range(1, 5),
    18,  # a power failure interrupts a restore that replaces a run without an update
    30,  # an unrelated state replaces a resume that has no checkpoint yet, and is undone
    54,  # evaluates a state that is ahead of a run whose lost steps have snapshot= files
    62,  # an evaluation goes back twice before its branch has a checkpoint
    2806770248,  # scores a lost step that the resumed run has skipped
    3745796903,  # removes a run with marked checkpoints whose rollback a full disk has not taken
    2899607014,  # archives a dropped profile while a lost step has the best score
    2253616612,  # resumes twice from a state of steps that a full disk has lost
    1874443911,  # a limit deletes a run whose marked checkpoint another branch has
)
SEARCH_SECONDS_MIN = (
    60  # a shorter soak belongs to each commit's checks, whose verdict must not depend on the machine's speed
)
OPERATIONS = 80


def play(episode):
    episode.play(OPERATIONS)
    episode.finish()
    checks.on_disk(episode)
    episode.cut_power()
    episode.daemon.start()
    for name in NAMES:
        if episode.names[name].current:
            checks.recovered(episode, name)
        checks.served(episode, name)
    for name in NAMES:
        with contextlib.suppress(emad.NoModelError):
            episode.client.remove(name)
        episode.names[name].delete(episode.names[name].runs)
    assert episode.daemon.stop() == 0
    checks.on_disk(episode)
    checks.only_marks_on_disk(episode)


def episode_numbers():
    if "EMAD_TEST_EPISODE" in os.environ:
        yield int(os.environ["EMAD_TEST_EPISODE"])
        return
    drawn, seconds = chance(), float(os.environ.get("EMAD_SOAK_SECONDS", "0"))
    end = time.monotonic() + seconds
    yield from (*EPISODES, 5, 6) if seconds else EPISODES[:2]
    while seconds >= SEARCH_SECONDS_MIN and time.monotonic() < end:
        yield drawn.randrange(1 << 32)


def test_nothing_is_lost_that_nobody_asked_to_delete(tmp_path):
    for number in episode_numbers():
        kind = JobEpisode if number % 2 == 0 and find_spec("torch") else Episode
        with (kind if number in EPISODES else with_colleague(kind))(tmp_path / "episode", number) as episode:
            play(episode)
        shutil.rmtree(tmp_path / "episode")
        print(f"episode {number} has passed")


def do(episode, *operations):
    episode.can_interrupt = False
    for operation in operations:
        assert episode.attempt(operation, "net"), operation


@pytest.mark.long
def test_a_second_user_costs_the_first_no_result(tmp_path):
    with with_colleague(Episode)(tmp_path / "episode", 1) as episode:
        do(episode, *["start", "train", "score", "end_trainer"] * 3)
        do(episode, "colleague_is_refused", "colleague_continues", "colleague_sweeps")
        play(episode)


def test_a_run_that_a_power_failure_has_left_staged_is_listed_in_its_order(tmp_path):
    with Episode(tmp_path / "episode", 1) as episode:
        do(episode, *["start", "train", "end_trainer"] * 3)
        episode.shut_down()
        episode.cut_power()
        reference, checkpoints = episode.names["net"], episode.state / "checkpoints"
        (checkpoints / "net").rename(checkpoints / "net%%new")
        max(checkpoints.glob("net%%old-*")).rename(checkpoints / "net")
        reference.current.written_step = -1
        episode.daemon.start()
        checks.recovered(episode, "net")
        _, first = reference.archived
        episode.client.rollback("net", aside=True, run=checks.id_of(episode, first))
        reference.bring_back(first)
        checks.served(episode, "net")
        play(episode)


# ---- planted faults ----


@pytest.mark.parametrize("fault", ["newest", "best", "marked", "snapshot"])
def test_a_file_that_was_deleted_is_missed(tmp_path, fault):
    with Episode(tmp_path / "episode", 1) as episode:
        do(episode, "start", "train", "score", "train", "mark", "train", "train", "checkpoint")
        checks.wait_until(lambda: episode.client.history("net")["snapshots"], "a snapshot= file")
        checks.served(episode, "net")
        do(episode, "end_trainer", "start", "train")
        episode.finish()
        checks.on_disk(episode)
        (archived,) = episode.names["net"].archived
        version = next(version for why, version, _ in archived.owed() if why == fault)
        for path, weights in stored_weights(episode.state).items():
            if version.has("ema", weights):
                path.unlink()
        with pytest.raises(AssertionError, match="not on disk"):
            checks.on_disk(episode)


@pytest.mark.parametrize("read", readers.READERS)
def test_a_reader_that_falls_back_to_an_earlier_attempt_is_caught(tmp_path, read):
    with Episode(tmp_path / "episode", 1, checkpoint_updates=[0]) as episode:
        do(episode, "start", "train", "train", "score", "end_trainer", "start", *["train"] * 13)
        episode.readers = itertools.repeat(read)
        checks.served(episode, "net")
        (earlier,) = episode.client.history("net")["archived"]
        episode.readers = itertools.repeat(
            lambda episode, name, profile, step: read(
                episode, earlier["model"] if step == earlier["step"] else name, profile, step
            )
        )
        episode.last_read.clear()
        with pytest.raises(AssertionError, match="another run's step"):
            checks.served(episode, "net")


def test_a_daemon_that_deletes_an_archived_run_unasked_is_caught(tmp_path):
    """It has a limit of which the reference does not know."""
    with Episode(tmp_path / "episode", 1, hidden_settings="ended-max=1\n") as episode:
        do(episode, *["start", "train", "checkpoint", "end_trainer"] * 4)
        checks.wait_until(lambda: len(checks.archived_ids(episode)) < 3, "the limit to delete a run")
        with pytest.raises(AssertionError, match="archived are"):
            checks.listed(episode, "net")
        assert episode.daemon.stop() == 0
        with pytest.raises(AssertionError, match="not on disk"):
            checks.on_disk(episode)
