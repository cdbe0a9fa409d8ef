"""A training over several nodes: each daemon averages its own part, and all ranks hear what the others have."""

from __future__ import annotations

import math
import warnings

import emad
import pytest
from conftest import SUPPORT, WAIT_SECONDS
from nodes import HERE, running_nodes
from ranks import need_gloo, run_ranks
from told_ranks import do_all, told_ranks, wait_for

pytestmark = need_gloo


@pytest.fixture
def begin():
    with told_ranks() as begun:
        yield begun


def average_at(step):
    """Of the values 1, 2, ..., from 0 on."""
    average = 0.0
    for value in range(1, step + 1):
        average += (value - average) * 0.5
    return average


def values_of(nodes, name):
    """The step, and one value of each part."""
    with emad.Client([node.url for node in nodes], WAIT_SECONDS) as client, client.view(name) as view:
        return view.step, view["part0"][0], view["part1"][0]


def values_step(nodes, name):
    with emad.Client([node.url for node in nodes], WAIT_SECONDS) as client, client.view(name) as view:
        return view.step


def kill_all(ranks):
    for rank in ranks:
        rank.process.kill()
        rank.process.join()


@pytest.mark.long
@pytest.mark.quick("None")
@pytest.mark.parametrize("schedule", ["constant:decay=0.5", None])
def test_nodes_that_ended_a_step_apart_go_on_together(begin, tmp_path, name, schedule):
    with running_nodes(tmp_path, keeps_memory=True, more_settings="[limits]\nslots=2\n") as nodes:
        ranks = begin(nodes, name, schedule=schedule)
        for step in (1, 2):
            do_all(ranks, "update", step)
            do_all(ranks, "flush")
        before = values_of(nodes, name)
        ranks[0].do("update", 7)
        ranks[0].do("flush")
        kill_all(ranks)
        with emad.Client([node.url for node in nodes], WAIT_SECONDS) as client:
            assert [node.list()["models"][0]["step"] for node in client.nodes] == [3, 2]
        assert values_of(nodes, name) == before
        ranks = begin(nodes, name, schedule=schedule, resume="auto")
        assert values_of(nodes, name) == before
        do_all(ranks, "update", 3)
        assert do_all(ranks, "close") == [("", [])] * 2
        step, *values = values_of(nodes, name)
        assert (step, len(set(values))) == (3, 1)

        ranks = begin(
            nodes, name, schedule=schedule
        )  # with the first weights of all, and then with some that only one node took
        do_all(ranks, "update", 7)
        assert do_all(ranks, "close") == [("", [])] * 2
        step, *values = values_of(nodes, name)
        assert (step, len(set(values))) == (1, 1)


@pytest.mark.long
def test_nodes_that_lost_their_power_go_on_from_a_checkpoint_that_all_have(begin, tmp_path, name):
    with running_nodes(tmp_path, more_settings="[checkpoint]\ncheckpoint-updates=2\ncheckpoint-interval=0\n") as nodes:
        with emad.Client([node.url for node in nodes], WAIT_SECONDS) as client:

            def wait_for_checkpoint(node, step):
                wait_for(lambda: client.nodes[node].show(name)["checkpoint"]["step"] == step)

            ranks = begin(nodes, name)
            for step in (1, 2, 3):
                do_all(ranks, "update", step)
                do_all(ranks, "flush")
                if step == 2:
                    wait_for_checkpoint(0, 2)
                    wait_for_checkpoint(1, 2)
            ranks[0].do("update", 4)
            wait_for_checkpoint(0, 4)
            for end in (*nodes, *(rank.process for rank in ranks)):
                end.kill()
        for node in nodes:
            node.start()
        ranks = begin(nodes, name, resume="auto")
        do_all(ranks, "update", 3)
        assert do_all(ranks, "close") == [("", [])] * 2
        assert values_of(nodes, name) == (3, average_at(3), average_at(3))


@pytest.mark.long
def test_nodes_without_a_step_in_common_begin_a_new_average(begin, tmp_path, name):
    with running_nodes(tmp_path, keeps_memory=True, more_settings="[limits]\nslots=2\n") as nodes:
        ranks = begin(nodes, name)
        do_all(ranks, "update", 1)
        do_all(ranks, "flush")
        for value in range(2, 8):
            ranks[0].do("update", value)
            ranks[0].do("flush")
        kill_all(ranks)
        ranks = begin(nodes, name, resume="auto")
        do_all(ranks, "update", 1)
        assert do_all(ranks, "read") == [(average_at(1), []), (average_at(1), [])]
        assert values_step(nodes, name) == 1


def test_a_node_with_a_nan_holds_up_no_other_and_all_ranks_hear_of_it(begin, tmp_path, name):
    with running_nodes(tmp_path) as nodes:
        ranks = begin(nodes, name)
        do_all(ranks, "update", 1)
        for rank, value in zip(ranks, (2, math.nan)):
            rank.do("update", value)
        (first, told), (second, also_told) = do_all(ranks, "read")
        assert (first, second) == (average_at(2), average_at(1))
        for text in (told, also_told):
            assert any("at node 1 (" in line and "part1" in line for line in text), text
        with pytest.warns(
            RuntimeWarning, match=f"at {nodes[1].url}: step 2: NaN or infinity in 1 tensor, first in 'part1'"
        ):  # readers hear of it, too
            assert values_of(nodes, name) == (2, average_at(2), average_at(1))
        do_all(ranks, "update", 3)
        assert do_all(ranks, "read") == [(average_at(3), []), ((average_at(1) + 3) / 2, [])]
        with pytest.warns(RuntimeWarning, match=f"{nodes[1].url} has skipped tensors .* at step 2"):  # it stays true
            assert values_of(nodes, name)[0] == 3


def test_a_node_that_lost_its_part_begins_it_anew_and_all_ranks_hear_of_it(begin, tmp_path, name):
    with running_nodes(tmp_path) as nodes:
        ranks = begin(nodes, name)
        for step in (1, 2, 3):
            do_all(ranks, "update", step)
            do_all(ranks, "flush")
        nodes[1].kill()
        (text, _), (other, _) = do_all(ranks, "read_at_once")
        assert "node 1 (" in text, text
        assert other
        nodes[1].start()
        do_all(ranks, "update", 4)
        (first, told), (second, also_told) = do_all(ranks, "read")
        assert (first, second) == (
            average_at(4),
            3.5,
        )  # of the newest weights that its trainer had pushed, and of these
        for text in (told, also_told):
            assert any("at node 1 (" in line and "covers fewer updates" in line for line in text), text
        with pytest.warns(RuntimeWarning, match=f"at {nodes[1].url} covers fewer updates"):
            assert values_of(nodes, name) == (4, average_at(4), 3.5)
        assert [step for step, _ in do_all(ranks, "save", str(tmp_path / "whole.safetensors"))] == [4, 4]
        for step in range(5, 13):  # then less than 1 % is left of the difference
            do_all(ranks, "update", step)
        assert [told for _, told in do_all(ranks, "read")] == [[], []]


@pytest.mark.long
def test_who_is_not_there_when_others_read_is_named(begin, tmp_path, name, monkeypatch):
    with running_nodes(tmp_path) as nodes:
        ranks = begin(nodes, name)
        do_all(ranks, "update", 1)
        ranks[0].begin("read")
        assert not ranks[0].pipe.poll(8)
        ranks[1].begin("read")
        (_, told), (_, others) = ranks[0].end(), ranks[1].end()
        assert others == []
        assert any("waits for rank 1 at node 1 (" in text for text in told), told


@pytest.mark.long
@pytest.mark.parametrize("hosts", [(HERE,), (HERE, HERE)])
def test_all_ranks_hear_once_that_another_training_asks_for_their_name(begin, tmp_path, name, hosts):
    with running_nodes(tmp_path, hosts) as nodes:
        places = [nodes[0], nodes[-1]]
        ranks = begin(places, name)
        others = begin(places, name, is_awaited=False)
        told = [[], []]

        def update():
            for texts, (_, more) in zip(told, do_all(ranks, "update", 1)):
                texts += more
            return all(told)

        wait_for(update)
        for _ in range(3):
            update()
        for texts, other in zip(told, others):
            assert len(texts) == 1, told
            assert f"'{name}': another job (process {other.process.pid} on " in texts[0]
            assert "30 s" in texts[0] and "name=" in texts[0]


def run_script(nodes, name, *options, world=2):
    """What each rank of nodes_script.py says, in lines."""
    script = SUPPORT / "nodes_script.py"
    said = run_ranks(None, [script, name, *options], world=world, nodes=nodes)
    return [[line for line in text.splitlines() if not line.startswith("[Gloo]")] for text in said]  # as in PyTorch 2.8


@pytest.mark.long
def test_the_first_weights_decide_for_all_nodes(tmp_path, name):
    """A second training under the same name."""
    with running_nodes(tmp_path) as nodes:
        for seed in "0", "1":
            for rank, lines in enumerate(run_script(nodes, name, "--seed", seed)):
                assert lines[-1] == "6", lines
                assert any("--run" in line for line in lines) == (seed == "1" and rank == 0), lines
            with warnings.catch_warnings():
                warnings.simplefilter("error")  # both parts are of the same steps
                assert (
                    values_step(nodes, name) == 6
                )  # the last one, too, though nobody has read it before the ranks ended


@pytest.mark.long
@pytest.mark.parametrize("step", [1, 5])
def test_nodes_whose_training_went_back_have_the_average_of_an_uninterrupted_one(tmp_path, name, step):
    """The daemons still have the average of step 5. That of step 1 has gone, so that a new EMA starts."""
    with running_nodes(tmp_path) as nodes:
        expected = run_script(nodes, f"{name}/whole", "--updates", "9", "--reads")
        run_script(nodes, name, "--reads")
        said = run_script(nodes, name, "--steps-before", str(step), "--updates", str(9 - step), "--reads")
    if step == 1:
        assert "ResumeWarning" in said[0][0] and "Starting a new EMA" in said[0][0], said[0]
        assert [lines[-1] for lines in said] == ["8"] * len(said)
    else:
        assert f"at step {step}" in said[0][0] and "ResumeWarning" not in said[0][0], said[0]
        assert [lines[-2:] for lines in said] == expected


@pytest.mark.long
def test_an_archived_run_is_restored_on_all_nodes_by_its_weights(tmp_path, name):
    with running_nodes(tmp_path) as nodes:
        run_script(nodes, name)
        run_script(nodes, name, "--seed", "1", "--updates", "2")
        for lines in run_script(nodes, name, "--steps-before", "6", "--updates", "1"):
            assert lines[-1] == "7", lines
        run_script(nodes, f"{name}/whole", "--updates", "7")
        with (
            emad.Client([node.url for node in nodes], WAIT_SECONDS) as client,
            client.view(name) as view,
            client.view(f"{name}/whole") as whole,
        ):
            assert view.step == 7 and (view["weight"] == whole["weight"]).all()


def test_a_node_that_goes_back_knows_the_weights_with_which_training_goes_on(tmp_path, name):
    with running_nodes(tmp_path) as nodes:
        run_script(nodes, name)
        with emad.Client(nodes[1].url) as client:
            assert client.rollback(name, 5).step == 5
        said = run_script(nodes, name, "--steps-before", "5", "--updates", "1", "--reads")
    assert [lines[-1] for lines in said] == ["6", "6"], said
    assert "at step 5" in said[0][0] and "Warning" not in said[0][0], said


def test_a_training_that_loads_its_own_checkpoint_keeps_the_scores_of_all_nodes(tmp_path, name):
    with running_nodes(tmp_path) as nodes, emad.Client([node.url for node in nodes], WAIT_SECONDS) as client:
        for count in 3, 5:
            for lines in run_script(nodes, name, "--updates", "3", "--checkpoint", str(tmp_path / "last"), "--reads"):
                assert lines[-1] == str(count), lines
            for node in client.nodes:
                assert [row["step"] for row in node.scores(name)["accuracy"]["scores"]] == list(range(1, count + 1))
        with client.view(name, best="accuracy") as view:
            assert view.step == 1


@pytest.mark.long
def test_replicas_on_hosts_with_a_daemon_each_evaluate_the_same_average(tmp_path, name):
    with running_nodes(tmp_path) as nodes:
        for _ in range(2):  # the second training begins anew
            said = run_script(nodes, name, "--copies", "--reads", world=4)
            assert len({lines[-2] for lines in said}) == 1, said
            assert {lines[-1] for lines in said} == {"6"}, said
