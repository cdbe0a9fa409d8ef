"""Client.trainer takes any array that offers __array__ or __dlpack__."""

import numpy
import pytest


class WithArray:
    def __init__(self, values):
        self._values = values

    def __array__(self, dtype=None, copy=None):
        return self._values


class WithDLPack:
    def __init__(self, values):
        self._values = values

    def __dlpack__(self, **options):
        return self._values.__dlpack__(**options)

    def __dlpack_device__(self):
        return self._values.__dlpack_device__()


class RefusingArray(WithDLPack):
    """As CuPy's arrays do."""

    def __array__(self, dtype=None, copy=None):
        raise TypeError("no implicit conversion")


@pytest.mark.parametrize("kind", [WithArray, WithDLPack, RefusingArray])
@pytest.mark.parametrize("dense", [True, False])
def test_an_array_of_another_framework_is_averaged(client, name, kind, dense):
    start = numpy.arange(12, dtype=numpy.float32).reshape(3, 4)
    start = start if dense else start.T
    with client.trainer(name, {"w": kind(start)}, profiles={"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1, {"w": kind(start + 2)})
        trainer.push_begin(2, {"w": kind(start + 5)})
        trainer.flush()
    with client.view(name) as view:
        assert (view["w"] == start + 3).all()


def test_an_array_that_cannot_be_read_is_named(client, name):
    class Unreadable:
        __array__ = RefusingArray.__array__

    with pytest.raises(TypeError, match="'w'.*Unreadable"):
        client.trainer(name, {"w": Unreadable()})
