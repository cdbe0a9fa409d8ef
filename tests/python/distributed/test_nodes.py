"""A model that lies at the daemons of two nodes, read as one."""

import re
import threading

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, told
from emad._ranks.node_boxes import STEPS, NodeBox, box_of, gap_in, joined, steps_at
from nodes import running_nodes

SHAPE = (6, 4)
NAMES = "w[0:2,0:4 of 6,4]", "w[2:6,0:4 of 6,4]"  # what each node has of it
LATEST = {"ema": "constant:decay=0"}  # the average is the newest snapshot


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with running_nodes(tmp_path_factory.mktemp("nodes")) as processes:
        yield processes


@pytest.fixture
def together(nodes):
    with emad.Client([node.url for node in nodes], WAIT_SECONDS) as client:
        yield client


def part_of(node, value):
    """What a node's only rank pushes; the first one has a tensor that is not cut, too."""
    rows = (2, 4)[node]
    tensors = {NAMES[node]: np.full((rows, 4), value, "f4") + np.arange(rows, dtype="f4")[:, None] / 8}
    tensors[STEPS] = np.array(steps_at(value))
    return {**tensors, "bias": np.full(3, value, "f4")} if node == 0 else tensors


def trainers_of(together, name, ids=("a", "a"), profiles=LATEST):
    return [
        client.trainer(
            name, part_of(node, 0), profiles=profiles, resume="never",
            attributes={"lr": 0.5, "emad.nodes": {"id": ids[node], "node": node, "nodes": 2}},
        )
        for node, client in enumerate(together.nodes)
    ]  # fmt: skip


def push_all(trainers, step):
    for node, trainer in enumerate(trainers):
        trainer.push(step, part_of(node, step))
    for trainer in trainers:
        trainer.flush()


def whole_at(step):
    return np.concatenate([part_of(node, step)[NAMES[node]] for node in range(2)])


def test_boxes_say_where_they_belong():
    top, bottom, right = ((0, 0), (2, 4)), ((2, 0), (2, 4)), ((0, 2), (4, 2))
    for boxes, gap in (
        ((top, bottom), None),
        ((top, bottom, top, right), None),  # several nodes may hold the same
        ((top,), bottom),
        ((top, right), ((2, 0), (2, 2))),
        ((), ((0, 0), (4, 4))),
    ):
        assert gap_in((4, 4), boxes) == gap, boxes
    assert joined([bottom, top]) == [((0, 0), (4, 4))]
    assert joined([top, ((3, 0), (1, 4))]) == [top, ((3, 0), (1, 4))]
    for name in ("w[2:4,0:4 of 4,4]", "w", "w[0]", "w[2:4 of 8]"):
        assert box_of(name, (2, 4)).name == name
    assert box_of("a.w[2:4,0:4 of 4,4]", (2, 4)) == NodeBox("a.w", (4, 4), *bottom)


def test_parts_are_read_as_whole_tensors(together, nodes, name):
    push_all(trainers_of(together, name), 7)
    # Where memory is shared and over the network, and the order of the urls does not matter.
    for urls in ([node.url for node in nodes], [node.far_url for node in nodes[::-1]]):
        with emad.Client(urls, WAIT_SECONDS) as client:
            with client.view(name) as view:
                assert (set(view), len(view), view.step, view.attributes) == ({"w", "bias"}, 2, 7, {"lr": 0.5})
                assert np.array_equal(view["w"], whole_at(7))
                assert np.array_equal(view.state_dict()["w"].numpy(), whole_at(7))
                assert "2 nodes" in repr(view)
            with client.view(name, tensors="b*", dtype="bf16", step=7) as view:
                assert list(view) == ["bias"]
                assert str(view.tensor("bias").dtype) == "torch.bfloat16"


def test_a_module_takes_its_tensors_from_all_nodes(together, name):
    torch = pytest.importorskip("torch")
    push_all(trainers_of(together, name), 3)
    module = torch.nn.Module()
    module.w, module.bias = torch.nn.Parameter(torch.zeros(SHAPE)), torch.nn.Parameter(torch.zeros(3))
    with together.view(name, module=module) as view:
        view.load_into(module)
    assert np.array_equal(module.w.detach().numpy(), whole_at(3))
    assert module.bias.tolist() == [3, 3, 3]


def test_a_view_is_of_one_step_while_the_nodes_train(together, name):
    trainers = trainers_of(together, name)
    seen, ended = [], threading.Event()
    pace = threading.Barrier(len(trainers))

    def train(node):
        step = 0
        while not ended.is_set():
            step += 1
            trainers[node].push(step, part_of(node, step))
            try:
                pace.wait()
            except threading.BrokenBarrierError:
                return

    threads = [threading.Thread(target=train, args=(node,)) for node in range(2)]
    for thread in threads:
        thread.start()
    try:
        while len(set(seen)) < 8:
            with together.view(name) as view:
                found, step = view["w"], view.step
            assert np.array_equal(found, whole_at(step))
            seen.append(step)
    finally:
        ended.set()
        pace.abort()
        for thread in threads:
            thread.join()
    assert seen == sorted(seen)


def test_versions_are_followed_as_they_come(together, name):
    trainers = trainers_of(together, name)
    push_all(trainers, 2)
    seen = []
    for view in together.watch(name, every=2, until_step=6, timeout=WAIT_SECONDS):
        assert np.array_equal(view["w"], whole_at(view.step))
        seen.append(view.step)
        for step in range(view.step + 1, view.step + 3):
            push_all(trainers, step)
    assert seen == [2, 4, 6]


def test_what_is_missing_or_does_not_belong_together_is_named(together, nodes, name):
    first, second = (client.url for client in together.nodes)
    trainers = trainers_of(together, name)
    push_all(trainers, 1)

    node = together.nodes[1]
    with node.view(name) as view, pytest.raises(emad.ManifestError, match="node 1 of 2.*emad.Client"):
        view.state_dict()
    with pytest.raises(emad.ManifestError, match="node 1 of 2"):
        node.export(name, None, "/dev/null")
    with node.view(name, part=True) as view:
        assert NAMES[1] in view

    with emad.Client([first]) as alone, pytest.raises(emad.ManifestError) as missing:
        alone.view(name)
    assert "w[2:6,0:4 of 6,4]" in str(missing.value)
    assert "node 1 is not among them" in str(missing.value)
    with emad.Client([second]) as alone, pytest.raises(emad.ManifestError, match="node 0 is not among them"):
        alone.view(name)

    with pytest.raises(emad.SystemCallError, match="no tensor 'bais'; did you mean 'bias'"):
        together.view(name, tensors=["bais"])

    trainers[0].push(2, part_of(0, 2), wait=True)  # the other node never comes there
    with (
        pytest.warns(RuntimeWarning, match=f"{second} has averaged step 1, and others step 2"),
        together.view(name) as view,
    ):
        assert view.step == 1
    late = told(lambda seconds: together.view(name, min_step=2, timeout=seconds), re.escape(second))
    assert isinstance(late, emad.TimeoutError)

    push_all(trainers_of(together, name, ids=("a", "b")), 1)
    with pytest.raises(emad.ManifestError, match="their shards do not form one EMA"):
        together.view(name)

    together.nodes[1].remove(name)
    with pytest.raises(emad.NoModelError) as lost:
        together.view(name)
    assert second in str(lost.value)

    nodes[1].kill()
    try:
        for ask in (
            lambda seconds: together.view(name, timeout=seconds),
            lambda seconds: emad.Client([first, second], seconds),
        ):
            assert isinstance(told(ask, re.escape(second)), emad.AwayError)
    finally:
        nodes[1].start()


def test_what_a_single_daemon_has_is_called_a_part_everywhere(together, nodes, run, name):
    push_all(trainers_of(together, name), 1)
    url = nodes[1].url
    assert f"{name}:ema, version 2, step 1, the shard of node 1 of 2" in run("diff", name, name, url=url).stdout
    assert f"the nearest is '{NAMES[1]}'" in run("get", name, "w", url=url).stderr


def test_who_downloads_a_part_has_to_ask_for_it(served, web, name):
    mark = {"emad.nodes": {"id": "a", "node": 1, "nodes": 2}}
    with emad.Client(served.url) as client, client.trainer(name, {"w": np.ones(4, "f4")}, attributes=mark):
        path = f"/v1/models/{name}/ema.safetensors"
        for refused in path, f"{path}?part=0":
            answer = web.json(refused, 409)
            assert "node 1 of 2" in answer["message"]
            assert "?part=1" in answer["message"]
        assert web.request(f"{path}?part=1").status == 200
        client.remove(name)


@pytest.mark.filterwarnings("ignore:emad. the daemon had lost")
def test_a_daemon_that_lost_its_part_is_named_when_it_has_begun_anew(together, nodes, name):
    trainers = trainers_of(together, name, profiles={"ema": "constant:decay=0.5"})
    push_all(trainers, 1)
    together.view(name).close()
    nodes[1].kill()
    nodes[1].start()
    with pytest.raises(emad.NoModelError):  # which is told once
        trainers[1].flush()
    push_all(trainers, 2)
    with pytest.warns(RuntimeWarning, match=f"at {nodes[1].url} covers fewer updates"):
        together.view(name, min_step=2)


def test_the_other_calls_are_for_one_daemon(together, name):
    for call in (together.list, together.ping, lambda: together.remove(name)):
        with pytest.raises(emad.ArgumentError, match="nodes"):
            call()
    with pytest.raises(emad.ArgumentError, match="empty"):
        emad.Client([])


def test_a_score_counts_at_all_nodes_and_each_keeps_its_part_of_the_best(together, name):
    trainers = trainers_of(together, name)
    push_all(trainers, 1)
    with together.view(name) as view:
        view.score(accuracy=0.9)
    for step in range(2, 12):
        push_all(trainers, step)
    assert [client.scores(name)["accuracy"]["best"]["step"] for client in together.nodes] == [1, 1]
    with together.view(name, best="accuracy") as view:
        assert view.step == 1
        assert np.array_equal(view["w"], whole_at(1))
        view.score(loss=3)
    assert [client.scores(name)["loss"]["best"]["step"] for client in together.nodes] == [1, 1]
