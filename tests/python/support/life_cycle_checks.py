"""Compares a daemon, and its state directory, with the reference of an episode of life_cycle.py."""

from __future__ import annotations

import time

import emad
from conftest import WAIT_SECONDS
from runs_reference import Run, Version
from state_files import read_weights, stored_weights


def wait_until(holds, what):
    due = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < due, f"waited in vain for {what}"
        time.sleep(0.002)


def history_of(episode, name):
    try:
        return episode.client.history(name)
    except emad.NoModelError:
        return {"run": None, "archived": [], "versions": [], "generations": [], "snapshots": []}


def checkpoints_of(history):
    """Until a run has a checkpoint of its own, the history has those of the run before it, and says so."""
    return [row for row in history["generations"] if row["state"] == "whole" and history["owned"]]


def row_of(episode, name):
    return next((row for row in episode.client.list()["models"] if row["model"] == name), None)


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


def sort_remnants(episode, reference, rows):
    """Neither the ids nor the order of what `remove` has left of several runs is specified: their weights identify them."""
    for row in rows:
        unknown = [run for run in reference.archived if run.is_remnant and run.id is None and run.newest.step == row["step"]]
        if unknown and row["id"] not in [run.id for run in reference.archived]:
            with episode.client.view(row["model"], "ema") as view:
                for run in [run for run in unknown if run.newest.has("ema", view["w"])][:1]:
                    run.id = row["id"]
    order = [row["id"] for row in rows]
    free = iter(index for index, one in enumerate(order) if one not in [run.id for run in reference.archived])
    places = {run: order.index(run.id) if run.id in order else next(free, len(order)) for run in reference.archived}
    reference.archived.sort(key=places.get)


def listed(episode, name):
    """The daemon lists the reference's runs and no others, and a run keeps its id. Returns the history."""
    reference, history = episode.names[name], history_of(episode, name)
    assert (history["run"] is None) == (reference.current is None), f"{name}: the current run is {history['run']}"
    rows = history["archived"]
    if any(run.is_remnant for run in reference.archived):
        sort_remnants(episode, reference, rows)
    found = [(row["step"], row["updates"]) for row in rows]
    assert found == [(run.newest.step, run.newest.updates) for run in reference.archived], f"{name}: archived are {rows}"
    for run, row in zip(reference.runs, filter(None, [history["run"], *rows])):
        assert run.id in (None, row["id"]), f"{name}: run {run.id} is {row['id']} now"
        assert row.get("kind", "run") == reference.kind_of(run), f"{name}: {row} is of another kind"
        run.id = row["id"]
    assert len({run.id for run in reference.runs}) == len(reference.runs), f"{name}: two runs have one id"
    return history


def follow_marks(episode, name):
    """A marked checkpoint of a step that two branches of a run have in common may have moved to the one that is current."""
    current, *others = episode.names[name].runs
    for step in {row["step"] for row in checkpoints_of(history_of(episode, name)) if row["keep"]} - current.marks:
        owner = next((run for run in others if step in run.marks and run.at(step) is current.at(step)), None)
        assert owner, f"{name} has a mark at step {step} that nobody has set"
        owner.marks.remove(step)
        current.marks.add(step)


def check_version(episode, name, version, **options):
    for profile in version.values:
        with episode.client.view(name, profile, **options) as view:
            what = f"{name} {options}: {profile} is {view['w']} at step {view.step}, not {version}"
            assert view.step == version.step and version.has(profile, view["w"]), what
            assert view.updates == version.updates or profile != "ema", what  # the other profiles may have started later


def check_best(episode, name, reference, **options):
    """Rule 5."""
    if reference.best_step is None:
        return
    try:
        check_version(episode, name, reference.at(reference.best_step), best="accuracy", **options)
    except emad.NoVersionError:
        if reference.best_step not in reference.unkept:
            raise


def scores_of(episode, name):
    return {row["step"]: row["value"] for row in episode.client.scores(name).get("accuracy", {"scores": []})["scores"]}


def served(episode, name):
    """Each run has its own weights, scores, best version, marks and snapshot= files, and nothing of another (rules 3 to 5)."""
    if len({name, *episode.trainers, *episode.evaluations}) > 2:
        return  # models-max may leave no room to load it
    reference, history = episode.names[name], listed(episode, name)
    for run in episode.random.sample(reference.archived, min(2, len(reference.archived))):
        check_version(episode, name, run.newest, run=run.id)
        check_best(episode, name, run, run=run.id)
    run = reference.current
    if not run:
        return
    check_version(episode, name, run.newest)
    if not run.is_remnant:
        assert scores_of(episode, name) == run.scores, f"{name}: the scores are {scores_of(episode, name)}, not {run.scores}"
        check_best(episode, name, run)
    if not history["owned"]:
        return
    checkpoints = checkpoints_of(history)
    assert all(run.at(row["step"]) for row in checkpoints), f"{name} is at step {run.newest.step}, and lists {checkpoints}"
    assert {row["step"] for row in checkpoints if row["keep"]} == run.marks, f"{name}: the marks {run.marks} are not in {checkpoints}"
    snapshots = {row["step"] for row in history["snapshots"] if run.at(row["step"])}
    assert snapshots >= run.snapshots, f"{name} has lost the snapshots {run.snapshots - snapshots}"
    for step in sorted(snapshots):
        weights = read_weights(episode.state / f"snapshots/{name}/ema/{step:020}.safetensors")
        assert run.at(step).has("ema", weights), f"{name}: the snapshot of step {step} is of another run"
    run.snapshots = snapshots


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
        # One that has gone back to step 0 is still a branch of its run.
        origin = run.origin if history["run"]["origin"] != history["run"]["id"] else object()
        reference.current = run = Run([Version(0, 0, values)], list(values), origin)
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
        reference.archive(run.up_to(history["archived"][0]["step"]))
        run = reference.current
    with episode.client.view(name) as view:
        assert run.written_step <= view.step <= run.newest.step, f"{name} is at step {view.step}; {run.written_step} was written"
        reference.current = left = run.up_to(view.step)
    scores = scores_of(episode, name)
    if not run.is_remnant:
        assert scores.items() <= left.scores.items(), f"{name} has the scores {scores}, not {left.scores}"
        assert run.scores.keys() - scores.keys() <= run.unwritten_scores, f"{name} has the scores {scores}, not {run.scores}"
        left.scores = scores
    # A checkpoint that was written between a change of profiles and the next update names the new ones.
    following = next((list(version.values) for version in run.versions if version.step > left.newest.step), run.profiles)
    left.profiles = [profile["name"] for profile in episode.client.show(name)["profiles"]]
    assert left.profiles in (list(left.newest.values), following), f"{name} has the profiles {left.profiles}"
    left.written()
    served(episode, name)


# ---- limits ----


def deletable(episode):
    """What the default limits may delete, as (priority, name, run). Lower priorities go first (rule 1)."""
    for name, reference in episode.names.items():
        for run in reference.runs:
            if run.marks or not run.newest.updates:
                continue
            if name == "unnamed":
                yield (0, 0), name, run
            elif reference.kind_of(run) == "abandoned":
                # They are spared while no run of the name is longer: the resume may have been a mistake.
                if any(other.newest.updates > run.newest.updates for other in reference.archived):
                    yield (1, 0), name, run
            elif run is not reference.current and run not in reference.longest_archived():
                yield (2, run.newest.updates), name, run


def archived_ids(episode):
    """Of the named models only: a history loads the current run, and the limits spare an unnamed one while it is in memory."""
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
        trimmed = [run for run in reference.runs if run.marks and run.id in log]
        missing = [run for run in reference.runs if run.id not in rows and run not in trimmed]
        longest = set(reference.longest_archived())
        if name != "unnamed" and (reference.current in missing + trimmed or (longest and longest <= set(missing + trimmed))):
            assert setting.startswith("ended"), f"{setting} has taken the current or the longest archived run of {name}"
            has_taken_protected = True
        for run in missing:
            assert not run.marks, f"a limit has taken a marked checkpoint of {name}"
            assert run.id in log or not run.newest.updates, f"the log does not say that run {run.id} of {name} was deleted"
        reference.delete(missing + trimmed)
        listed(episode, name)
        gone += missing
    if setting.endswith("age"):
        return  # the time of archiving has whole seconds, and may lie ahead to keep the order: some runs may not be old enough yet
    last = (3, 0) if has_taken_protected else max((priority for priority, _, run in before if run in gone), default=(0, 0))
    spared = [(name, run.id) for priority, name, run in before if priority < last and run not in gone]
    assert not spared, f"{spared} should have gone first"


# ---- the disk ----


def on_disk(episode):
    """Everything that nobody asked to delete is in some file. The daemon must not be running."""
    stored = stored_weights(episode.state).values()
    for name, reference in episode.names.items():
        for run in reference.runs:
            for why, version, profiles in run.owed() if run.newest.updates else ():
                for profile in profiles:
                    is_there = any(version.has(profile, weights) for weights in stored)
                    assert is_there, f"not on disk: {profile} of the {why} version, step {version.step}, of {name}, run {run.id}"


def only_marks_on_disk(episode):
    """After `remove` of every name."""
    marked = [run.at(step) for reference in episode.names.values() for run in reference.runs for step in run.marks]
    for path, weights in stored_weights(episode.state).items():
        assert any(version.has(profile, weights) for version in marked for profile in version.values), f"remove has left {path}"
