"""What a daemon must hold under a name, by the rules of storage.md ("What emad deletes") and the guide to resuming.

The versions form a tree, whose values are computed here. A run is a path from a root of it. Nothing here knows of the daemon's ids,
branches or directories: a version is itself, and every push has weights of its own, so that it can be recognized by its values.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

DECAYS = {"ema": 0.5, "slow": 0.75, "fast": 0.25}
POWER_STDS = {"posthoc-short": 0.05, "posthoc-long": 0.1}
FORMER_BESTS_KEPT = 3

# Karras et al. (2024), algorithm 2.
GAMMAS = {name: np.roots([1, 7, 16 - std**-2, 12 - std**-2]).real.max() for name, std in POWER_STDS.items()}


def decay(profile: str, before: Version, step: int) -> float:
    if profile in DECAYS:
        return DECAYS[profile] ** (step - before.step)
    return (before.step / step) ** (GAMMAS[profile] + 1) if before.updates else 0.0  # the first update copies


def distinct(variants: list[dict[str, np.ndarray]], known: dict[str, np.ndarray]) -> list[dict[str, np.ndarray]]:
    """Without repetitions, and without the known values."""
    by_content = {tuple((name, *value) for name, value in values.items()): values for values in (known, *variants)}
    return list(by_content.values())[1:]


@dataclass(frozen=True, eq=False)
class Version:
    step: int
    updates: int
    values: dict[str, np.ndarray]
    """By profile."""
    parent: Version | None = field(default=None, repr=False)
    scores: set[float] = field(default_factory=set)
    """All that it was ever given, in any run."""
    next_profiles: list[list[str]] = field(default_factory=list, repr=False)
    """The profiles that were to follow it, and that a script has changed again."""
    weights: np.ndarray | None = field(default=None, repr=False)
    """Of the push that has made it."""
    skipped: tuple[Version, ...] = field(default=(), repr=False)
    """The steps since its parent, if the daemon has lost them and a trainer has gone on after them."""
    variants: list[dict[str, np.ndarray]] = field(default_factory=list, repr=False)
    """Its values in jobs that have loaded it with other profiles, and those that follow from a parent's."""

    @property
    def past(self) -> list[Version]:
        """From the root to this one."""
        return [*self.parent.past, self] if self.parent else [self]

    @property
    def trained(self) -> set[Version]:
        """Its past with the skipped steps, which may have scores and snapshot= files too."""
        return {one for version in self.past for one in (version, *version.skipped)}

    def after(
        self, weights: np.ndarray, profiles: list[str], step: int | None = None, loaded: list[dict] | None = None
    ) -> Version:
        """The next version. A new profile starts with the pushed weights, and a later step counts for those before it.

        loaded: the variants from which it may follow, if that is known.
        """
        step = step or self.step + 1
        updates = self.updates + step - self.step
        decays = {name: decay(name, self, step) for name in profiles}
        values, *variants = (
            {name: decays[name] * before.get(name, weights) + (1 - decays[name]) * weights for name in profiles}
            for before in loaded or (self.values, *self.variants)
        )
        return Version(step, updates, values, self, weights=weights, variants=distinct(variants, values))

    def has(self, profile: str, weights) -> bool:
        return any(
            profile in values and np.allclose(values[profile], weights, rtol=0, atol=1e-5)
            for values in (self.values, *self.variants)
        )

    @property
    def profiles(self) -> list[str]:
        """Those that it has in every job."""
        return [name for name in self.values if all(name in values for values in self.variants)]


@dataclass(eq=False)
class Run:
    newest: Version
    profiles: list[str]
    origin: object = field(default_factory=object)
    """Shared by a run and the steps that it has abandoned."""
    writer: object = field(default_factory=object)
    """Changes whenever the run abandons steps."""
    written_step: int = -1
    """The newest step that is known to be on disk."""
    scores: dict[Version, float] = field(default_factory=dict)
    """Of its own versions, and of lost ones that it has not computed again yet."""
    lost: set[Version] = field(default_factory=set)
    """The versions after the newest one that a crash has lost."""
    unwritten_scores: set[Version] = field(default_factory=set)
    """Scores for which the script was warned that they are not on disk, and that no checkpoint has followed."""
    unkept: set[Version] = field(default_factory=set)
    """Scored versions that need not be on disk."""
    records: list[Version] = field(default_factory=list)
    """All versions whose scores were the best when they came."""
    marks: dict[Version, tuple[object, ...]] = field(default_factory=dict)
    """The writers of each version's marked checkpoints, oldest first. A run that has gone back to a version writes it again."""
    snapshots: set[Version] = field(default_factory=set)
    """The snapshot= files that the daemon has listed. Those of lost steps are owed until they are computed again."""
    pushed: set[Version] = field(default_factory=set)
    """The versions whose weights it recognizes."""
    loaded: dict[Version, list[dict]] = field(default_factory=dict)
    """The variants of the version that its job has just loaded with other profiles."""
    copied: Version | None = None
    """The version of which a copy was archived last."""
    is_remnant: bool = False
    """Only its marked checkpoints are left, and it has not been current since. They have the scores of their time."""
    is_owners_copy: bool = False
    """It was archived before another user continued the run, and has not been current since."""
    is_spared: bool = False
    """By the default limits. An owner's copy is; after a restore it may remain so until it has had a trainer."""
    is_ordered: bool = True
    """Whether its place among the archived runs is specified."""

    @property
    def versions(self) -> list[Version]:
        return self.newest.past

    @property
    def best(self) -> Version | None:
        return max(self.scores, key=self.scores.__getitem__, default=None)

    def at(self, step: int) -> Version | None:
        return next((version for version in self.versions if version.step == step), None)

    def shared(self, version: Version) -> Version | None:
        """The newest version that is in the past of both."""
        theirs = version.past
        return next((ours for ours in reversed(self.versions) if ours in theirs), None)

    def recognize(self, weights: np.ndarray) -> Version | None:
        return next((version for version in self.pushed if version.weights is weights), None)

    def written(self) -> None:
        self.written_step = self.newest.step
        self.unwritten_scores = set()

    def advance(self, version: Version) -> None:
        """Goes on to a later version, and keeps of lost steps only those in its past."""
        past, best = version.trained, self.best
        self.newest, self.lost = version, set()
        self.scores = {one: value for one, value in self.scores.items() if one in past}
        self.snapshots &= past
        self.expect_best(best)

    def expect_best(self, best_before: Version | None) -> None:
        """The best score has gone. The next best has a version on disk only if it was the best once, and not too long ago."""
        if self.best is not best_before and (
            self.best not in self.records or len(self.records) > FORMER_BESTS_KEPT + 1
        ):
            self.unkept.add(self.best)

    def up_to(self, newest: Version) -> Run:
        """A copy without what belongs to later steps."""
        past = newest.trained
        return replace(
            self,
            newest=newest,
            profiles=list(self.profiles),
            records=list(self.records),
            loaded={},
            lost=set(),
            **{
                name: {one: value for one, value in getattr(self, name).items() if one in past}
                for name in ("scores", "marks")
            },
            **{name: getattr(self, name) & past for name in ("unwritten_scores", "unkept", "snapshots", "pushed")},
        )

    def only_marks(self) -> Run | None:
        """What `remove` and the limits leave of the run."""
        if not self.marks:
            return None
        newest = max(self.marks, key=lambda version: version.step)
        left = replace(
            self.up_to(newest), profiles=list(newest.values), writer=self.marks[newest][-1], scores={}, snapshots=set()
        )
        return replace(left, written_step=newest.step, unkept=newest.trained, is_remnant=True, is_ordered=False)

    def owed(self) -> list[tuple[str, Version, list[str]]]:
        """What must be on disk (rules 2, 4 and 5): why, the version, and in which profiles."""
        versions = [("newest", self.newest)] if self.written_step == self.newest.step else []
        versions += [("marked", version) for version in self.marks]
        if self.best is not None and self.best not in self.unkept:
            versions.append(("best", self.best))
        owed = [(why, version, version.profiles) for why, version in versions]
        return owed + [("snapshot", version, snapshot_profiles(version)) for version in self.snapshots]


def snapshot_profiles(version: Version) -> list[str]:
    return [name for name in version.values if name in POWER_STDS] or ["ema"]


@dataclass
class Name:
    current: Run | None = None
    archived: list[Run] = field(default_factory=list)
    """Newest first."""
    hidden: list[Run] = field(default_factory=list)
    """Marked checkpoints that a deleted run has left, and that another run has written, which still exists."""
    tree: list[Version] = field(default_factory=list)
    """Every version that a push has made."""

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
            self.reveal()
            return False
        run.written()
        self.archived.insert(0, run)
        return True

    def start(self, root: Version) -> bool:
        """Starts a new run. Returns whether something was archived."""
        replaced, self.current = self.current, Run(root, list(root.values))
        return self.archive(replaced)

    def start_from_state(self, version: Version, origin: object) -> None:
        """The new run takes the place of the state's run if that is gone, so that its other states belong in it."""
        if any(run.origin is origin for run in self.runs + self.hidden):
            self.start(replace(version, parent=None, scores=set(), skipped=(), variants=list(version.variants)))
        else:
            self.start(version)
            self.current.origin = origin

    def push(self, weights: np.ndarray, step: int | None = None, skipped: tuple[Version, ...] = ()) -> Version:
        run = self.current
        run.advance(
            replace(run.newest.after(weights, run.profiles, step, run.loaded.pop(run.newest, None)), skipped=skipped)
        )
        run.pushed.add(run.newest)
        self.tree.append(run.newest)
        return run.newest

    def restart(self, lost: Run) -> None:
        """A trainer has outlived a run that was not on disk. Whatever has the name gives way."""
        last = lost.newest
        first = Version(last.step, 0, dict.fromkeys(lost.profiles, last.weights), skipped=tuple(last.trained))
        replaced, self.current = self.current, Run(first, lost.profiles, lost.origin, lost.writer)
        self.archive(replaced)

    def go_back(self, version: Version) -> bool:
        """Resumes or rolls back: the run keeps everything up to the version, and later steps are archived (rule 3)."""
        whole = self.current
        if version is whole.newest:
            return False
        self.current = run = replace(whole.up_to(version), writer=object(), written_step=-1)
        whole.marks = {one: writer for one, writer in whole.marks.items() if one not in run.marks}
        whole.snapshots -= run.snapshots
        run.expect_best(whole.best)
        return self.archive(whole)

    def restore(self, version: Version) -> bool:
        """The run takes a saved EMA of its own tree. Returns whether it has abandoned steps for that."""
        whole, shared = self.current, self.current.shared(version)
        if not shared and version.step < whole.newest.step:
            self.current = Run(version, list(whole.profiles), whole.origin)
            return self.archive(whole)
        abandons = bool(shared) and self.go_back(shared)
        if version is not self.current.newest or abandons:
            self.current.advance(version)
        self.current.scores = {one: value for one, value in self.current.scores.items() if one in version.trained}
        self.current.snapshots &= set(version.past)
        return abandons

    def nearest_run(self, version: Version, origin: object, writer: object) -> Run | None:
        """The branch of its own run that shares most steps with a saved EMA; of equal ones the current one, or the newest.

        A run that has restarted from its weights shares none, so the one that has saved the EMA comes first. Without any branch, it is a
        copy of that run which recognizes the weights.
        """
        related = [run for run in self.runs if run.origin is origin]

        def nearness(run: Run) -> tuple[int, bool]:
            shared = run.shared(version)
            return (shared.step, False) if shared else (-1, run.writer is writer)

        return max(related, key=nearness, default=self.recognizing_run(version.weights))

    def recognizing_run(self, weights: np.ndarray) -> Run | None:
        return next((run for run in self.runs if run.recognize(weights)), None)

    def undo(self) -> None:
        """A power failure before the first checkpoint of a new or resumed run brings back the run that it replaced."""
        lost, self.current = self.current, self.archived.pop(0)
        if lost.origin is self.current.origin:
            self.current.marks.update(lost.marks)
            self.current.snapshots |= lost.snapshots & set(self.current.versions)

    def return_marks(self) -> None:
        """Until a resumed run is written, the disk has the run from before the resume, with all marked checkpoints (rule 6)."""
        run = self.current
        if run.marks:
            next(whole for whole in self.archived if whole.origin is run.origin).marks.update(run.marks)
            run.marks = {}

    def change_profiles(self, profiles: list[str], archives: bool | None = None) -> bool:
        """A script that no longer names a profile has not asked to delete it (rule 1): the newest version is archived.

        archives: what the daemon has done, where the rules allow both.
        """
        run = self.current
        drops = not set(run.profiles) <= set(profiles)
        if set(profiles) & set(run.newest.values) - set(run.profiles):
            # A profile that was dropped starts anew, even if it comes back before the next update.
            run.newest.variants.append(
                {name: value for name, value in run.newest.values.items() if name in run.profiles}
            )
        run.newest.next_profiles.append(run.profiles)
        run.profiles = profiles
        return (drops if archives is None else archives) and self.archive_copy()

    def archive_copy(self) -> bool:
        run = self.current
        run.copied = run.newest
        copy = replace(
            run.up_to(run.newest),
            origin=object(),
            writer=object(),
            profiles=list(run.newest.values),
            marks={},
            snapshots=set(),
        )
        # The scores of lost steps count until those are computed again (PROTOCOL.md, "Scores"), and are archived too (rule 4).
        return self.archive(replace(copy, scores=dict(run.scores), unkept=set(run.unkept), lost=set(run.lost)))

    def bring_back(self, run: Run) -> None:
        """The snapshot= files that two branches have in common follow the current one."""
        self.archived.remove(run)
        replaced, self.current = self.current, run
        run.is_ordered, run.is_owners_copy = True, False
        if replaced is not None and replaced.origin is run.origin:
            common = (
                replaced.snapshots & set(run.versions) & set(replaced.versions)
            )  # a file of a lost step stays with its run
            replaced.snapshots -= common
            run.snapshots |= common
        self.archive(replaced)

    def delete(self, runs: list[Run]) -> None:
        """Marked checkpoints stay, as archived runs."""
        kept = [run.only_marks() if run in runs else run for run in self.runs if run is not self.current or run in runs]
        self.current = None if self.current in runs else self.current
        self.archived = [run for run in kept if run]
        self.reveal()

    def reveal(self) -> None:
        """Of the runs that end with a checkpoint of one writer, only the longest is listed."""
        runs = self.archived + self.hidden
        longest = {
            run.writer: run for run in [*sorted(runs, key=lambda run: run.newest.step), *filter(None, [self.current])]
        }
        self.archived = [run for run in runs if longest[run.writer] is run]
        self.hidden = [run for run in runs if longest[run.writer] is not run]

    def is_result(self, run: Run) -> bool:
        """The default limits spare a named run, and abandoned steps with a better score than it has (rule 1)."""
        if run.is_spared or self.kind_of(run) == "run":
            return True
        own = next(other for other in self.runs if other.origin is run.origin)
        return max(run.scores.values(), default=-np.inf) > max(own.scores.values(), default=-np.inf)
