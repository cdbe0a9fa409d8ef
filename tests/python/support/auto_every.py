"""Makes every="auto" choose more than 1 on the CPU, as it does on a GPU whose copies are slow."""

from emad._ema.pusher import Pusher
from emad._push import pace


def force(patch, needed):
    """patch: as monkeypatch.setattr. needed: how many steps a copy takes. The limits of "auto" stay in force."""
    patch(Pusher, "_is_timed", True)
    patch(pace.Trial, "finding", lambda _: pace.Slowness(0.01, pace.Cost(copy=0.01), 0.5, needed))
