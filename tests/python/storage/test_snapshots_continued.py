"""rewind="continue" repeats steps, and must not overwrite the snapshot= files that they have."""

import emad
import numpy as np
from life_cycle_checks import wait_until
from state_files import stored_weights


def test_both_passes_keep_their_files(own_daemon):
    profiles = {"raw": "constant:decay=0,snapshot=1"}
    snapshots = own_daemon.directory / "state" / "snapshots"
    with emad.Client(own_daemon.url) as client:
        written = 0
        for base, steps, options in ((100, [1, 2, 3], {}), (200, [2], {"rewind": "continue", "start_step": 1})):
            with client.trainer("net", {"w": np.zeros(1, "f4")}, profiles=profiles, **options) as trainer:
                for step in steps:
                    trainer.push(step, {"w": np.full(1, base + step, "f4")}, wait=True)
                    written += 1
                    wait_until(
                        lambda count=written: client.status()["counters"]["snapshots_written"] >= count, "the file"
                    )
    assert own_daemon.stop() == 0
    assert sorted(stored_weights(snapshots).values()) == [(101,), (102,), (103,), (202,)]
