"""Ranks of several nodes come together before they read their average, or hear who has not come."""

from __future__ import annotations

import datetime
import threading
import types

import emad
import pytest
import torch.distributed
from emad._base import abi as _abi
from emad._base import waiting as _waiting
from emad._group import copies
from emad._group.copies import _await_note
from emad._ranks import rendezvous
from emad._ranks.meeting import Meeting
from emad._ranks.patience import Patience
from ports import free_port

NAMES = ["rank 0 at node 0 (a)", "rank 1 at node 1 (b)"]
IDLE_CLIENT = types.SimpleNamespace(status=lambda: {"memory_bytes": 0})


@pytest.fixture
def store(monkeypatch):
    made = torch.distributed.HashStore()
    monkeypatch.setattr(rendezvous, "store", lambda is_marked=False: made)
    return made


def test_ranks_that_all_come_go_on(store):
    meetings = [Meeting("average", number, NAMES) for number in range(2)]
    other = threading.Thread(target=meetings[1].await_all, args=("the average", 7, 600))
    other.start()
    meetings[0].await_all("the average", 7, 600)
    other.join()


def test_a_rank_that_does_not_come_is_named_as_soon_as_collectives_would_give_up(store):
    store.set_timeout(datetime.timedelta(seconds=1))
    with pytest.raises(
        emad.TimeoutError, match=r"rank 1 at node 1 \(b\) did not make this call within 1 s.*--max-restarts"
    ):
        Meeting("average", 0, NAMES).await_all("the average", 7, 600)


def test_naming_the_missing_ranks_overwrites_no_arrival(store):
    assert [rendezvous.set_default(store, "key", value) for value in "ab"] == [b"a", b"a"]
    names = [*NAMES, "the third"]
    for number in range(2):
        with pytest.raises(RuntimeError) as raised, Meeting("average", number, names).collective():
            raise RuntimeError("Timed out")
        assert [name for name in names if name in str(raised.value)] == names[number + 1 :]


def test_a_late_rank_is_awaited_as_long_as_its_daemon_makes_progress(store, monkeypatch):
    """The late rank reports progress just before the other looks, so that nothing depends on the machine's speed."""
    monkeypatch.setattr(_waiting, "LOG_SECONDS", 0)
    renew, renewals = Patience.renew, []

    def renew_after_progress(patience):
        if len(renewals) < 3:
            _waiting.ProgressLog().note(_abi.CWork(text=b"reading from disk"))
        renewals.append(renew(patience))
        return renewals[-1]

    monkeypatch.setattr(Patience, "renew", renew_after_progress)
    with pytest.raises(emad.TimeoutError, match="did not make this call"):
        Meeting("average", 0, NAMES).await_all("the average", 7, 0.05)
    assert renewals == [True, True, True, False]

    renewals.clear()
    with pytest.raises(emad.TimeoutError, match="did not make this call"):
        Meeting("given", 0, NAMES).await_all("save()", 7, 0.05, is_renewed=False)
    assert renewals == [False]

    renewals.clear()
    with pytest.raises(emad.TimeoutError, match="has not created or loaded"):
        _await_note(IDLE_CLIENT, store, "note", 0.05)
    assert renewals == [True, True, True, False]


def test_a_replica_waits_for_rank_0_while_that_makes_an_earlier_ema(store, monkeypatch):
    for call, answer in (("is_initialized", True), ("get_world_size", 2), ("get_rank", 1)):
        monkeypatch.setattr(torch.distributed, call, lambda answer=answer: answer)
    monkeypatch.setattr(copies, "_NOTE_SECONDS_MIN", 0)
    monkeypatch.setattr(copies, "_counts", {})
    progress = [False, True, True]
    monkeypatch.setattr(Patience, "renew", lambda _: progress.pop())
    assert copies.replicas_of("net", {"w": (2,)}) is None and not progress


def test_a_collective_that_pytorch_gives_up_says_whom_it_lacked(store):
    lacked = pytest.raises(
        RuntimeError, match=r"given up waiting for rank 1 at node 1 \(b\).*PyTorch's error: Timed out"
    )
    with lacked, Meeting("average", 0, NAMES).collective():
        raise RuntimeError("Timed out")


@pytest.fixture
def store_that_has_gone():
    """The other ranks' end of it: the first rank had it."""
    port = free_port()
    first = torch.distributed.TCPStore("127.0.0.1", port, None, True, wait_for_workers=False)
    other = torch.distributed.TCPStore("127.0.0.1", port, None, False)
    del first
    return other


def test_a_first_rank_that_has_ended_is_no_rank_that_is_late(monkeypatch, store_that_has_gone):
    monkeypatch.setattr(rendezvous, "store", lambda is_marked=False: store_that_has_gone)
    with pytest.raises(emad.TimeoutError, match="the rank that coordinates the job cannot be reached"):
        Meeting("average", 1, NAMES).await_all("the average", 7, 600)


def test_replicas_hear_that_the_first_process_has_ended(store_that_has_gone):
    with pytest.raises(emad.Error, match="has ended before it created this EMA"):
        _await_note(IDLE_CLIENT, store_that_has_gone, "note", 600)
