# ruff: noqa: F811
"""Both callbacks end with the same weights if their daemon is killed, stopped and paused."""

import pytest
from test_outages import LONG_PAUSE, check_rounds, home, pytestmark, user  # noqa: F401

pytest.importorskip("lightning")
pytest.importorskip("transformers")


@pytest.mark.long
@pytest.mark.parametrize("loop", ["lightning", "trainer"])
def test_a_disturbed_callback_has_the_ema_of_an_undisturbed_one(user, loop):
    check_rounds(user, loop, LONG_PAUSE)
