"""A job on several nodes is killed and requeued. In the end it has what an uninterrupted job on one node has.

EMAD_TEST_LIVES=FIRST:END plays the random lives with these seeds.
"""

import json
import os
import random
import shutil
import subprocess
from dataclasses import replace

import emad
import numpy as np
import pytest
import requeued_rank
import torch
from conftest import BUILD, chance
from ranks import need_gloo
from requeued_job import Cluster
from requeued_rank import NAME, Launch

load_file = pytest.importorskip("safetensors.torch").load_file
pytestmark = need_gloo

HOSTS = "abcd"
DISKS = ["home", "home", "shared", "local", "local", "empty"]


def seeds():
    lives = os.environ.get("EMAD_TEST_LIVES")
    return range(*map(int, lives.split(":"))) if lives else chance().sample(range(300), 1)


def next_hosts(draw, hosts):
    others = [host for host in HOSTS if host not in hosts]
    changes = {
        "same": hosts,
        "swapped": hosts[::-1],
        "replaced": hosts.replace(draw.choice(hosts), draw.choice(others)),
        "added": (hosts + draw.choice(others))[:3],
        "removed": hosts.replace(draw.choice(hosts), "") or hosts,
    }
    return draw.choice(list(changes.values()))


def draw_life(seed):
    """Returns the kind of disks, and three or four launches."""
    draw = random.Random(seed)
    parallelism, disks = draw.choice(["ddp", "fsdp", "fsdp", "hsdp"]), draw.choice(DISKS)
    options = {"every": draw.choice([1, 4]), "resume": draw.choice([None, None, None, "auto", "adapt", "never"])}
    # Without further profiles, torch.distributed.checkpoint saves nothing that names the run.
    options["posthoc"] = draw.choice([8, 8, None])
    hosts, first, saves, launches = HOSTS[: draw.choice([1, 2, 2, 2, 3])], 0, [], []
    ranks_per_node, has_optimizer, count = draw.choice([1, 1, 2]), draw.random() < 0.8, draw.choice([3, 3, 4])
    # A job that evaluates at a fixed interval scores abandoned steps again, so several versions have the same step.
    # A DDP node that has missed a launch cannot tell them apart unless the state names the run (see multi-node.md).
    scores_regularly = seed % 2 == 1 and (parallelism, disks, options["posthoc"]) != ("ddp", "local", None)
    for number in range(count):
        last = first // 8 * 8 + draw.choice([16, 24])
        steps = range(first + 4, last + 1, 4)
        launch = Launch(hosts, first, last, parallelism, ranks_per_node, has_optimizer=has_optimizer, options=options)
        launch.data = dict.fromkeys(range(first + 1, last + 1), number)
        launch.saves = draw.sample(steps, 2)
        scored = steps if scores_regularly else draw.sample(steps, draw.choice([0, 1, 1, 2]) or not number)
        launch.scores = {step: draw.random() for step in scored}
        launch.written = {step: [draw.randrange(len(hosts))] for step in draw.sample(steps, draw.randrange(3))}
        launch.is_killed = number < count - 1 and draw.random() < 0.7
        launches.append(launch)
        saves = sorted(saves + launch.saves)[: None if draw.random() < 0.7 else -1]
        following, first = next_hosts(draw, hosts), saves[-1]
        # A single host that is replaced takes the run's only disk along, which is the case "empty".
        hosts = hosts if disks == "local" and len(hosts) == len(following) == 1 else following
    # Only a state with a header can bring scores back, and a job that finds no directory has lost the earlier ones.
    if options["posthoc"] and disks != "empty":
        draw_hand_overs(draw, launches)
    return disks, launches


def draw_hand_overs(draw, launches):
    """Some launches do not wait for their scores. Some are killed while they write the one that the next resumes."""
    for launch, following in zip(launches, [*launches[1:], None]):
        if not launch.is_killed:
            launch.hands_over = list(launch.scores) if draw.random() < 0.5 else ()
        elif following.first > launch.first and draw.random() < 0.7:
            launch.last = step = following.first
            launch.scores = {at: loss for at, loss in launch.scores.items() if at < step}
            launch.scores[step] = draw.random() / draw.choice([1, 10])
            launch.written.pop(step, None)
            if not launch.first and len(launch.scores) == 1 and step > 4:
                launch.scores[4] = draw.random()  # A run that is killed before its first write loses its snapshots.
            nodes = range(len(launch.hosts))
            launch.hands_over, launch.stalled = [step], draw.choice([nodes, [draw.choice(nodes)]])


def uninterrupted(launches):
    """Returns the one launch that computes the steps which the job has not abandoned."""
    data, scores = {}, {}
    for launch in launches:
        data |= launch.data
        scores = {step: loss for step, loss in scores.items() if step <= launch.first} | launch.scores
    last, options = launches[-1], {**launches[-1].options, "resume": None}
    whole = Launch("a", 0, last.last, "none", data=data, scores=scores, options=options)
    return replace(whole, experiment=last.experiment, ema_class=last.ema_class, model_kind=last.model_kind)


def assert_same(cluster, reference, *command):
    """Both runs give the same file. Only posthoc may warn, because there are so few snapshots."""
    for one in cluster, reference:
        assert one.read(*command, "-o", one.directory / "out.safetensors")[1] == "" or "posthoc" in command
    actual, expected = (load_file(one.directory / "out.safetensors") for one in (cluster, reference))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def scores_of(cluster):
    done = cluster.emactl("scores", NAME, "--json", *([] if cluster.disks == "home" else ["--from", cluster.state]))
    cluster.log_out()
    assert done.returncode == 0, done.stderr
    return {row["step"]: row["value"] for line in done.stdout.splitlines() for row in json.loads(line)["scores"]}


def play(directory, disks, launches):
    cluster, reference = Cluster(directory / "job", disks), Cluster(directory / "reference", "home")
    for before, launch in zip([None, *launches], launches):
        print(launch.hosts, launch.first, launch.last, launch.scores, launch.written, "killed" * launch.is_killed)
        print(f"    hands over {launch.hands_over}, stalls {launch.stalled}")
        reports = cluster.launch(launch)
        print(*(f"    {rank}: {line}\n" for rank, one in enumerate(reports) for line in one["logged"]), sep="", end="")
        assert [one["warned"] for one in reports] == [[]] * len(reports)
        # Any rank's header may be saved. Each lists the scores that its own daemon has not written yet.
        headers = [{**json.loads(one["header"] or "{}"), "scores": None} for one in reports]
        assert reports[0]["name"] == NAME and headers == headers[:1] * len(reports)
        # A kill during the run's first write may leave no run on disk (see evaluation.md).
        if launch.first and disks != "local" and not (before.stalled and before.last == 4):
            assert sum("earlier scores" in line for one in reports for line in one["logged"]) == (disks == "empty")
    whole = uninterrupted(launches)
    reference.launch(whole)
    assert_same(cluster, reference, "export")
    assert scores_of(cluster) == pytest.approx(launches[-1].scores if disks == "empty" else whole.scores)
    if whole.scores and disks != "empty":
        assert_same(cluster, reference, "export", "--best", "loss")
    if whole.options.get("posthoc") and disks != "empty":
        assert_same(cluster, reference, "posthoc", "--std", "0.2")


@pytest.mark.parametrize("seed", seeds())
def test_a_requeued_job_has_what_an_uninterrupted_one_has(tmp_path, seed):
    disks, launches = draw_life(seed)
    one = launches[0]
    print(disks, one.parallelism, one.ranks_per_node, one.options, f"optimizer={one.has_optimizer}")
    play(tmp_path, disks, launches)


POSTHOC = {"posthoc": 8, "every": 4}
OTHER_DATA = dict.fromkeys(range(13, 99), 1)
LIVES = {
    "a node is killed before its first checkpoint": [
        Launch("a", 0, 16, saves=[16], scores={8: 2}),
        Launch("ab", 16, 32, saves=[32], is_killed=True),
        Launch("ab", 32, 40),
    ],
    "the last checkpoint is older than the first snapshot": [
        Launch("ab", 0, 16, saves=[16], scores={4: 2}, is_killed=True),
        Launch("ab", 16, 24),
    ],
    "a host returns with abandoned steps": [
        Launch("ab", 0, 24, saves=[12], scores={8: 2, 16: 1}, is_killed=True),
        Launch("ac", 12, 32, saves=[32], scores={28: 3}, data=OTHER_DATA),
        Launch("ba", 32, 40, data=OTHER_DATA),
    ],
    "a host returns with an abandoned version of the best step": [
        Launch("ab", 0, 24, saves=[12], scores={8: 3, 16: 2}, is_killed=True),
        Launch("b", 12, 24, saves=[24], scores={16: 1}, data=OTHER_DATA),
        Launch("a", 24, 32, data=OTHER_DATA),
    ],
    "a host is added after a score whose step was lost": [
        Launch("a", 0, 16, saves=[16], scores={8: 1}),
        Launch("a", 16, 32, saves=[28], scores={24: 2}, is_killed=True),
        Launch("ab", 28, 40),
    ],
    "all hosts are replaced": [
        Launch("ab", 0, 24, saves=[12], scores={8: 2, 16: 1}, is_killed=True),
        Launch("cd", 12, 32, scores={28: 3}, data=OTHER_DATA),
    ],
}


@pytest.mark.long
@pytest.mark.parametrize("parallelism", ["fsdp", "ddp"])
@pytest.mark.parametrize("life", LIVES)
def test_a_life_that_is_seldom_drawn(tmp_path, life, parallelism):
    play(tmp_path, "local", [replace(one, parallelism=parallelism, options=POSTHOC) for one in LIVES[life]])


@pytest.mark.long
@pytest.mark.parametrize("parallelism", ["fsdp", "hsdp"])
@pytest.mark.parametrize("hosts", ["a", "ab", "abc"])
def test_the_best_version_stays_with_its_hosts_although_the_state_names_no_run(tmp_path, hosts, parallelism):
    launches = [Launch("ab", 0, 24, saves=[20], scores={8: 1, 24: 2}, is_killed=True), Launch(hosts, 20, 32)]
    play(tmp_path, "local", [replace(one, parallelism=parallelism) for one in launches])


@pytest.mark.long
@pytest.mark.parametrize("ema_class", ["ModelEMA", "AveragedModel", "EMAModel", "EMA"])
@pytest.mark.parametrize("model_kind", ["bfloat16", "frozen and tied", "unusual buffers", "activation checkpointing"])
@pytest.mark.quick("bfloat16-AveragedModel")
def test_the_shards_of_each_class_and_model_move_to_other_nodes(tmp_path, ema_class, model_kind):
    launches = [
        Launch("ab", 0, 16, saves=[12], scores={8: 2, 16: 1}, is_killed=True),
        Launch("bac", 12, 24, saves=[24], scores={20: 3}, data=OTHER_DATA),
        Launch("a", 24, 32, data=OTHER_DATA),
    ]
    play(tmp_path, "local", [replace(one, ema_class=ema_class, model_kind=model_kind) for one in launches])


@pytest.mark.long
@pytest.mark.parametrize("options", [POSTHOC, {}])
def test_the_parallelism_changes(tmp_path, options):
    launches = [
        Launch("ab", 0, 16, saves=[12], scores={8: 2, 16: 1}, is_killed=True),
        Launch("ab", 12, 24, ranks_per_node=2, saves=[24], scores={20: 3}, data=OTHER_DATA, has_optimizer=False),
        Launch("b", 24, 32, "none", saves=[32], scores={28: 4}, data=OTHER_DATA),
        Launch("b", 32, 40, ranks_per_node=2, saves=[40], data=OTHER_DATA),
        Launch("ab", 40, 48, data=OTHER_DATA),
    ]
    play(tmp_path, "local", [replace(one, options=options) for one in launches])


@pytest.mark.parametrize("parallelism", ["fsdp", pytest.param("ddp", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "between",
    [Launch("ac", 0, 8, experiment=1), pytest.param(Launch("ba", 4, 12, data={8: 1}), marks=pytest.mark.long)],
)
def test_a_state_brings_its_archived_run_back(tmp_path, parallelism, between):
    cluster, reference = Cluster(tmp_path / "job", "local"), Cluster(tmp_path / "reference", "home")
    launches = [Launch("ab", 0, 16, saves=[4, 16], scores={8: 1}), between, Launch("ab", 16, 24)]
    launches = [replace(one, parallelism=parallelism, options=POSTHOC) for one in launches]
    for launch in launches:
        reports = cluster.launch(launch)
    assert [one["warned"] for one in reports] == [[], []]
    reference.launch(uninterrupted(launches[::2]))
    assert_same(cluster, reference, "export", "--best", "loss")
    assert_same(cluster, reference, "posthoc", "--std", "0.2")


@pytest.mark.long
@pytest.mark.parametrize("first, scores", [(12, {24: 2}), (16, {16: 1, 24: 2})])
def test_a_kill_between_the_two_checkpoints_of_a_scored_shard(tmp_path, first, scores):
    cluster, options = Cluster(tmp_path, "local"), {"every": 4}
    killed = Launch("ab", 0, 16, saves=[12, 16], scores={16: 1}, written={16: (0, 1)}, is_killed=True, options=options)
    cluster.launch(killed)
    for newest in cluster.state.glob(f"*/checkpoints/run%net/{16:020}-*"):
        shutil.rmtree(newest)
    cluster.launch(Launch("ab", first, 24, scores={24: 2}, data=OTHER_DATA, options=options))
    assert scores_of(cluster) == scores


@pytest.mark.long
@pytest.mark.parametrize("options", [POSTHOC, {}], ids=["header", "no header"])
@pytest.mark.parametrize("disks", ["home", "local"])
def test_one_node_is_killed_while_it_writes_the_best_version(tmp_path, disks, options):
    killed = Launch("ab", 0, 16, saves=[16], scores={8: 2, 16: 1}, hands_over=[16], stalled=[1], is_killed=True)
    killed.before_close = requeued_rank.wait_on_node_0
    play(tmp_path, disks, [replace(one, options=options) for one in (killed, Launch("ab", 16, 24))])


@pytest.mark.long
@pytest.mark.parametrize("parallelism", ["fsdp", "ddp"])
@pytest.mark.parametrize("hosts", ["a", "ab"])
def test_a_load_restores_lost_scores_in_spite_of_resume_never(tmp_path, parallelism, hosts):
    launches = [
        Launch("ab", 0, 8, saves=[8], scores={8: 2}),
        Launch(hosts, 8, 16, saves=[16], scores={12: 3, 16: 1}, hands_over=[16], stalled=[0], is_killed=True),
        Launch(hosts, 16, 24),
    ]
    options = {**POSTHOC, "resume": "never"}
    play(tmp_path, "local", [replace(one, parallelism=parallelism, options=options) for one in launches])


@pytest.mark.long
@pytest.mark.parametrize("disks", ["home", "local"])
def test_every_rank_of_a_ddp_job_lists_the_scores_that_rank_0_has_not_written(tmp_path, disks):
    killed = Launch("ab", 0, 8, "ddp", 2, scores={4: 2, 8: 1}, hands_over=[8], stalled=[0], is_killed=True)
    for report in Cluster(tmp_path, disks).launch(replace(killed, options={"posthoc": 100})):
        assert report["warned"] == []
        assert json.loads(json.loads(report["header"])["scores"])["validations"][-1][:3] == [8, "ema", {"loss": 1}]


@pytest.mark.long
@pytest.mark.parametrize("disks", ["home", "local"])
def test_a_best_version_that_one_node_has_lost_is_no_best_on_the_others(tmp_path, disks):
    cluster, options = Cluster(tmp_path, disks), {"posthoc": 100}
    killed = Launch("ab", 0, 16, saves=[16], scores={8: 3, 12: 1, 16: 2}, options=options, is_killed=True)
    killed.hands_over, killed.stalled, killed.before_close = [12, 16], [1], requeued_rank.wait_on_node_0
    cluster.launch(killed)
    reports = cluster.launch(Launch("ab", 16, 24, options=options))
    assert [len(one["warned"]) for one in reports] == [1, 0]
    assert scores_of(cluster) == {8: 3, 16: 2}
    assert cluster.read("export", "--best", "loss", "-o", tmp_path / "out.safetensors")[0]["step"] == 16


@pytest.mark.long
@pytest.mark.quick("ddp")
@pytest.mark.parametrize("parallelism", ["fsdp", "ddp"])
def test_each_rank_reads_the_best_version_straight_after_handing_it_over(tmp_path, parallelism):
    cluster = Cluster(tmp_path, "home")
    (tmp_path / ".config/emad").mkdir(parents=True)
    (tmp_path / ".config/emad/emad.conf").write_text("[checkpoint]\ncheckpoint-bandwidth=20K\n")
    launch = Launch("ab", 0, 8, parallelism, 2, scores={4: 2, 8: 1}, hands_over=[4, 8])
    reports = cluster.launch(replace(launch, before_close=requeued_rank.read_best))
    assert [(one["result"], one["warned"]) for one in reports] == [((8, [4, 8]), [])] * 4
    assert len(list(cluster.state.glob("**/checkpoints/*@8"))) == (1 if parallelism == "ddp" else 2)


STAGGERED = Launch("ab", 0, 40, saves=[8, 40], scores={8: 1}, written={24: [0], 40: [1]}, is_killed=True)


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["ab", "ba", "abc"])
def test_a_job_that_only_reads_changes_no_file(tmp_path, hosts):
    cluster, reference = Cluster(tmp_path / "job", "local"), Cluster(tmp_path / "reference", "local")
    cluster.launch(STAGGERED)
    before, expected = cluster.files(), reference.launch(Launch(hosts, 0, 8))
    for resume, first in (None, 8), ("never", 8), ("adapt", 8), ("adapt", 0):
        reports = cluster.launch(Launch(hosts, first, first, options={"resume": resume}))
        assert cluster.files() == before, resume
        for key in "values", "updates", "warned":
            np.testing.assert_equal([one[key] for one in reports], [one[key] for one in expected])


@pytest.mark.parametrize(
    "hosts, resume",
    [("ab", None), *(pytest.param(*row, marks=pytest.mark.long) for row in (("ab", "must"), ("ba", "auto")))],
)
def test_without_a_state_the_nodes_roll_back_to_their_common_step(tmp_path, hosts, resume):
    written = {16: [0], 24: [1], 32: [0], 40: [1]}
    resumed = Launch(hosts, 8, 16, loads_ema=False, options={"resume": resume})
    play(tmp_path, "local", [replace(STAGGERED, written=written), resumed])


@pytest.mark.long
def test_without_a_state_or_a_common_step_a_new_ema_starts(tmp_path):
    cluster = Cluster(tmp_path, "local")
    cluster.launch(replace(STAGGERED, scores={}))
    reports = cluster.launch(Launch("ab", 40, 48, loads_ema=False))
    assert [(len(one["warned"]), one["updates"]) for one in reports] == [(1, 8), (0, 8)]
    assert cluster.read("export", "-o", tmp_path / "out.safetensors")[0]["step"] == 8


def test_shards_of_two_experiments_are_not_joined(tmp_path):
    cluster = Cluster(tmp_path, "local")
    cluster.launch(Launch("ab", 0, 8))
    cluster.launch(Launch("ac", 0, 8, experiment=1))
    reports = cluster.launch(Launch("ab", 0, 4, options={"resume": "auto"}))
    assert [(len(one["warned"]), one["updates"]) for one in reports] == [(1, 4), (0, 4)]


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["a", "ab"])
@pytest.mark.parametrize("last, step", [(30, 28), (29, 28)])
def test_the_last_copy_of_a_finished_run_is_a_snapshot(tmp_path, hosts, last, step):
    cluster = Cluster(tmp_path, "local")
    cluster.launch(Launch(hosts, 0, last, options={"every": 7, "posthoc": 10}))
    assert max(int(path.stem) for path in cluster.files() if "snapshots" in path.parts) == step
    assert cluster.read("posthoc", "--std", "0.1", "-o", tmp_path / "out.safetensors")[0]["step"] == step


@pytest.mark.long
@pytest.mark.parametrize("last_loss", [0.7, 0.01])
def test_a_host_that_may_have_missed_a_launch_refuses_an_earlier_best(tmp_path, last_loss):
    """Host b resumes from step 12, which abandons a's step 16. No checkpoint names the run."""
    cluster = Cluster(tmp_path, "local")
    one_node = {"parallelism": "ddp", "options": {"every": 1}}
    cluster.launch(Launch("a", 0, 16, saves=(12,), scores={8: 0.5, 16: 0.1}, is_killed=True, **one_node))
    cluster.launch(Launch("b", 12, 24, data=dict.fromkeys(range(13, 25), 1), saves=(24,), **one_node))
    cluster.launch(Launch("a", 24, 28, scores={28: last_loss}, **one_node))

    def export(state, model, *options):
        words = [BUILD / "emactl", "export", model, "--json", "-o", tmp_path / "best", *options]
        environment = cluster.environment | {"EMAD_STATE_DIR": str(state)}
        return subprocess.run(words, env=environment, capture_output=True, text=True, check=False)

    alone = cluster.state_of("a", 0)
    try:
        for options in ([], ["--from", alone]):
            done = export(alone, NAME, "--best", "loss", *options)
            if last_loss < 0.1:
                assert json.loads(done.stdout)["step"] == 28
            else:
                assert done.returncode == 66 and f"'{NAME}@16'" in done.stderr, done.stderr
                assert json.loads(export(alone, f"{NAME}@16", *options).stdout)["step"] == 16
        if last_loss > 0.1:
            with emad.Client(f"dir://{alone}") as client, pytest.raises(emad.NoVersionError, match="other hosts"):
                client.view(NAME, best="loss")
        done = export(alone, NAME, "--best", "loss", "--from", cluster.state)
        assert json.loads(done.stdout)["step"] == (28 if last_loss < 0.1 else 8)
    finally:
        cluster.log_out(alone)


@pytest.mark.long
def test_hosts_that_were_not_in_the_missed_launch_do_not_vouch_for_an_earlier_best(tmp_path):
    """Only c knows that step 16 was abandoned: b has left before, and x has joined afterwards."""
    cluster, ddp = Cluster(tmp_path, "local"), {"parallelism": "ddp", "options": {"every": 1}}
    cluster.launch(Launch("ab", 0, 24, saves=(12,), scores={8: 0.5, 16: 0.1}, written={24: [1]}, is_killed=True, **ddp))
    cluster.launch(Launch("c", 12, 24, data=dict.fromkeys(range(13, 25), 1), saves=(24,), **ddp))
    cluster.launch(Launch("ax", 24, 28, data=dict.fromkeys(range(25, 29), 1), scores={28: 0.7}, **ddp))
    for hosts in ("ab", "ax", "abx", "abcx"):
        for host in hosts:
            shutil.copytree(cluster.state_of(host, 0), tmp_path / f"from-{hosts}" / host)
        words = [
            "export",
            NAME,
            "--best",
            "loss",
            "--json",
            "-o",
            tmp_path / "best",
            "--from",
            tmp_path / f"from-{hosts}",
        ]
        done = subprocess.run([BUILD / "emactl", *words], capture_output=True, text=True, check=False)
        assert json.loads(done.stdout)["step"] == 8 if "c" in hosts else "other hosts" in done.stderr, done


@pytest.mark.long
@pytest.mark.parametrize(
    ("parallelism", "hosts", "second", "third"),
    [
        ("ddp", "a b c a", 12, 20),
        ("ddp", "a b c a", 12, 16),  # c's first step has the number of the abandoned best
        ("ddp", "a b c a", 12, 12),  # b is a dead end, and c has all that matters
        ("ddp", "a c b a", 16, 12),  # b goes back further than c, and gets to the same step
        ("fsdp", "ax by cz ax", 12, 16),
        ("fsdp", "ax b cyz ax", 12, 20),
    ],
)
def test_a_launch_whose_directories_are_left_out_lets_no_abandoned_step_be_the_best(
    tmp_path, parallelism, hosts, second, third
):
    """The launch on b abandons step 16."""
    cluster, hosts = Cluster(tmp_path, "local"), hosts.split()
    launches = [
        Launch(hosts[0], 0, 16, saves=(12, 16), scores={8: 0.5, 16: 0.1}, is_killed=True),
        Launch(hosts[1], second, 24, saves=(16, 20, 24)[second // 16 :]),
        Launch(hosts[2], third, 24, saves=(24,)),
        Launch(hosts[3], 24, 28, scores={28: 0.7}),
    ]
    for number, launch in enumerate(launches):
        data = dict.fromkeys(range(launch.first + 1, launch.last + 1), number)
        cluster.launch(replace(launch, parallelism=parallelism, data=data, options={"every": 1}))

    def best(directory):
        words = ["export", NAME, "--best", "loss", "--json", "-o", tmp_path / "best", "--from", directory]
        done = subprocess.run([BUILD / "emactl", *words], capture_output=True, text=True, check=False)
        return "refused" if "other hosts" in done.stderr else json.loads(done.stdout)["step"]

    left_out = next(one for one in hosts if "b" in one)
    for index, host in (pair for one in hosts[:3] if one != left_out for pair in enumerate(one)):
        shutil.copytree(cluster.state_of(host, index), tmp_path / "some" / host)
    assert (best(cluster.state), best(tmp_path / "some")) == (8, 8 if second == third else "refused")


@pytest.mark.long
@pytest.mark.parametrize(("hosts", "parallelism"), [("a", "ddp"), ("ab", "ddp"), ("ab", "fsdp")])
def test_a_job_that_is_killed_with_its_daemons_and_stays_on_its_hosts_keeps_its_best(tmp_path, hosts, parallelism):
    cluster, scores = Cluster(tmp_path, "local"), {8: 0.1, 16: 0.5}
    cluster.launch(Launch(hosts, 0, 24, parallelism, saves=(20,), scores=scores, is_killed=True))
    cluster.launch(Launch(hosts, 20, 28, parallelism, scores={28: 0.7}))
    for host in hosts:
        with emad.Client(f"dir://{cluster.state_of(host, 0)}") as client:
            manifests = sorted(cluster.state_of(host, 0).glob("**/checkpoints/run%net/*/manifest.json"))
            assert not json.loads(manifests[-1].read_text()).get("unproven_step")
            assert parallelism == "fsdp" or client.view(NAME, best="loss").step == 8


@pytest.mark.long
@pytest.mark.parametrize("parallelism", ["fsdp", "ddp"])
@pytest.mark.parametrize(("before", "after"), [("a", "b"), ("ab", "cd"), ("ab", "c"), ("a", "bc")])
def test_on_a_shared_home_other_hosts_recognize_a_state_that_names_no_run(tmp_path, before, after, parallelism):
    cluster, one_profile = Cluster(tmp_path, "home"), {"parallelism": parallelism, "options": {"every": 1}}
    cluster.launch(Launch(before, 0, 24, saves=(20,), scores={8: 0.5, 16: 0.1}, is_killed=True, **one_profile))
    cluster.launch(Launch(after, 20, 28, scores={28: 0.7}, **one_profile))
    assert cluster.read("export", "--best", "loss", "-o", tmp_path / "best")[0]["step"] == 16


@pytest.mark.long
@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize(("before", "after"), [("a", "ab"), ("ab", "a"), ("ab", "abc"), ("ab", "ba"), ("cba", "a")])
def test_in_another_sharding_the_step_alone_proves_nothing(tmp_path, before, after, has_left):
    """The hosts x and y compute the steps after 12 again, and replace the checkpoint of step 20."""
    cluster, one_profile = Cluster(tmp_path, "local"), {"options": {"every": 1}}
    cluster.launch(Launch(before, 0, 24, saves=(12, 20), scores={8: 0.5, 16: 0.1}, is_killed=True, **one_profile))
    if has_left:
        cluster.launch(Launch("xy", 12, 20, data=dict.fromkeys(range(13, 21), 1), saves=(20,), **one_profile))
    for _ in range(2):
        cluster.launch(Launch(after, 20, 28, scores={28: 0.7}, **one_profile))
    manifests = sorted(cluster.state_of("a", 0).glob("**/checkpoints/run%net/*/manifest.json"))
    assert json.loads(manifests[-1].read_text()).get("unproven_step", 0) == (19 if has_left else 0)
    assert cluster.read("export", "--best", "loss", "-o", tmp_path / "best")[0]["step"] == (8 if has_left else 16)


@pytest.mark.long
@pytest.mark.parametrize("parallelism", ["fsdp", "ddp"])
def test_a_run_on_a_shared_home_can_be_pruned_and_is_copied_unless_it_is_sharded(tmp_path, parallelism):
    cluster = Cluster(tmp_path, "home")
    cluster.launch(Launch("ab", 0, 16, parallelism, scores={4: 3, 8: 2, 12: 1}, written={16: (0, 1)}))
    before = cluster.files()
    copied = cluster.emactl("copy", NAME, "--to", tmp_path / "backup")
    pruned = cluster.emactl("prune", NAME)
    cluster.log_out()
    if parallelism == "fsdp":
        assert copied.returncode == 65 and "sharded" in copied.stderr and not (tmp_path / "backup").exists()
    else:
        assert copied.returncode == 0 and cluster.emactl("verify", tmp_path / "backup").returncode == 0, copied.stderr
    assert pruned.returncode == 0, pruned.stderr
    gone = set(before) - set(cluster.files())
    assert {path.parts[0] for path in gone} == {"checkpoints", *["node-1"] * (parallelism == "fsdp")}, gone
    for options, step in ([], 16), (["--best", "loss"], 12):
        assert cluster.read("export", "-o", tmp_path / "out.safetensors", *options)[0]["step"] == step
