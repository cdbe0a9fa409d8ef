"""After a rollback or lost steps, two EMAs have the same run and step. Nothing of one is taken for the other's."""

import copy

import emad
import life_cycle_checks as checks
import pytest
from life_cycle import heard
from life_cycle_jobs import PROFILES, Job, JobEpisode, Saved
from runs_reference import Version

pytest.importorskip("torch")


class Script:
    """Chosen operations of an episode, each compared with its reference."""

    def __init__(self, episode):
        self.episode, self.reference = episode, episode.names["net"]
        episode.done.append("script")
        episode.profiles_for = lambda saved: list(saved.version.values)
        weights = episode.weights()
        episode.trainers["net"] = Job(episode.client, "net", weights)
        self.reference.start(Version(0, 0, dict.fromkeys(PROFILES, weights)))

    def train(self, last_step):
        """Returns a checkpoint of that step."""
        job = self.episode.trainers["net"]
        while self.reference.current.newest.step < last_step:
            weights = self.episode.weights()
            with heard():
                job.update(weights)
            version = self.reference.push(weights)
            checks.wait_until(lambda: not self.episode.client.show("net")["snapshot_pending"], "the snapshot= files")
        checks.served(self.episode, "net")
        return Saved(
            copy.deepcopy(job.ema.state_dict()), version, self.reference.current.origin, self.reference.current.writer
        )

    def do(self, operation, saved=None, *arguments):
        """A resume starts from `saved`."""
        self.episode.saved["net"] = [saved] if saved else []
        if saved and "net" in self.episode.trainers:
            self.episode.end_trainer("net")
        getattr(self.episode, operation)("net", *arguments)
        checks.served(self.episode, "net")

    def lose_memory(self):
        self.episode.cut_power()
        self.episode.leave()
        self.episode.daemon.start()
        checks.recovered(self.episode, "net")


@pytest.fixture
def script(tmp_path):
    with JobEpisode(tmp_path / "episode", 2, checkpoint_updates=[0]) as episode:
        yield Script(episode)


@pytest.mark.parametrize("resume", ["resume_from_state", "resume_from_weights"])
def test_a_job_returns_to_its_first_attempt(script, resume):
    early, first = script.train(3), script.train(8)
    script.do("score")
    script.do("resume_from_state", early)
    script.train(10)
    script.do("score")
    script.do(resume, first, True)
    assert first.version in script.reference.current.scores


def test_earlier_weights_with_other_profiles_go_back_to_a_version_that_is_still_there(script):
    """The version in memory that is nearest to them does not outlive the change of profiles."""
    early = script.train(6).version
    script.train(8)
    script.episode.end_trainer("net")
    script.episode.resume_by_name("net", early.weights, ["ema", "slow", *PROFILES[1:]], early.step)
    checks.served(script.episode, "net")


def test_a_score_is_written_after_new_profiles_and_a_restart_of_the_daemon(script):
    script.train(4)
    script.do("end_trainer")
    episode, profiles = script.episode, ["ema", "slow", *PROFILES[1:]]
    job = Job(episode.client, "net", script.reference.current.newest.weights, profiles, resume="adapt")
    try:
        episode.daemon.kill()
        episode.daemon.start()
        with heard() as warned, episode.client.view("net", "ema") as view:
            view.score(accuracy=1, lower=False)
        assert not warned and checks.profiles_of(episode, "net") == profiles
    finally:
        job.close()


def test_a_state_of_lost_steps_keeps_their_snapshots_and_late_scores(script):
    script.train(2)
    script.do("checkpoint")
    evaluated = script.train(4)
    script.do("watch")
    last = script.train(9)
    script.lose_memory()
    script.do("finish_evaluation")
    script.do("resume_from_state", last)
    run = script.reference.current
    assert {version.step for version in run.snapshots} >= {3, 6, 9} and evaluated.version in run.scores


def test_steps_that_are_computed_again_lose_their_snapshots_and_late_scores(script):
    early = script.train(2)
    script.do("checkpoint")
    script.train(7)
    script.do("watch")
    script.lose_memory()
    script.do("finish_evaluation")
    assert script.reference.current.scores
    script.do("resume_from_weights", early, True)
    assert not script.reference.current.scores
    script.episode.daemon.said(r"net: moved 4 snapshots .* to posthoc-\w+\.old-\d+")


@pytest.mark.parametrize("seed_count", [0, 2])
def test_a_resume_that_dies_leaves_the_later_lost_steps_as_they_were(script, seed_count):
    script.train(2)
    script.do("checkpoint")
    ahead, evaluated = script.train(4), script.train(7)
    script.do("watch")
    script.lose_memory()
    script.do("die_in_resume", ahead, seed_count)
    script.do("resume_from_state", evaluated)
    script.do("finish_evaluation")
    run = script.reference.current
    assert evaluated.version in run.scores.keys() - run.unkept and {version.step for version in run.snapshots} >= {3, 6}


@pytest.mark.parametrize(("seed_count", "step"), [(0, 4), (2, 2)])
def test_a_resume_that_dies_on_a_full_disk_leaves_a_whole_version(script, seed_count, step):
    if not script.episode.can_fill:
        pytest.skip("file systems cannot be mounted here")
    script.train(2)
    script.do("checkpoint")
    ahead, last = script.train(4), script.train(7)
    script.do("fill_disk")
    script.lose_memory()
    script.do("resume_from_state", ahead, False)
    script.do("die_in_resume", last, seed_count)
    script.do("free_disk")
    script.lose_memory()
    assert script.reference.current.newest.step == step


def test_a_trainer_that_leaves_before_its_seeds_changes_neither_scores_nor_branches(script):
    early = script.train(2)
    script.do("checkpoint")
    script.train(7)
    script.do("watch")
    script.lose_memory()
    script.do("finish_evaluation")
    client, weights = script.episode.client, {"w": early.version.weights}
    profiles = dict(row["specification"].split("=", 1) for row in client.show("net")["profiles"])
    client.trainer("net", weights, profiles=profiles, rewind="restore", start_step=4).close()
    checks.wait_detached(script.episode, "net")
    checks.served(script.episode, "net")
    with client.trainer("net", weights, profiles=profiles, start_step=3) as trainer:
        trainer.push(3, weights, wait=True)
    assert not client.scores("net")


def test_a_state_of_a_lost_branch_does_not_get_the_steps_that_replaced_it(script):
    early = script.train(2)
    script.do("checkpoint")
    lost = script.train(12)
    script.lose_memory()
    script.do("resume_from_state", early)
    script.train(9)
    script.do("score")
    script.do("resume_from_state", lost)
    assert not script.reference.current.scores and script.reference.archived[0].scores


def test_a_late_score_of_a_deleted_branch_is_refused(script):
    early = script.train(3)
    script.train(10)
    script.do("resume_from_state", early)
    script.train(9)
    script.do("watch")
    for operation in ("end_trainer", "bring_back", "remove_run", "finish_evaluation"):
        script.episode.can_interrupt = False
        script.do(operation)
    assert not script.episode.client.scores("net")


def test_nothing_is_written_of_a_resume_that_has_not_restored_all_profiles(script, run, monkeypatch):
    early = script.train(3)
    script.train(7)
    script.do("end_trainer")
    episode, seed, written = script.episode, emad.Trainer.seed, []

    def seed_and_ask(*arguments, **options):
        seed(*arguments, **options)
        assert run("checkpoint", "net", url=episode.daemon.url).returncode == 0
        written.append(episode.client.history("net")["owned"])

    monkeypatch.setattr(emad.Trainer, "seed", seed_and_ask)
    script.do("resume_from_state", early)
    assert written == [False, False, True]
