"""Scores: the best version of each name stays on disk, and comes back."""

import json
import math
import subprocess
import threading
import time
import warnings

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess, strace_works
from users_script import bring_back

PROFILES = {"ema": "constant:decay=0.5", "raw": "raw"}


def weights(value):
    return {"w": np.full(4, value, np.float64)}


@pytest.fixture
def reached(own_daemon):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as opened:
        yield opened


@pytest.fixture
def trainer(reached, name):
    """Its weights are the step."""
    with reached.trainer(name, weights(0), profiles=PROFILES) as opened:
        yield opened


def push(trainer, *steps):
    for step in steps:
        trainer.push(step, weights(step), wait=True)


def score(client, name, profile=None, **scores):
    with client.view(name, profile) as view:
        view.score(**scores)


def left(directory, pattern, expected):
    """What is there, when it is as expected or there was time enough: the daemon removes it behind its answers."""
    due = time.monotonic() + WAIT_SECONDS
    while (found := {path.name for path in directory.glob(pattern)}) != expected and time.monotonic() < due:
        time.sleep(0.01)
    return found


def raw_value(client, name, best):
    with client.view(name, "raw", best=best) as view:
        return view.step, float(view["w"][0])


def test_the_best_version_stays_until_a_better_one_comes(own_daemon, reached, trainer, name):
    for step, accuracy in ((1, 0.5), (2, 0.9), (3, 0.7)):
        push(trainer, step)
        score(reached, name, accuracy=accuracy, loss=accuracy)
    push(trainer, *range(4, 30))
    assert raw_value(reached, name, "accuracy") == (2, 2)
    assert raw_value(reached, name, "loss") == (1, 1)
    with reached.view(name, best="accuracy") as view:
        assert (view.model, view.step) == (name, 2)
        view.score(accuracy=0.1)  # once more, and worse
    best = reached.scores(name)["accuracy"]["best"]
    assert (best["step"], best["value"], best["profile"]) == (3, 0.7, "ema")
    # Step 3 was not the best when it was scored, and was not kept. A worse version must not be served in its place.
    assert (best["model"], best["fallback"]["step"]) == (None, 1)
    with pytest.raises(emad.NoVersionError, match=best["fallback"]["model"]):
        reached.view(name, best="accuracy")


def test_a_version_that_is_kept_is_listed_with_its_model(own_daemon, reached, trainer, name):
    push(trainer, 1)
    reached.checkpoint(name)
    (row,) = reached.list()["models"]
    bytes_before = row["disk_bytes"]
    score(reached, name, accuracy=1)
    for _ in range(2):
        (row,) = reached.list()["models"]
        assert (row["model"], row["disk_bytes"] > 1.5 * bytes_before) == (name, True)
        with reached.view(name, best="accuracy"):
            (row,) = reached.list()["models"]
            status = reached.status()
            loaded = int(row["state"] == "memory")
            assert (row["model"], status["models"], sum(user["models"] for user in status["users"])) == (
                name,
                loaded,
                loaded,
            )
        trainer.close()
        own_daemon.kill()
        own_daemon.start()


def test_versions_that_are_no_longer_the_best_go_from_disk(own_daemon, reached, trainer, name):
    """The latest four stay, and three former bests for a resume from an earlier step."""
    for step in range(1, 21):
        push(trainer, step)
        score(reached, name, accuracy=step)
    assert own_daemon.stop() == 0
    kept = {
        int(path.name.rpartition("@")[2]) for path in (own_daemon.directory / "state" / "checkpoints").glob(f"{name}@*")
    }
    assert len(kept) == 7 and kept >= {17, 18, 19, 20}


def test_the_best_stays_whatever_the_limits_are(tmp_path, name):
    process = DaemonProcess(tmp_path, "[checkpoint]\nended-max=1\ncheckpoint-keep=2\n")
    process.start()
    try:
        with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
            with client.trainer(f"{name}/other", weights(0), profiles=PROFILES) as other:
                push(other, 1)
                client.checkpoint(f"{name}/other")
            with client.trainer(name, weights(0), profiles=PROFILES) as trainer:
                push(trainer, 1)
                score(client, name, accuracy=1)
                for step in range(2, 6):
                    push(trainer, step)
                    client.checkpoint(name)
                assert [row["step"] for row in client.history(name)["generations"]] == [5, 4]
                process.stop()
                process.start()
                # What has ended goes, but for the newest; the disk is looked at for each list.
                client.list()
                assert left(tmp_path / "state" / "checkpoints", f"{name}%other", set()) == set()
                assert raw_value(client, name, "accuracy") == (1, 1)
    finally:
        process.kill()


@pytest.mark.parametrize("is_killed", [True, False])
def test_scores_and_the_best_version_outlive_the_daemon(own_daemon, reached, trainer, name, is_killed):
    push(trainer, 1)
    score(reached, name, accuracy=0.9)
    push(trainer, 2, 3, 4)
    if is_killed:
        own_daemon.kill()
    else:
        own_daemon.stop()
    own_daemon.start()
    assert raw_value(reached, name, "accuracy") == (1, 1)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # what was lost
        push(trainer, 5)
    score(reached, name, accuracy=0.8)
    assert raw_value(reached, name, "accuracy") == (1, 1)


def test_names_tell_which_scores_are_better_and_nan_is_never_the_best(reached, trainer, name):
    push(trainer, 1)
    score(reached, name, accuracy=math.nan)
    assert reached.scores(name)["accuracy"]["best"] is None
    with pytest.raises(emad.NoVersionError, match="no best version for 'accuracy'.* NaN or infinite"):
        reached.view(name, best="accuracy")
    score(reached, name, **{"val/loss": 3, "places": 3, "FID50k": 3})
    with reached.view(name) as view:
        view.score({"rank": 3}, lower=True)
    push(trainer, 2)
    score(reached, name, **{"accuracy": 0.1, "val/loss": 2, "places": 2, "FID50k": 2, "rank": 2})
    scores = reached.scores(name)
    assert [row["value"] for row in scores["accuracy"]["scores"]] == [None, 0.1]
    best = {key: row["best"] and row["best"]["step"] for key, row in scores.items()}
    assert best == {"accuracy": 2, "val/loss": 2, "places": None, "FID50k": 2, "rank": 2}


def test_the_profile_that_earned_it_is_opened(reached, trainer, name):
    push(trainer, 1, 2)
    score(reached, name, "ema", accuracy=0.5)
    score(reached, name, "raw", accuracy=0.6)
    with reached.view(name, best="accuracy") as view:
        assert float(view["w"][0]) == 2


def test_raw_weights_and_their_average_are_scored_in_one_version(reached, trainer, name):
    push(trainer, 1, 2)
    seen = []
    for view in reached.watch(name, ["ema", "raw"], score=True, every=2, until_step=12):
        seen.append((view.step, view.profile, float(view["w"][0])))
        push(trainer, *range(5 * len(seen) - 2, 5 * len(seen) + 3))
        view.score(accuracy=len(seen))
    assert [(step, profile) for step, profile, _ in seen] == [(2, "ema"), (2, "raw"), (12, "ema"), (12, "raw")]
    assert [value for _, profile, value in seen if profile == "raw"] == [2, 12]
    scores = reached.scores(name)["accuracy"]["scores"]
    assert [(row["step"], row["profile"], row["value"]) for row in scores] == [
        (2, "ema", 1),
        (2, "raw", 2),
        (12, "ema", 3),
        (12, "raw", 4),
    ]
    with reached.view(name, "raw", step=2) as raw:
        assert float(raw["w"][0]) == 2
    with pytest.raises(emad.NoVersionError, match="step 3 of .* is no longer in memory"):
        reached.view(name, "raw", step=3)


def test_a_version_is_evaluated_in_the_next_profile_after_a_restart(own_daemon, reached, trainer, name):
    push(trainer, 1)
    watching = reached.watch(name, ["ema", "raw"], score=True, until_step=1)
    next(watching)
    trainer.close()
    own_daemon.kill()
    threading.Timer(1, own_daemon.start).start()
    (raw,) = ((view.step, view.profile, float(view["w"][0])) for view in watching)
    assert raw == (1, "raw", 1)


def test_several_profiles_are_checked_before_the_first_is_evaluated(reached, trainer, name):
    push(trainer, 1)
    with pytest.raises(emad.NoProfileError, match="has no profile 'row'"):
        next(reached.watch(name, ["ema", "row"], score=True))
    with pytest.raises(ValueError, match="several EMAs .* only with score=True"):
        reached.watch(name, ["ema", "raw"])


def test_a_version_that_has_been_given_up_is_not_evaluated_in_other_profiles(reached, trainer, name):
    push(trainer, 1, 2)
    watching = reached.watch(name, ["ema", "raw"], score=True)
    given_up = next(watching)
    reached.rollback(name, 1)
    push(trainer, 2, 3, step := 4)
    reached.checkpoint(name)
    given_up.check()
    with pytest.warns(RuntimeWarning, match="step 2 .* cannot be evaluated as 'raw'"):
        view = next(watching)
    assert (view.step, view.profile) == (step, "ema")


def test_a_first_score_of_a_version_that_has_gone_raises(reached, trainer, name):
    push(trainer, 1)
    with reached.view(name) as view:
        pass
    push(trainer, *range(2, 12))
    with pytest.raises(emad.NoVersionError, match="no longer in memory.*score=True"):
        view.score(accuracy=0.9)
    assert reached.scores(name) == {}


@pytest.mark.parametrize("how", ["new run", "same step again", "step in the past"])
def test_a_first_score_raises_only_for_a_version_of_the_current_run(reached, trainer, name, how):
    push(trainer, 1, 2)
    reached.checkpoint(name)
    push(trainer, 3)
    with reached.view(name) as view:
        pass
    push(trainer, 4, 5)
    trainer.close()
    start = {"new run": 0, "same step again": 2, "step in the past": 4}[how]
    options = {"start_step": start, "rewind": "back"} if start else {"resume": "never"}
    with reached.trainer(name, weights(0), profiles=PROFILES, **options) as second:
        push(second, *range(start + 1, 16))
        expected = pytest.raises(emad.NoVersionError) if start > view.step else pytest.warns(emad.MetricWarning)
        with expected:
            view.score(accuracy=0.9)
    assert reached.scores(name) == {}


def test_watched_versions_can_be_scored_late_and_by_two(reached, trainer, name):
    push(trainer, 1)

    def evaluate(results):
        for view in reached.watch(name, score=True, until_step=1):
            results.append(view)

    views = []
    threads = [threading.Thread(target=evaluate, args=(views,)) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    push(trainer, *range(2, 12))
    views[0].score(accuracy=0.9)
    views[1].score(speed=10)
    assert raw_value(reached, name, "accuracy") == raw_value(reached, name, "speed=max") == (1, 1)


@pytest.mark.parametrize("goes_on", [True, False])
def test_a_watched_version_outlives_a_daemon_that_is_killed_before_it_is_scored(
    own_daemon, reached, trainer, name, goes_on
):
    push(trainer, 1)
    reached.checkpoint(name)
    push(trainer, 2)
    for view in reached.watch(name, score=True, until_step=2):
        pass
    push(trainer, *range(3, 12))
    own_daemon.kill()
    own_daemon.start()
    if goes_on:
        with pytest.warns(emad.DaemonWarning, match="step 1"):
            push(trainer, 12)
    view.score(accuracy=0.9)
    assert raw_value(reached, name, "accuracy") == (2, 2)


def test_a_watched_version_stays_when_the_daemon_dies_before_the_first_checkpoint_of_its_average(
    own_daemon, reached, trainer, name
):
    push(trainer, 1)
    score(reached, name, accuracy=1)
    trainer.close()
    with reached.trainer(name, weights(100), profiles=PROFILES, resume="anew") as other:
        other.push(1, weights(101), wait=True)
        for view in reached.watch(name, score=True, until_step=1):
            pass
        own_daemon.kill()
        own_daemon.start()
        other.push(2, weights(102), wait=True)
        view.score(accuracy=0.5)
        assert raw_value(reached, name, "accuracy") == (1, 101)


def test_a_score_waits_for_a_daemon_that_is_started_anew(emactl, own_daemon, reached, trainer, name, tmp_path):
    push(trainer, 1)
    with reached.view(name) as view:
        pass
    go, begun = tmp_path / "go", tmp_path / "begun"
    command = [
        emactl,
        "watch",
        name,
        "--socket",
        own_daemon.url,
        "--dir",
        tmp_path,
        "--until-step",
        "1",
        "--score",
        "speed=max",
        "--exec",
    ]
    with subprocess.Popen(
        [*command, f"touch {begun}; while [ ! -e {go} ]; do sleep 0.1; done; echo speed: 7"], stderr=subprocess.DEVNULL
    ):
        while not begun.exists():
            time.sleep(0.01)
        own_daemon.stop()
        go.touch()
        starting = threading.Timer(2, own_daemon.start)
        starting.start()
        view.score(accuracy=0.9)
        starting.join()
    assert {key: row["best"]["value"] for key, row in reached.scores(name).items()} == {"accuracy": 0.9, "speed": 7}


def test_going_back_drops_the_scores_of_later_steps(reached, trainer, name):
    for step in (1, 2, 3):
        push(trainer, step)
        score(reached, name, accuracy=step)
    reached.rollback(name, 2)
    assert [row["step"] for row in reached.scores(name)["accuracy"]["scores"]] == [1, 2]
    assert raw_value(reached, name, "accuracy") == (2, 2)


def test_a_late_score_of_steps_that_were_given_up_is_refused(reached, trainer, name):
    push(trainer, 1, 2)
    with reached.view(name) as kept:
        push(trainer, 3)
        with reached.view(name) as given_up:
            pass
    reached.rollback(name, 2)
    with pytest.warns(RuntimeWarning, match="accuracy=3 is not kept: .* rolled back"):
        given_up.score(accuracy=3)
    push(trainer, *range(3, 12))
    with pytest.warns(RuntimeWarning, match="accuracy=3 is not kept: .* rolled back"):
        given_up.score(accuracy=3)
    kept.score(accuracy=2)
    assert [row["step"] for row in reached.scores(name)["accuracy"]["scores"]] == [2]


@pytest.mark.parametrize("resume", ["never", "anew"])
def test_a_new_training_begins_without_scores(own_daemon, reached, trainer, name, resume):
    push(trainer, 1)
    with reached.view(name) as view:
        view.score(accuracy=1)
    trainer.close()
    with reached.trainer(name, weights(5), profiles=PROFILES, resume=resume) as other:
        push(other, 1)
        assert reached.scores(name) == {}
        push(other, *range(2, 12))  # step 1 has gone from memory
        with pytest.warns(RuntimeWarning, match="accuracy=1 is not kept: .*rollback"):
            view.score(accuracy=1)
        assert reached.scores(name) == {}
        reached.checkpoint(name)  # test_kill_sweep.py kills before and during the new run's first write
        own_daemon.kill()
        own_daemon.start()
        push(other, 12)
        with pytest.warns(RuntimeWarning, match="accuracy=1 is not kept: .*rollback"):
            view.score(accuracy=1)
        score(reached, name, accuracy=0.1)
        assert raw_value(reached, name, "accuracy") == (12, 12)


def test_a_training_that_goes_on_from_an_earlier_step_takes_late_scores(reached, trainer, name):
    for step in range(1, 6):
        push(trainer, step)
        if step in (2, 5):
            score(reached, name, accuracy=step)
        if step == 3:
            shared = reached.view(name)
        if step == 5:
            given_up = reached.view(name)
    reached.checkpoint(name)
    trainer.close()
    for start in (5, 4):  # two crashes
        with reached.trainer(
            name, weights(0), profiles=PROFILES, resume="must", rewind="aside", start_step=start
        ) as other:
            push(other, start)
            reached.checkpoint(name)
    with shared, given_up:
        shared.score(accuracy=10)
        with pytest.warns(RuntimeWarning, match="accuracy=20 is not kept"):
            given_up.score(accuracy=20)
    assert [row["step"] for row in reached.scores(name)["accuracy"]["scores"]] == [2, 3]
    assert raw_value(reached, name, "accuracy") == (3, 3)


def test_an_average_that_comes_back_has_its_own_best(own_daemon, reached, name):
    for first, scored in ((100, (1,)), (200, (2, 1)), (300, (1, 2))):
        with reached.trainer(name, weights(first), profiles=PROFILES, resume="anew") as trainer:
            for step in (1, 2, 3):
                trainer.push(step, weights(first + step), wait=True)
                if step in scored:
                    score(reached, name, accuracy=scored.index(step))
        best = scored[-1]
        assert raw_value(reached, name, "accuracy") == (best, first + best)
    for expected in ((1, 201), (2, 302), (1, 201)):
        bring_back(reached, name)
        assert raw_value(reached, name, "accuracy") == expected
    own_daemon.kill()
    own_daemon.start()
    assert raw_value(reached, name, "accuracy") == (1, 201)
    reached.remove(name)
    directory = own_daemon.directory / "state" / "checkpoints"
    assert left(directory, f"{name}*", set()) == set()


@pytest.mark.skipif(not strace_works(), reason="needs strace, and the right to trace processes")
def test_an_average_has_its_own_best_whenever_the_daemon_dies_while_it_comes_back(emactl, own_daemon, reached, name):
    bests = {200: (1, 201), 300: (2, 302)}
    for first, (best, _) in bests.items():
        with reached.trainer(name, weights(first), profiles=PROFILES, resume="anew") as trainer:
            for step in (1, 2):
                trainer.push(step, weights(first + step), wait=True)
                score(reached, name, accuracy=step == best)
    own_daemon.stop()
    there, count, is_killed = set(), 0, True
    while is_killed:
        count += 1  # of the renames, whose last one the daemon outlives
        own_daemon.start()
        command = ["strace", "-f", "-p", str(own_daemon.process.pid), "-e", "trace=renameat2"]
        command += ["-e", f"inject=renameat2:signal=SIGKILL:when={count}"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tracer:
            assert "attached" in tracer.stderr.readline()
            with subprocess.Popen(
                [emactl, "rollback", name, "--aside", "--socket", own_daemon.url], stdout=subprocess.DEVNULL
            ) as back:
                while back.poll() is None and own_daemon.process.poll() is None:
                    time.sleep(0.01)
                back.kill()  # it would wait for the next daemon
            is_killed = back.returncode != 0
            tracer.terminate()
            tracer.communicate()
        own_daemon.kill()
        own_daemon.start()
        with reached.view(name, "raw") as view:
            first = int(view["w"][0]) - view.step
        assert raw_value(reached, name, "accuracy") == bests[first]
        there.add(first)
        own_daemon.stop()
    assert there == bests.keys() and count > 2


def test_what_a_training_gave_up_comes_back_with_its_best(reached, trainer, name):
    for step in range(1, 6):
        push(trainer, step)
        score(reached, name, accuracy=step)
    reached.checkpoint(name)
    trainer.close()
    with reached.trainer(name, weights(0), profiles=PROFILES, resume="must", rewind="aside", start_step=4) as other:
        for step in (4, 5):
            other.push(step, weights(step + 100), wait=True)
            score(reached, name, accuracy=step)
    assert raw_value(reached, name, "accuracy") == (5, 105)
    bring_back(reached, name)
    assert raw_value(reached, name, "accuracy") == (5, 5)
    bring_back(reached, name)
    assert raw_value(reached, name, "accuracy") == (5, 105)


def test_several_scores_cost_a_single_checkpoint(reached, trainer, name):
    push(trainer, 1)
    with reached.view(name) as view:
        push(trainer, 2)
        view.score({f"score{index}": index for index in range(30)})
    assert reached.status()["counters"]["checkpoints_written"] == 2  # the version's own, and the model's


def test_a_name_that_is_out_of_use_makes_room_for_another(own_daemon, reached, trainer, name):
    push(trainer, 10)
    with pytest.warns(RuntimeWarning, match="at most 32 metrics, so 'score32'"):
        score(reached, name, **{f"score{index}": 1 for index in range(34)})
    push(trainer, 19)
    score(reached, name, **{f"score{index}": 1 for index in range(1, 32)})
    with pytest.warns(RuntimeWarning, match="at most 32 metrics, so 'more'"):
        score(reached, name, more=1)  # score0 may be given once in 10 steps
    push(trainer, 22)
    score(reached, name, more=1)
    assert reached.scores(name).keys() == {*(f"score{index}" for index in range(1, 32)), "more"}
    own_daemon.logged("the scores of 'score0' (last given at step 10) are dropped to make room for 'more'")


def test_removing_the_model_removes_its_best(own_daemon, reached, trainer, name):
    push(trainer, 1)
    score(reached, name, accuracy=1)
    trainer.close()
    reached.remove(name)
    directory = own_daemon.directory / "state" / "checkpoints"
    assert left(directory, f"{name}*", set()) == set()


@pytest.mark.long
def test_many_scores_are_thinned_and_the_best_stays(reached, trainer, name):
    push(trainer, 1)
    score(reached, name, accuracy=2)
    for step in range(2, 600):
        trainer.push(step, weights(step))
        trainer.flush()
        score(reached, name, accuracy=1)
    rows = reached.scores(name)["accuracy"]["scores"]
    assert (rows[0]["step"], rows[-1]["step"], len(rows)) == (1, 599, 512)
    assert reached.scores(name)["accuracy"]["best"]["step"] == 1


def test_emactl_scores_watches_and_exports(emactl, own_daemon, reached, trainer, name, tmp_path):
    def run(*arguments):
        return subprocess.run(
            [emactl, *arguments, "--socket", own_daemon.url],
            check=False,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
        )

    push(trainer, 1, 2)
    command = "echo step 7, accuracy: 0.25"
    watched = ["watch", name, "--until-step", "2", "--dir", str(tmp_path)]
    done = run(*watched, "--score", "accuracy", "--exec", command)
    assert done.returncode == 0 and "accuracy: 0.25" in done.stdout and "is the best so far" in done.stderr, done
    watched[1] += ":raw,ema"
    done = run(*watched, "--score", "seconds", "--lower", "--exec", "echo seconds: $(echo {profile} {file} | wc -c)")
    assert (done.returncode, done.stderr.count("is the best so far")) == (0, 1), done
    seconds = reached.scores(name)["seconds"]
    assert seconds["lower"] and [(row["step"], row["profile"]) for row in seconds["scores"]] == [(2, "raw"), (2, "ema")]
    assert "names several EMAs" in run(*watched, "--exec", "true").stderr
    push(trainer, 3)
    score(reached, name, "raw", accuracy=0.125)
    best = tmp_path / "best.safetensors"
    assert run("export", name, "--best", "accuracy", "-o", str(best)).returncode == 0
    assert np.frombuffer(best.read_bytes()[-32:], np.float64)[0] == 1.25
    told = run("scores", name).stdout
    assert "accuracy: the highest is 0.25, reached by ema at step 2" in told and "█" in told, told
    row = json.loads(run("scores", name, "accuracy", "--json").stdout)
    assert row["name"] == "accuracy" and row["best"]["model"] == f"{name}@2" and len(row["scores"]) == 2
    assert run("scores", name, "speed").returncode == 66
    assert f"{name}@2" in run("show", name).stdout
    assert "accuracy 0.25 @2" in run("top", "--once").stdout
