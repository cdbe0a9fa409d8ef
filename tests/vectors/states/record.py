#!/usr/bin/env python3
"""Records a state directory with a released emad: record.py BUILT_TREE COMMIT.

Writes COMMIT.tar.gz, and COMMIT.json with what that release served of each run. Uses the features that the release has.
COMMIT.record is the checkpoint of c_trainer.c: a struct emad_ema_record, and the saved values.
"""

import importlib
import inspect
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import numpy as np

HERE = Path(__file__).resolve().parent
PLAIN = {"ema": "constant:decay=0.5"}
WITH_SNAPSHOTS = {"short": "power:std=0.05,snapshot=4", "long": "power:std=0.1,snapshot=4"}


class Release:
    """A daemon of the release, and its own Python client."""

    def __init__(self, tree: Path, directory: Path):
        os.environ["EMAD_LIBRARY"] = str(tree / "build/release/libemad.so")
        sys.path.insert(0, str(tree / "client/python"))
        self.emad = importlib.import_module("emad")
        self.has_scores = hasattr(self.emad.View, "score")
        self.has_unnamed = "unnamed" in inspect.signature(self.emad.Client.trainer).parameters
        self.tree, self.directory, self.state = tree, directory, directory / "state"
        self.command = [tree / "build/release/emad", "--runtime-dir", directory / "run", "--state-dir", self.state]
        self.state.mkdir(mode=0o700)
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command)
        self.client = self.emad.Client(f"ipc://{self.directory}/run/emad.sock", timeout=60)

    def stop(self):
        self.client.close()
        self.process.terminate()
        assert self.process.wait() == 0

    def read(self, name, **options):
        """The step, the updates, and the first weight of each profile."""
        values = {}
        for profile in self.client.show(name)["profiles"]:
            with self.client.view(name, profile["name"], **options) as view:
                values[profile["name"]] = float(view["w"][0])
                counts = {"step": view.step, "updates": view.updates}
        return {**counts, "values": values}

    def train(self, name, base, steps, *, profiles=PLAIN, marks=(), scores=None, seed=None, **options):
        """Pushes the weights base + step, and writes a checkpoint at every fourth step. Returns what the run has at its end."""
        scores = scores if scores and self.has_scores else {}
        marked = []
        with self.client.trainer(name, weights(base + steps[0] - 1), profiles=profiles, **options) as trainer:
            for profile, value in (seed["values"] if seed else {}).items():
                trainer.seed(profile, weights(value), seed["updates"], seed["step"])
            for step in steps:
                trainer.push(step, weights(base + step), wait=True)
                if step in scores:
                    with self.client.view(name) as view:
                        view.score(accuracy=scores[step])
                if step % 4 == 0 or step == steps[-1]:
                    self.client.checkpoint(name)
                    time.sleep(0.2)  # no request waits for the snapshot= files
                if step in marks:
                    self.client.keep_checkpoint(name, step)
                    marked.append(self.read(name))
        time.sleep(1.1)  # archived runs are named by the second
        return {**self.describe(name), "marked": marked}

    def train_in_c(self, checkpoint):
        program, library = self.directory / "c_trainer", self.tree / "build/release/libemad.so"
        paths = [f"-I{self.tree}", f"-Wl,-rpath,{library.parent}"]
        subprocess.run(["cc", *paths, HERE / "c_trainer.c", library, "-o", program], check=True)
        checkpoint.unlink(missing_ok=True)
        subprocess.run([program, f"ipc://{self.directory}/run/emad.sock", checkpoint], check=True)
        return {**self.describe("c-trainer"), "marked": []}

    def describe(self, name):
        scores = self.client.scores(name).get("accuracy") if self.has_scores else None
        return {
            **self.read(name),
            "snapshots": sorted([row["profile"], row["step"]] for row in self.client.history(name)["snapshots"]),
            "scores": [[row["step"], row["value"]] for row in scores["scores"]] if scores else [],
            "best": self.read(name, best="accuracy") if scores else None,
        }

    def damage(self, name):
        """Flips a bit in the newest checkpoint."""
        path = max((self.state / "checkpoints" / name).iterdir()) / "ema.safetensors"
        content = path.read_bytes()
        path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def weights(value):
    return {"w": np.full(4, value, np.float32)}


def record(release, commit):
    """Returns for each name its current run and its archived runs, newest first."""
    train, client = release.train, release.client
    replace = "anew" if release.has_scores else "never"
    names = {}

    first = train("run42/net", 100, range(1, 17), profiles=WITH_SNAPSHOTS, marks=[4], scores={6: 0.5, 8: 0.9, 14: 0.7})
    second = train("run42/net", 200, range(1, 13), profiles=WITH_SNAPSHOTS, scores={8: 0.6, 10: 0.4}, resume=replace)
    names["run42/net"] = {"current": second, "archived": [first]}

    # A mark keeps the first run from being deleted by the third.
    runs = [
        train("sweep", 300 + 100 * i, range(1, 6 + i), marks=[5] if i == 0 else [], resume=replace) for i in range(3)
    ]
    names["sweep"] = {"current": runs[2], "archived": [runs[1], runs[0]]}

    names["removed"] = {"current": None, "archived": [train("removed", 600, range(1, 5), marks=[4])]}
    client.remove("removed")

    later = train("rolled-back", 700, range(1, 9), profiles=WITH_SNAPSHOTS)
    client.rollback("rolled-back", 4)
    names["rolled-back"] = {"current": train("rolled-back", 750, range(5, 7), profiles=WITH_SNAPSHOTS, start_step=4)}
    if client.history("rolled-back").get("archived"):
        names["rolled-back"]["archived"] = [later]

    if release.has_scores:
        saved = train("resumed", 800, range(1, 5), scores={2: 0.5})
        abandoned = train("resumed", 800, range(5, 9), scores={7: 0.9}, start_step=4)
        resumed = train("resumed", 850, range(5, 7), scores={6: 0.4}, start_step=4, rewind="restore", seed=saved)
        names["resumed"] = {"current": resumed, "archived": [abandoned]}
    if (release.state / "snapshot-labels").exists():
        saved = train("branched", 1200, range(1, 5), profiles=WITH_SNAPSHOTS, scores={2: 0.5})
        abandoned = train("branched", 1200, range(5, 13), profiles=WITH_SNAPSHOTS, scores={7: 0.9}, start_step=4)
        options = {"start_step": 4, "rewind": "restore", "seed": saved}
        resumed = train("branched", 1250, range(5, 9), profiles=WITH_SNAPSHOTS, scores={7: 0.6}, **options)
        names["branched"] = {"current": resumed, "archived": [abandoned]}
    if release.has_unnamed:
        names["unnamed"] = {"current": train("unnamed", 900, range(1, 4), unnamed=True)}
    if "emad_ema_open" in (release.tree / "client/emad.h").read_text():
        names["c-trainer"] = {"current": release.train_in_c(HERE / f"{commit}.record")}

    # The release itself finds the first damage, and renames the checkpoint. The second is left for its successor.
    for name, base in (("damage-found", 1000), ("damage-unseen", 1100)):
        names[name] = {"current": train(name, base, range(1, 5))}
        train(name, base, range(5, 7), start_step=4)
    release.stop()
    release.damage("damage-found")
    release.start()
    assert release.read("damage-found")["step"] == 4
    release.stop()
    release.damage("damage-unseen")
    return names


def anonymous(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def main(tree, commit):
    with tempfile.TemporaryDirectory() as directory:
        release = Release(Path(tree).resolve(), Path(directory))
        try:
            names = record(release, commit)
        finally:
            release.process.kill()
        with tarfile.open(HERE / f"{commit}.tar.gz", "w:gz") as archive:
            for part in ("checkpoints", "snapshots", "snapshot-labels"):
                if (release.state / part).exists():
                    archive.add(release.state / part, part, filter=anonymous)
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(runs)}" for name, runs in names.items())
    (HERE / f"{commit}.json").write_text(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
