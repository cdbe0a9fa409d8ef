"""Compares a daemon, and its state directory, with the reference of an episode of life_cycle.py."""

from __future__ import annotations

import itertools
import re
import time
from collections import Counter
from dataclasses import replace

import emad
import life_cycle_readers as readers
import numpy as np
import pytest
from conftest import WAIT_SECONDS
from runs_reference import DECAYS, POWER_STDS, Run, Version, snapshot_profiles
from state_files import read_weights, stored_weights


def wait_until(holds, what):
    due = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < due, f"waited in vain for {what}"
        time.sleep(0.01)


def history_of(episode, name):
    try:
        return episode.client.history(name)
    except emad.NoModelError:
        return {"run": None, "archived": [], "versions": [], "generations": [], "scored": [], "snapshots": []}


def checkpoints_of(history):
    """Until a run has a checkpoint of its own, the history has those of the run before it, and says so."""
    return [row for row in history["generations"] if row["state"] == "whole" and history["owned"]]


def oldest_step(episode, name):
    history = history_of(episode, name)
    return min((row["step"] for row in history["versions"] + checkpoints_of(history)), default=0)


def row_of(episode, name):
    return next((row for row in episode.client.list()["models"] if row["model"] == name), None)


def profiles_of(episode, name):
    return [profile["name"] for profile in episode.client.show(name)["profiles"]]


def wait_for_profiles(episode, name):
    """A loaded run is readable before it has got back the profiles of its script. A registration waits for them, even a refused one."""
    with pytest.raises(emad.ManifestError):
        episode.client.trainer(name, {"other": np.zeros(1, np.float32)}, resume="must")


def wait_detached(episode, name):
    wait_until(lambda: not row_of(episode, name)["ranks_attached"], f"the trainer of {name} to be gone")


def wait_written(episode, name):
    """Rule 2: a run whose trainer has gone reaches the disk, without anybody asking for it."""
    run = episode.names[name].current
    if not run or not run.newest.updates:
        return

    def is_written():
        assert episode.daemon.process.poll() is None, "the daemon has died"
        return any(row["step"] == run.newest.step for row in checkpoints_of(history_of(episode, name)))

    wait_until(is_written, f"step {run.newest.step} of {name} to be written")
    run.written_step = run.newest.step


def nearest_listed(episode, name, step):
    """The newest checkpoint up to that step which the daemon offers, once no checkpoint that it is writing can push it out."""
    if not episode.is_full:
        wait_written(episode, name)
    return max((row["step"] for row in checkpoints_of(history_of(episode, name)) if row["step"] <= step), default=None)


# ---- what the daemon says ----


def id_of(episode, run):
    """The id under which the daemon has listed a run, or None. It goes with the writer, and no two runs that are listed have one."""
    return episode.ids.get(run.writer)


def new_copies(episode, name):
    """How many copies of a run the daemon has archived since its runs were last compared with the reference."""
    return sum(
        row["id"] == row["origin"] and row["id"] not in episode.ids.values()
        for row in history_of(episode, name)["archived"]
    )


def has_lost_unwritten(episode, name, run):
    """Whether the daemon lacks steps or scores of the run that were not on disk."""
    history = history_of(episode, name)
    if not history["run"] or (history["run"]["id"], history["step"]) != (id_of(episode, run), run.newest.step):
        return run.written_step < run.newest.step
    scores = scores_of(episode, name)
    return any(
        scores.get(version.step) != run.scores[version] for version in run.unwritten_scores if version in run.scores
    )


def sort_unordered(episode, reference, rows):
    """The order of what `remove` has left of several runs is not specified, for example. Their weights identify them."""
    for row in rows:
        unknown = [run for run in reference.archived if not id_of(episode, run) and run.newest.step == row["step"]]
        if unknown and row["id"] not in episode.ids.values():
            with episode.client.view(row["model"], "ema") as view:
                is_copy = row["id"] == row["origin"] and row["kind"] == "run"
                alike = [run for run in unknown if run.newest.has("ema", view["w"])]
                for run in sorted(
                    alike,
                    key=lambda run: (
                        is_copy == any(run.origin is other.origin for other in reference.runs if other is not run)
                    ),
                )[:1]:
                    episode.ids[run.writer] = row["id"]
    order = [row["id"] for row in rows]
    ordered = [run for run in reference.archived if run.is_ordered]
    reference.archived.sort(
        key=lambda run: order.index(id_of(episode, run)) if id_of(episode, run) in order else len(order)
    )
    assert ordered == [run for run in reference.archived if run.is_ordered], f"archived are {rows}"


def listed(episode, name):
    """The daemon lists the reference's runs and no others, and a run keeps its id. Returns the history."""
    reference, history = episode.names[name], history_of(episode, name)
    assert (history["run"] is None) == (reference.current is None), f"{name}: the current run is {history['run']}"
    rows = history["archived"]
    if not all(run.is_ordered for run in reference.archived):
        sort_unordered(episode, reference, rows)
    found, expected = (
        [(row["step"], row["updates"]) for row in rows],
        [(run.newest.step, run.newest.updates) for run in reference.archived],
    )
    assert found == expected, f"{name}: archived are {found}, not {expected}: {rows}"
    for run, row in zip(reference.runs, filter(None, [history["run"], *rows])):
        assert episode.ids.setdefault(run.writer, row["id"]) == row["id"], (
            f"{name}: run {id_of(episode, run)} is {row['id']} now"
        )
        assert row.get("kind", "run") == reference.kind_of(run), f"{name}: {row} is of another kind"
        run.is_spared = row.get("handed_over", False)
        assert run.is_spared or not run.is_owners_copy, f"{name}: the limits do not spare {row}"
    assert len({id_of(episode, run) for run in reference.runs}) == len(reference.runs), f"{name}: two runs have one id"
    return history


def mark_counts(episode, model):
    """How many marked checkpoints a run has of each step."""
    return Counter(row["step"] for row in checkpoints_of(history_of(episode, model)) if row["keep"])


def follow_marks(episode, name, run):
    """A marked checkpoint of a step that two branches of a run have in common may have moved to the one that was restored."""
    reference = episode.names[name]
    for step, count in mark_counts(
        episode, name if run is reference.current else f"{name}@run-{id_of(episode, run)}"
    ).items():
        version = run.at(step)
        while len(run.marks.get(version, ())) < count:
            owner = next((other for other in reference.archived if other is not run and version in other.marks), None)
            assert owner, f"{name} has a mark at {version} that nobody has set"
            oldest, *rest = owner.marks.pop(version)
            run.marks[version] = (oldest, *run.marks.get(version, ()))
            if rest:
                owner.marks[version] = tuple(rest)


def check_version(episode, name, version, **options):
    for profile in version.profiles:
        with episode.client.view(name, profile, **options) as view:
            what = f"{name} {options}: {profile} is {view['w']} at step {view.step}, not {version}"
            assert view.step == version.step and version.has(profile, view["w"]), what
            assert view.updates == version.updates or profile != "ema", (
                what
            )  # the other profiles may have started later


def check_best(episode, name, reference, **options):
    """Rule 5."""
    if reference.best is None:
        return
    try:
        check_version(episode, name, reference.best, best="accuracy", **options)
        read = next(episode.readers)
        weights = read(episode, f"{name}@run-{options['run']}" if options else name, "ema", None)
        assert reference.best.has("ema", weights), (
            f"{name} {options}: {read.__name__} gives {weights} as the best, not {reference.best}"
        )
    except (emad.NoVersionError, readers.Missing) as error:
        if reference.best in reference.unkept:
            return
        # The reference's seeds may differ from the daemon's EMA in the last bit, so it cannot always trace them.
        advised = re.search("that of '(.+?)', which the job may have abandoned", str(error))
        if not advised or reference.best.step > episode.seeded_steps.get(name, -1):
            raise
        check_version(episode, advised[1], reference.best)


def is_unread(episode, key, listing):
    """Whether the listing, or the daemon, is another one than when this was last read. It saves time."""
    before, episode.last_read[key] = episode.last_read.get(key), (episode.daemon.process.pid, listing)
    return before != episode.last_read[key]


def listed_steps(history):
    rows = history["versions"][:1] + checkpoints_of(history)
    return {row["step"] for row in rows + [row for row in history["scored"] if row["best"]]}


def check_steps(episode, name):
    """Every listed step is readable. Whatever a step gives is the current run's, also where only another run has kept that step."""
    reference = episode.names[name]
    run = reference.current
    if not run or len({name, *episode.trainers, *episode.evaluations}) > 2:
        return
    history = history_of(episode, name)
    if not is_unread(episode, (name, "steps"), history):
        return
    foreign = {row["step"] for row in history["archived"]}
    foreign |= {best["step"] for row in history["archived"] for best in row["best"].values() if best["model"]}
    steps = foreign | {row["step"] for table in ("versions", "generations", "scored") for row in history[table]}
    for step in sorted(step for step in steps if step <= run.newest.step):
        read = next(episode.readers)
        try:
            weights = read(episode, name, "ema", step)
        except readers.Missing as error:
            # A checkpoint that was being written may have replaced the listed one.
            assert step not in listed_steps(history) & listed_steps(history_of(episode, name)), (
                f"{name}: {read.__name__} lacks step {step}: {error}"
            )
            assert step not in foreign or any(row["id"] in str(error) for row in history["archived"]), (
                f"no archived run is named: {error}"
            )
            continue
        own = [version for version in run.newest.trained if version.step == step]
        assert any(version.has("ema", weights) for version in own), (
            f"{name}: {read.__name__} gives another run's step {step}: {weights}"
        )


def check_posthoc(episode, name, history):
    """tune and posthoc combine the files that are listed, which check_snapshots has compared with the reference."""
    rows = [row for row in history["snapshots"] if row["profile"] in POWER_STDS]
    if not rows or not is_unread(episode, (name, "snapshots"), [history["run"], rows]):
        return
    found = {(path.parent.name, int(path.stem)): path for path in readers.posthoc_by_python(episode, name)}
    assert set(found) == {(row["profile"], row["step"]) for row in history_of(episode, name)["snapshots"]}, (
        f"{name}: tune takes {found}"
    )
    profile, step = sorted(found)[len(episode.done) % len(found)]
    assert np.allclose(
        readers.posthoc_step(episode, name, POWER_STDS[profile], step), read_weights(found[profile, step]), atol=1e-3
    )


def scores_of(episode, name):
    return {row["step"]: row["value"] for row in episode.client.scores(name).get("accuracy", {"scores": []})["scores"]}


def check_scores(episode, name):
    run, scores = episode.names[name].current, scores_of(episode, name)
    if run.is_remnant:
        run.scores = {
            version: scores[version.step]
            for version in run.newest.trained
            if scores.get(version.step) in version.scores
        }
        run.is_remnant = False
    expected = {version.step: value for version, value in run.scores.items()}
    assert scores == expected, f"{name}: the scores are {scores}, not {expected}"


def check_snapshots(episode, name, history):
    """Each file is of a version in the run's past, or of a lost one that follows its newest. None that was listed has gone."""
    reference, found, twins = episode.names[name], {}, set()
    run = reference.current
    for row in history["snapshots"]:
        weights = read_weights(episode.state / f"snapshots/{name}/{row['profile']}/{row['step']:020}.safetensors")
        known = [
            version
            for version in [*run.versions, *reference.tree]
            if version.step == row["step"] and version.has(row["profile"], weights)
        ]
        own = {version for version in known if version in run.newest.trained or run.newest in version.past}
        assert own, f"{name}: the snapshot of {row['profile']} at step {row['step']} is of {known or 'no version'}"
        for version in own:
            found.setdefault(version, []).append(row["profile"])
        if len(own) > 1:
            twins |= own  # a single lost step that was pushed again has the same values on both branches
    whole = {version for version, profiles in found.items() if sorted(profiles) == sorted(snapshot_profiles(version))}
    assert whole >= run.snapshots, (
        f"{name} has lost the snapshots {[version.step for version in run.snapshots - whole]}"
    )
    # The post-hoc snapshot of a run's last step is owed only until the next one, if its interval already had one.
    steps = sorted({0, *(row["step"] for row in history["snapshots"] if row["profile"] in POWER_STDS)})
    ends = {step for before, step in itertools.pairwise(steps) if step // 3 == before // 3}
    whole -= {version for version in whole if version.step in ends and POWER_STDS.keys() & set(found[version])}
    run.snapshots = whole - twins - {one for version in reference.tree for one in version.skipped}


def served(episode, name):
    """Each run has its own weights, scores, best version, marks and snapshot= files, and nothing of another (rules 3 to 5)."""
    if len({name, *episode.trainers, *episode.evaluations}) > 2:
        return  # models-max may leave no room to load it
    reference, history = episode.names[name], listed(episode, name)
    for run in episode.random.sample(reference.archived, min(2, len(reference.archived))):
        check_version(episode, name, run.newest, run=id_of(episode, run))
        check_best(episode, name, run, run=id_of(episode, run))
    run = reference.current
    if not run:
        return
    check_version(episode, name, run.newest)
    check_scores(episode, name)
    check_best(episode, name, run)
    check_steps(episode, name)
    if not history["owned"]:
        return
    checkpoints = checkpoints_of(history)
    assert all(run.at(row["step"]) for row in checkpoints), (
        f"{name} is at step {run.newest.step}, and lists {checkpoints}"
    )
    marks = {version.step for version in run.marks}
    assert {row["step"] for row in checkpoints if row["keep"]} == marks, (
        f"{name}: the marks {marks} are not in {checkpoints}"
    )
    # A snapshot that is being written replaces the one of the step at which the run has ended before.
    wait_until(lambda: not episode.client.show(name)["snapshot_pending"], f"the snapshots of {name} to be written")
    history = history_of(episode, name)
    check_snapshots(episode, name, history)
    check_posthoc(episode, name, history)


def is_replaced_run_served(episode, name):
    """Whether the daemon serves the weights of the run that the current one has replaced."""
    current, *others = episode.names[name].runs
    if not others or others[0].origin is current.origin or others[0].newest in current.versions:
        return False
    with episode.client.view(name, "ema") as view:
        return others[0].newest.has("ema", view["w"])


def recovered(episode, name):
    """After a power failure the run is at one of its own versions, and not behind what was answered as written (rule 6)."""
    reference = episode.names[name]
    run, history = reference.current, history_of(episode, name)
    if history["run"] and history["step"] == 0 and run.written_step <= 0:
        # A run without an update may be any of those that have replaced each other: there is nothing to lose.
        values = {}
        for profile in episode.client.show(name)["profiles"]:
            with episode.client.view(name, profile["name"]) as view:
                values[profile["name"]] = view["w"].copy()
        root = next(
            (version for version in run.versions[:1] if all(version.has(*item) for item in values.items())),
            Version(0, 0, values),
        )
        # One that has gone back to step 0 is still a branch of its run.
        origin = run.origin if history["run"]["origin"] != history["run"]["id"] else object()
        reference.current = run = Run(
            root, list(values), origin, snapshots=run.snapshots if root in run.versions else set()
        )
    elif history["run"] is None or len(history["archived"]) < len(reference.archived):
        assert not run.newest.updates or run.written_step < 0, f"{name} is lost"
        if history["run"] is None:
            reference.current = None
            return
        reference.undo()
        run = reference.current
    elif run.written_step < 0 and is_replaced_run_served(episode, name):
        # The new run's first checkpoint was complete, but had not taken the other's place yet. It is listed as archived.
        reference.undo()
        reference.archive(run.up_to(run.at(history["archived"][0]["step"])))
        run = reference.current
    with episode.client.view(name) as view:
        assert run.written_step <= view.step <= run.newest.step, (
            f"{name} is at step {view.step}; {run.written_step} was written"
        )
        reference.current = left = replace(run.up_to(run.at(view.step)), snapshots=run.snapshots)
    left.lost = (run.lost | run.newest.trained) - left.newest.trained
    if not run.is_remnant:
        scores = scores_of(episode, name)
        left.scores = {
            version: scores[version.step] for version in run.scores if scores.get(version.step) in version.scores
        }
        lost = {version for version, value in run.scores.items() if left.scores.get(version) != value}
        assert lost <= run.unwritten_scores, f"{name} has the scores {scores}, not {run.scores}"
        left.expect_best(run.best)
    # A checkpoint that was written between a change of profiles and the next update names the new ones.
    following = next(
        (list(version.values) for version in run.versions if version.step > left.newest.step), run.profiles
    )
    possible = [list(left.newest.values), following, *left.newest.next_profiles, *map(list, left.newest.variants)]
    if any(profiles != following for profiles in possible):
        wait_for_profiles(episode, name)
    left.profiles = profiles_of(episode, name)
    assert left.profiles in possible, f"{name} has the profiles {left.profiles}"
    left.written()
    served(episode, name)


# ---- limits ----


def deletable(episode):
    """What the default limits may delete, as (priority, name, run). Lower priorities go first (rule 1)."""
    for name, reference in episode.names.items():
        for run in reference.runs:
            if run.marks or run.is_spared or not run.newest.updates:
                continue
            # Abandoned steps are spared while no run of the name is longer: the resume may have been a mistake.
            lengths = [other.newest.updates for other in reference.archived if not other.is_spared]
            if name == "unnamed":
                yield (0, 0), name, run
            elif not reference.is_result(run) and max(lengths) > run.newest.updates:
                yield (1, 0), name, run


def archived_ids(episode):
    """Of the named models only: a history may load the current run, and the limits spare an unnamed one while it is in memory."""
    return {row["id"] for name in episode.names if name != "unnamed" for row in history_of(episode, name)["archived"]}


def wait_deleted(episode, setting):
    """`list` has the daemon inspect all names, and loads none: the limits spare what is in memory."""
    episode.client.list()
    episode.daemon.said(rf"deleting .*\({setting}=\)")


def limit_followed_the_rules(episode, setting, log):
    """Rule 1: only what may go has gone, in the right order, and the log names it."""
    before, gone, has_taken_protected = list(deletable(episode)), [], False
    for name, reference in episode.names.items():
        history = history_of(episode, name)
        rows = {row["id"]: row for row in filter(None, [history["run"], *history["archived"]])}
        trimmed = [run for run in reference.runs if run.marks and id_of(episode, run) in log]
        # A marked checkpoint that stays is listed under its writer's id, even if another branch had it and the writer is deleted.
        writers = {run.only_marks().writer for run in trimmed + reference.hidden}
        reused = {id_of(episode, run) for run in reference.runs if run.writer in writers and id_of(episode, run) in log}
        missing = [
            run for run in reference.runs if id_of(episode, run) not in rows.keys() - reused and run not in trimmed
        ]
        if name != "unnamed" and any(reference.is_result(run) and run.newest.updates for run in missing + trimmed):
            assert setting.startswith("ended"), f"{setting} has taken a result of {name}"
            has_taken_protected = True
        for run in missing:
            assert not run.marks, f"a limit has taken a marked checkpoint of {name}"
            assert id_of(episode, run) in log or not run.newest.updates, (
                f"the log does not say that run {id_of(episode, run)} of {name} was deleted"
            )
        reference.delete(missing + trimmed)
        listed(episode, name)
        gone += missing
    if setting.endswith("age"):
        return  # the time of archiving has whole seconds, and may lie ahead to keep the order: some runs may not be old enough yet
    last = (
        (3, 0) if has_taken_protected else max((priority for priority, _, run in before if run in gone), default=(0, 0))
    )
    spared = [(name, id_of(episode, run)) for priority, name, run in before if priority < last and run not in gone]
    assert not spared, f"{spared} should have gone first"


# ---- the disk ----


def on_disk(episode):
    """Everything that nobody asked to delete is in some file. The daemon must not be running."""
    stored = stored_weights(episode.state).values()
    for name, reference in episode.names.items():
        for run in reference.runs + reference.hidden:
            for why, version, profiles in run.owed() if run.newest.updates else ():
                for profile in profiles:
                    is_there = any(version.has(profile, weights) for weights in stored)
                    assert is_there, (
                        f"not on disk: {profile} of the {why} version, step {version.step}, of {name}, run "
                        f"{id_of(episode, run)}"
                    )


def only_marks_on_disk(episode):
    """After `remove` of every name."""
    marked = [
        version
        for reference in episode.names.values()
        for run in reference.runs + reference.hidden
        for version in run.marks
    ]
    for path, weights in stored_weights(episode.state).items():
        assert any(version.has(profile, weights) for version in marked for profile in (*DECAYS, *POWER_STDS)), (
            f"remove has left {path}"
        )
