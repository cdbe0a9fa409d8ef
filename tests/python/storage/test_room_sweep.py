"""One training on disks of 3 to 20 versions. With -s the tests print a table, also for the daemon in EMAD_DAEMON."""

import contextlib
import errno
from typing import NamedTuple

import emad
import pytest
from conftest import sampled
from emad._scores import give
from emad._view import versions_of
from tight_disk import NAME, Disk, weights

pytestmark = [pytest.mark.sweep, pytest.mark.filterwarnings("ignore::emad.DaemonWarning")]

SIZES = range(3, 21)
LAST_STEP = 17
BEST_STEPS = {"one": [12], "five": [12, 12, 6, 10, 16], "posthoc": [12]}  # of each metric
POSTHOC = {"posthoc-short": "power:std=0.05,snapshot=4", "posthoc-long": "power:std=0.1,snapshot=4"}


class Outcome(NamedTuple):
    best_count: int
    """For how many metrics best= gives the best version. For the others it fails."""
    has_last: bool
    snapshot_count: int

    def __str__(self):
        return f"{self.best_count}{'' if self.has_last else '!'}" + f"+{self.snapshot_count}" * bool(
            self.snapshot_count
        )


def script_save(disk, script, step, profile_count):
    """Does what the script does after a validation. Its checkpoint has the weights, two moments and each profile."""
    size = 0.98 * (3 + profile_count)
    if script == "overwrites":
        disk.write("last.pt", size)
    elif script == "renames":
        disk.write("last.tmp", size)
        (disk.path / "last.tmp").rename(disk.path / "last.pt")
    elif script == "crowded" and step == 4:  # It saves elsewhere, and other files take most of the reserve.
        disk.leave(profile_count + 0.3)


def train(disk, kind, script):
    """Returns None if the script finds no room for its checkpoint."""
    profiles = {"ema": "constant:decay=0.5", **(POSTHOC if kind == "posthoc" else {})}
    best_steps = {f"metric{index}": step for index, step in enumerate(BEST_STEPS[kind])}
    disk.start("checkpoint-updates=3")
    with disk.client.trainer(NAME, weights(0), profiles=profiles) as trainer:
        for step in range(1, LAST_STEP + 1):
            trainer.push(step, weights(step), wait=True)
            disk.settle()
            if step % 2:
                continue
            with disk.client.view(NAME) as view:
                scores = {name: abs(step - best) for name, best in best_steps.items()}
                give(versions_of(view), scores, lower=True, waits=False)  # as a callback does
            disk.settle()
            try:
                script_save(disk, script, step, len(profiles))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                return None
    disk.settle()
    best_count = 0
    for name, step in best_steps.items():
        with contextlib.suppress(emad.NoVersionError):
            assert disk.best(name) == step
            best_count += 1
    snapshots = set.intersection(*(set(disk.snapshots(profile)) for profile in POSTHOC))
    return Outcome(best_count, LAST_STEP in disk.checkpoints(), len(snapshots))


# The sizes from which the script finishes, and from which the run ends with all best versions and its last checkpoint.
@pytest.mark.parametrize(
    ("kind", "script", "finishes_from", "is_whole_from"),
    [
        ("one", "elsewhere", 3, 6),
        ("one", "crowded", 3, 6),
        ("one", "overwrites", 4, 7),
        ("one", "renames", 10, 10),
        ("five", "elsewhere", 3, 9),
        ("five", "crowded", 3, None),
        ("five", "overwrites", 4, 13),
        ("five", "renames", 10, 13),
        ("posthoc", "elsewhere", 3, 12),
        ("posthoc", "crowded", 3, 12),
        ("posthoc", "overwrites", 6, 15),
        ("posthoc", "renames", 18, 18),
    ],
)
def test_the_script_finishes_and_the_run_keeps_its_results(tmp_path, kind, script, finishes_from, is_whole_from):
    outcomes = {}
    for size in sorted({*sampled(SIZES, 1), finishes_from, is_whole_from}.intersection(SIZES)):
        (tmp_path / str(size)).mkdir()
        with contextlib.closing(Disk(tmp_path / str(size), size + 0.25)) as disk:
            outcomes[size] = train(disk, kind, script)
    print(f"\n{kind:8}{script:11}", *(f"{size}:{outcome or 'dies'}" for size, outcome in outcomes.items()))
    for size, outcome in outcomes.items():
        assert outcome or size < finishes_from, size
        if outcome and kind != "posthoc":
            # At 6, a script that overwrites leaves room for two versions, and the stored best is not given up.
            assert outcome.has_last or size < 6 + (script == "overwrites"), size
        if is_whole_from and size >= is_whole_from:
            assert outcome.best_count == len(BEST_STEPS[kind]) and outcome.has_last, size
