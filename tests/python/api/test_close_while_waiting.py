"""Client.close() ends another thread's wait. `make check-asan` shows that no freed memory is read."""

import concurrent.futures
import threading
import weakref

import emad
import numpy
import pytest
from conftest import WAIT_SECONDS
from emad import _connection, _watch

WAITS = {
    "watch": lambda client, name: next(client.watch(name, every=100)),
    "watch to score": lambda client, name: next(client.watch(name, every=100, score=True)),
    "view": lambda client, name: client.view(name, min_step=100),
    "image": lambda client, name: client.read_image(name, count=0, min_step=100),
}


@pytest.mark.parametrize("wait", WAITS)
def test_the_waiting_thread_gets_closed_error(daemon, client, name, monkeypatch, wait):
    reader, is_waiting, in_slices = emad.Client(daemon.url), threading.Event(), _connection.in_slices
    pointer, state = weakref.ref(_connection.link_of(reader).pointer()), {"w": numpy.zeros(2, numpy.float32)}
    with client.trainer(name, state) as trainer, concurrent.futures.ThreadPoolExecutor() as pool:
        trainer.push(1, state, wait=True)
        monkeypatch.setattr(_connection, "in_slices", lambda *arguments: (is_waiting.set(), in_slices(*arguments)))
        monkeypatch.setattr(_watch, "_next", lambda *given, own=_watch._next: is_waiting.set() or own(*given))
        waiting = pool.submit(WAITS[wait], reader, name)
        assert is_waiting.wait(WAIT_SECONDS)
        reader.close()
        assert isinstance(waiting.exception(WAIT_SECONDS), emad.ClosedError)
    assert pointer() is None, "the connection is closed, although the exception still has its traceback"
