"""What a daemon must hold under a name, by the rules of the operator guide ("What emad deletes"). No daemon, no files.

Every profile has a constant decay, and every push has weights of its own, so that a version can be recognized by its values.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

DECAYS = {"ema": 0.5, "slow": 0.75, "fast": 0.25}
FORMER_BESTS_KEPT = 3


@dataclass(frozen=True, eq=False)
class Version:
    step: int
    updates: int
    values: dict[str, np.ndarray]
    """By profile."""

    def after(self, weights: np.ndarray, profiles: list[str]) -> Version:
        """The next version. A new profile starts with the pushed weights."""
        values = {name: DECAYS[name] * self.values.get(name, weights) + (1 - DECAYS[name]) * weights for name in profiles}
        return Version(self.step + 1, self.updates + 1, values)

    def has(self, profile: str, weights) -> bool:
        return profile in self.values and np.allclose(self.values[profile], weights, rtol=0, atol=1e-5)


@dataclass(eq=False)
class Run:
    versions: list[Version]
    """Every version that the run has had, by step."""
    profiles: list[str]
    origin: object = field(default_factory=object)
    """Shared by a run and the steps that it has abandoned."""
    id: str | None = None
    """None until the daemon has said it."""
    written_step: int = -1
    """The newest step that is known to be on disk."""
    scores: dict[int, float] = field(default_factory=dict)
    unwritten_scores: set[int] = field(default_factory=set)
    """Steps of scores for which the script was warned that they are not on disk, and that no checkpoint has followed."""
    unkept: set[int] = field(default_factory=set)
    """Steps of scores for which the script was warned that their version is not on disk."""
    records: list[int] = field(default_factory=list)
    """Steps of all scores that were the best when they came."""
    marks: set[int] = field(default_factory=set)
    snapshots: set[int] = field(default_factory=set)
    """Steps of the snapshot= files that the daemon has listed."""
    is_remnant: bool = False
    """Only its marked checkpoints are left."""

    @property
    def newest(self) -> Version:
        return self.versions[-1]

    @property
    def best_step(self) -> int | None:
        return max(self.scores, key=self.scores.__getitem__, default=None)

    def at(self, step: int) -> Version | None:
        return next((version for version in self.versions if version.step == step), None)

    def written(self) -> None:
        self.written_step = self.newest.step
        self.unwritten_scores = set()

    def up_to(self, step: int) -> Run:
        """A copy without what belongs to later steps."""
        return replace(
            self,
            versions=[version for version in self.versions if version.step <= step],
            profiles=list(self.profiles),
            records=list(self.records),
            scores={at: value for at, value in self.scores.items() if at <= step},
            **{name: {at for at in getattr(self, name) if at <= step} for name in ("unwritten_scores", "unkept", "marks", "snapshots")},
        )

    def only_marks(self) -> Run | None:
        """What `remove` and the limits leave of the run."""
        if not self.marks:
            return None
        left = self.up_to(max(self.marks))
        left.profiles = list(left.newest.values)
        return replace(left, id=None, written_step=left.newest.step, scores={}, snapshots=set(), is_remnant=True)

    def owed(self) -> list[tuple[str, Version, list[str]]]:
        """What must be on disk (rules 2, 4 and 5): why, the version, and in which profiles."""
        steps = [("newest", self.written_step)] if self.written_step == self.newest.step else []
        steps += [("marked", step) for step in self.marks]
        if self.best_step is not None and self.best_step not in self.unkept:
            steps.append(("best", self.best_step))
        owed = [(why, self.at(step), list(self.at(step).values)) for why, step in steps]
        return owed + [("snapshot", self.at(step), ["ema"]) for step in self.snapshots]


@dataclass
class Name:
    current: Run | None = None
    archived: list[Run] = field(default_factory=list)
    """Newest first."""
    pruned: set[object] = field(default_factory=set)
    """Origins of which a branch was deleted. The daemon may not know any more what the other branches have in common."""
    deleted: set[Version] = field(default_factory=set)
    """The versions of deleted runs. Another branch may have them, too."""

    @property
    def runs(self) -> list[Run]:
        return [self.current, *self.archived] if self.current else list(self.archived)

    def kind_of(self, run: Run) -> str:
        """Steps are abandoned as long as a newer branch of their run exists."""
        newer = self.runs[: self.runs.index(run)]
        return "abandoned" if any(other.origin is run.origin for other in newer) else "run"

    def archive(self, run: Run | None) -> bool:
        """A run is written before anything replaces it (rule 2). One without an update has nothing to keep."""
        if run is None or run.newest.updates == 0:
            return False
        run.written()
        self.archived.insert(0, run)
        return True

    def start(self, weights: np.ndarray, profiles: list[str]) -> bool:
        """Starts a new run. Returns whether something was archived."""
        replaced, self.current = self.current, Run([Version(0, 0, dict.fromkeys(profiles, weights))], profiles)
        return self.archive(replaced)

    def go_back(self, step: int) -> bool:
        """Resumes or rolls back: the run keeps everything up to the step, and later steps are archived (rule 3)."""
        whole = self.current
        if step >= whole.newest.step:
            return False
        self.current = run = replace(whole.up_to(step), id=None, written_step=-1)
        whole.marks -= run.marks
        whole.snapshots -= run.snapshots
        if run.scores and run.best_step != whole.best_step and (run.best_step not in run.records or len(run.records) > FORMER_BESTS_KEPT + 1):
            run.unkept.add(run.best_step)
        return self.archive(whole)

    def undo(self) -> None:
        """A power failure before the first checkpoint of a new or resumed run brings back the run that it replaced."""
        lost, self.current = self.current, self.archived.pop(0)
        if lost.origin is self.current.origin:
            self.current.marks |= lost.marks
            self.current.snapshots |= {step for step in lost.snapshots if lost.at(step) is self.current.at(step)}

    def change_profiles(self, profiles: list[str]) -> bool:
        """A script that no longer names a profile has not asked to delete it (rule 1): the newest version is archived."""
        run = self.current
        drops = not set(run.newest.values) <= set(profiles)
        run.profiles = profiles
        copy = replace(run.up_to(run.newest.step), origin=object(), id=None, profiles=list(run.newest.values), marks=set(), snapshots=set())
        return drops and self.archive(copy)

    def bring_back(self, run: Run) -> None:
        self.archived.remove(run)
        replaced, self.current = self.current, run
        if self.archive(replaced) and replaced.origin is run.origin:
            common = {step for step in replaced.snapshots if replaced.at(step) is run.at(step)}
            replaced.snapshots -= common
            if run.origin not in self.pruned:
                run.snapshots |= common

    def shares_marks(self, runs: list[Run]) -> bool:
        """Whether one of these runs has a marked checkpoint of a step that another branch has, too."""
        return any(other.at(step) is run.at(step) for run in runs for step in run.marks for other in self.runs
                   if other is not run and other.origin is run.origin)

    def delete(self, runs: list[Run]) -> None:
        """Marked checkpoints stay, as archived runs."""
        self.pruned |= {run.origin for run in runs}
        self.deleted |= {version for run in runs for version in run.versions}
        kept = [run.only_marks() if run in runs else run for run in self.runs if run is not self.current or run in runs]
        self.current = None if self.current in runs else self.current
        self.archived = [run for run in kept if run]

    def longest_archived(self) -> list[Run]:
        """One of these survives the default limits (rule 1). Abandoned steps are not a run."""
        runs = [run for run in self.archived if self.kind_of(run) == "run"]
        return [run for run in runs if run.newest.updates == max(other.newest.updates for other in runs)]
