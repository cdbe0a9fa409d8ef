"""A training on several nodes starts anew with other ranks or nodes: its average goes on exactly, or an error says why not."""

import contextlib
import itertools
from unittest import mock

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, sampled
from emad._group.whole import Average, Node, newest_whole, sources_of
from emad._ranks.node_boxes import UNFINISHED
from nodes import HERE, running_nodes
from ranks import need_gloo
from told_rank import ROWS, ContinuedTraining
from told_ranks import do_all, told_ranks

pytestmark = [pytest.mark.kill, need_gloo]

DECAYS = {"ema": 0.5, "slow": 0.75, "slower": 0.875}  # more averages than a daemon has stages
EXCHANGES = [
    *(("all_gather", number) for number in range(19)),
    *(("exchange", number) for number in range(len(DECAYS))),
]
GIFTS = [("_push", number) for number in range(2 * len(DECAYS))]  # when the ranks give the averages to their daemons
DEATHS = [  # where the last rank dies when a training starts in another layout; the next start's layout: the old one, the new one, a third
    *zip(EXCHANGES, itertools.cycle(range(3))),
    *itertools.product(GIFTS, range(3)),
]


class Job:
    """A training that is started again and again, and knows what its averages must be."""

    def __init__(self, begin, name):
        self.begin, self.name = begin, name
        self.averages, self.step = [np.zeros((ROWS, ContinuedTraining.columns), "f4") for _ in DECAYS], 0

    @contextlib.contextmanager
    def ranks(self, places, **options):
        profiles = {name: f"constant:decay={decay}" for name, decay in list(DECAYS.items())[1:]}
        ranks = self.begin(places, self.name, ContinuedTraining, **{"resume": "adapt", "profiles": profiles, **options})
        try:
            yield ranks
        finally:
            for rank in ranks:
                rank.process.kill()
                rank.process.join()

    def train(self, places, **options):
        """Starts the ranks, checks that the averages are as they were, and trains for a step. Returns why a rank refuses to go on."""
        with self.ranks(places, **options) as ranks:
            said = [text for text, _ in do_all(ranks, "failure")]
            if not any(said):
                self.advance(ranks)
        return said

    def advance(self, ranks):
        found = do_all(ranks, "averages", list(DECAYS))[0][0]
        assert found == (self.step, [average.tobytes() for average in self.averages])
        self.step += 1
        do_all(ranks, "update", self.step)
        whole = np.frombuffer(do_all(ranks, "whole")[0][0], "f4").reshape(ROWS, ContinuedTraining.columns)
        for average, decay in zip(self.averages, DECAYS.values()):
            average += (whole - average) * np.float32(1 - decay)
        assert do_all(ranks, "flush") == [("", [])] * len(ranks)

    def die(self, places, moment):
        """The last rank dies, and the others end with it."""
        with self.ranks(places, is_awaited=False, dies_at=moment) as ranks:
            for rank in ranks:
                rank.process.join(WAIT_SECONDS)
            assert [rank.process.exitcode for rank in ranks] == [2] * (len(ranks) - 1) + [1]

    def end_apart(self, places):
        """The second node's daemon dies, and then the first node averages a step alone."""
        with self.ranks(places) as ranks:
            self.advance(ranks)
            places[1].kill()
            ranks[0].do("update", 100)
            assert ranks[0].do("flush") == ("", [])
        places[1].start()
        with emad.Client([node.url for node in places], WAIT_SECONDS) as client:
            assert [node.show(self.name)["step"] for node in client.nodes] == [self.step + 1, self.step]

    def stop_apart(self, places):
        """The second rank dies, and the first node averages a step alone. Then both daemons end, and go on from disk."""
        with self.ranks(places) as ranks:
            self.advance(ranks)
            ranks[1].process.kill()
            ranks[0].do("update", 100)
            assert ranks[0].do("flush") == ("", [])
        assert [node.stop() for node in places] == [0, 0]
        for node in places:
            node.start()
        with emad.Client([node.url for node in places], WAIT_SECONDS) as client:
            assert [node.show(self.name)["step"] for node in client.nodes] == [self.step + 1, self.step]


@pytest.mark.long
def test_nodes_that_were_stopped_a_step_apart_go_on_from_disk(tmp_path, name):
    with running_nodes(tmp_path) as (a, b), told_ranks() as begin:
        job = Job(begin, name)
        assert not any(job.train([a, b]))
        for places, then in (([a, b], [a, b]), ([b, a], [a, b, b])):
            job.stop_apart(places)
            assert not any(job.train(then))


@pytest.mark.long
def test_nodes_that_ended_a_step_apart_go_on_in_another_layout(tmp_path, name):
    with running_nodes(tmp_path, keeps_memory=True) as (a, b), told_ranks() as begin:
        job = Job(begin, name)
        assert not any(job.train([a, b]))
        for places in ([a, b], [b, a]):  # first after a start in the same layout, then after one in another layout
            job.end_apart(places)
            assert not any(job.train([b, a, a] if places[0] is a else [a, b]))


@pytest.mark.long
def test_the_average_goes_on_over_other_ranks_and_nodes(tmp_path, name):
    with running_nodes(tmp_path, (HERE,) * 3) as nodes, told_ranks() as begin:
        job, (a, b, c) = Job(begin, name), nodes
        layouts, now = ([a, b, b, c], [b, c, a], [c, a, b]), 0
        assert not any(job.train(layouts[now]))
        for moment, change in sampled(DEATHS, 1):
            job.die(layouts[(now + 1) % 3], moment)
            now = (now + change) % 3
            assert not any(job.train(layouts[now])), moment
        assert not any(job.train([c, b, a, a]))

        for said in job.train([a, b], resume="must"):
            assert "no daemon of this job has the EMA's shard weight[" in said
            assert "node 0 of the 3 that ran the earlier job" in said
        assert not any(job.train([a, b], former_urls=[c.far_url]))
        b.kill()
        b.start("")
        for said in job.train([a, b, c], resume="must"):
            assert "node 1 of the 2 that ran the earlier job" in said and "has no shard" in said
            assert "ema.load_state_dict(state)" in said
        # Without resume="must" the training begins a new average.
        job.averages, job.step = [np.zeros_like(average) for average in job.averages], 0
        assert not any(job.train([a, b, c]))


def test_the_newest_whole_average_is_found():
    """Of each node: its step, and the tensors of its average. Expected are the nodes that have the whole, or None."""

    def node(step, tensors, held=None, mark=None, **metadata):
        shapes = {name: (2, 3) for name in tensors}
        average = Average(mark or {"id": "x", "node": 0, "nodes": 1}, {}, metadata, step, step, [], {}, shapes)
        return Node(average if step else None, {name: (2, 3) for name in held or tensors})

    top, bottom = "w[0:2,0:3 of 4,3]", "w[2:4,0:3 of 4,3]"
    for nodes, expected in (
        ([node(7, [top]), node(7, [bottom])], {0, 1}),
        ([node(8, [top]), node(7, [bottom])], {0, 1}),
        ([node(8, ["a"]), node(7, ["b"])], {0, 1}),  # stages of a pipeline
        ([node(8, [top]), node(8, [bottom]), node(3, [top])], {0, 1}),  # the last node is not used any more
        ([node(8, [top]), node(8, [bottom], **{UNFINISHED: True})], None),
        ([node(8, [top]), node(0, [bottom])], None),
    ):
        whole = newest_whole(dict(enumerate(nodes)))
        assert (whole and set(whole)) == expected
    lost = {0: node(8, ["a"], mark={"id": "x", "node": 0, "nodes": 2}), 1: node(0, ["b"])}
    with pytest.raises(emad.ManifestError, match="has the EMA's shard b, which was stored on node 1 of the 2"):
        sources_of(mock.Mock(node_of="node {}".format), lost, "net")


@pytest.mark.long
@pytest.mark.parametrize("resume", ["auto", "must"])
def test_a_resume_by_name_takes_another_layout(tmp_path, name, resume):
    with running_nodes(tmp_path) as (a, b), told_ranks() as begin:
        job = Job(begin, name)
        assert not any(job.train([a, a, b, b]))
        assert not any(job.train([a, b, b], resume=resume))
