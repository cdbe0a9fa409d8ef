"""Makes every="auto" choose more than 1 on the CPU, as it does on a GPU whose copies are slow."""

import os

from emad._ema import pusher
from emad._push import pace

FORCED = int(os.environ.get("EMAD_TEST_EVERY", "0"))
"""The choice of "auto" in `make check-every`, and otherwise 0."""


def force(patch, needed):
    """patch: as monkeypatch.setattr. needed: how many steps a copy takes. The limits of "auto" stay in force."""
    patch(pusher.Pusher, "_is_timed", True)
    patch(pace.Trial, "finding", lambda _: pace.Slowness(0.01, pace.Cost(copy=0.01), 0.5, needed))


def force_for_any_decay(needed):
    """The same for good, and also for the short decays of tests and examples."""
    force(setattr, needed)
    pusher.auto_decay = lambda _profiles: 1.0
