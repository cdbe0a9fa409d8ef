"""All that a name gives its readers, as a value that == compares."""

import contextlib
from pathlib import Path

import emad


def _values(client, model, **options):
    with client.view(model, **options) as view:
        return view.step, view.updates, {name: view[name].tobytes() for name in view}


def _run(client, model):
    """Of the current run, or of an archived one by its read-only name."""
    history, shown, scores = client.history(model), client.show(model), client.scores(model)
    best = {}
    for metric in scores:
        with contextlib.suppress(emad.NoVersionError):
            best[metric] = _values(client, model, best=metric)
    return {
        "checkpoints": [(row["step"], row["version"], row["keep"]) for row in history["generations"]],
        "snapshots": sorted((row["profile"], row["step"]) for row in history["snapshots"]),
        "schedules": [row["specification"] for row in shown["profiles"]],
        "closed": shown["closed"],
        "scores": {metric: [(row["step"], row["value"]) for row in one["scores"]] for metric, one in scores.items()},
        "best": best,
        "values": _values(client, model),
    }


def _files(archived):
    """The snapshot= files of archived runs, by owner. Their directory changes whenever a run is archived.

    A file of a step that branches have in common is all of theirs: whichever is restored gets it.
    """

    def owner(row, step):
        for entry in row["lineage"].split(","):
            branch, _, last = entry.partition(":")
            if not last or step <= int(last):
                return row["origin"], branch

    return sorted(
        (owner(row, int(path.stem)), directory["profile"], path.name, path.read_bytes())
        for row in archived
        for directory in row["snapshot_directories"]
        for path in Path(directory["directory"]).glob("*.safetensors")
    )


def state_of(client, name):
    """Waits for an undo that is due."""
    history = client.history(name)
    members = "id", "kind", "step", "updates", "archived_us", "best"
    archived = [([row[key] for key in members], _run(client, row["model"])) for row in history["archived"]]
    return {"run": history["run"], **_run(client, name), "archived": archived, "files": _files(history["archived"])}
