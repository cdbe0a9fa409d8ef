"""Does to a real daemon, in a random order, what users and machines do to runs, and tells runs_reference.py the same.

life_cycle_jobs.py trains through ModelEMA instead of Client.trainer. life_cycle_checks.py compares the daemon with the reference.
The seed fixes the operations; how they overlap with the daemon's background work varies.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import random
import re
import shutil
import subprocess
import warnings
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import emad
import life_cycle_checks as checks
import life_cycle_readers as readers
import numpy as np
from conftest import HTTP_SETTINGS, WAIT_SECONDS, DaemonProcess, strace_works
from runs_reference import DECAYS, Name, Version
from trainer_process import TrainerProcess

# On disk the first name's directory of snapshot= files holds that of the second.
NAMES = ("net", "net/head", "unnamed")
# Each operation, and how often it is drawn among those that are possible.
WEIGHTS = {
    "start": 5, "resume": 3, "resume_from_state": 5, "resume_from_weights": 3, "change_profiles": 2, "train": 14, "score": 8,
    "watch": 2, "finish_evaluation": 3, "checkpoint": 3, "mark": 2, "end_trainer": 8, "roll_back": 3, "bring_back": 5,
    "remove_run": 2, "remove": 1, "restart_daemon": 1, "kill_daemon": 2, "fill_disk": 1, "free_disk": 3, "hit_limit": 1,
}  # fmt: skip
INTERRUPTIBLE = {"start", "resume_from_state", "roll_back", "bring_back", "remove_run", "remove"}
GOING_BACK = ("start", "resume_from", "roll_back", "bring_back")
RUN_ID = re.compile(r"\b[0-9a-f]{16}\b")
FILE_CALLS = ("rename,renameat,renameat2", "unlink,unlinkat,rmdir", "mkdir,mkdirat", "link,linkat", "fsync,fdatasync")


class Impossible(Exception):
    """The operation does not apply to the present state."""


def require(condition):
    if not condition:
        raise Impossible


@dataclass
class Evaluation:
    """An evaluator that has a version from watch(score=True), and has not scored it yet."""

    loop: object
    view: emad.View
    version: Version
    is_kept: bool = True
    """Whether nothing has happened since that may take the version from the disk."""
    score_count: int = 0
    """Of other scores since. The daemon keeps only the latest four versions that were evaluated."""


def specifications(profiles):
    return {name: f"constant:decay={DECAYS[name]}" + (",snapshot=3" if name == "ema" else "") for name in profiles}


@contextlib.contextmanager
def heard():
    """Collects the warnings that a script would see."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", emad.EmadWarning)
        yield caught


class Episode:
    operations = WEIGHTS

    def __init__(self, directory, seed, hidden_settings="", checkpoint_updates=(0, 0, 2, 5)):
        """hidden_settings: settings of the daemon that the reference does not know. checkpoint_updates: one of these is drawn."""
        self.random, self.seed, self.done = random.Random(seed), seed, []
        self.names = {name: Name() for name in NAMES}
        self.trainers, self.evaluations = {}, {}
        self.ids = {}  # what the daemon calls the runs of each writer
        self.lost = {}  # by name: the current run as it was before a crash; the user's own checkpoints still have its versions
        self.seeded_steps = {}  # by name: the latest step to which a run was restored with the reference's values
        self.readers, self.scores_by_emactl = itertools.cycle(readers.READERS), itertools.cycle([False, True])
        self.last_read = {}  # see checks.is_unread
        self.is_full = self.is_interrupted = False
        self.can_interrupt = strace_works()
        directory.mkdir()
        self.state, self.segments = directory / "state", directory / "segments"
        self.state.mkdir()
        mount = ["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "tmpfs", self.state]
        self.can_fill = subprocess.run(mount, capture_output=True, check=False).returncode == 0
        self.settings = (
            f"{HTTP_SETTINGS}[daemon]\nsegments-dir={self.segments}\n[limits]\nslots=6\nmodels-max={self.random.choice([4, 32])}\n"
            f"[checkpoint]\ncheckpoint-updates={self.random.choice(checkpoint_updates)}\n{hidden_settings}"
        )
        self.daemon, self.client = DaemonProcess(directory, self.settings), None

    def __enter__(self):
        with contextlib.ExitStack() as failed:
            failed.push(self)
            self.daemon.start()
            self.client = emad.Client(self.daemon.url)
            failed.pop_all()
        return self

    def __exit__(self, kind, *_):
        self.daemon.kill()
        for trainer in self.trainers.values():
            trainer.close()
        if self.client:
            self.client.close()
        if kind:
            print(f"episode {self.seed}:", *self.done, sep="\n  ")
            print(*(path.relative_to(self.state) for path in sorted(self.state.rglob("*")) if path.is_file()), sep="\n")
            print(self.daemon.log())
        if self.can_fill:
            subprocess.run(["umount", "--lazy", self.state], check=True)

    def play(self, count):
        """Does so many operations."""
        name = NAMES[0]
        for _ in range(count):
            if self.random.random() < 0.15:
                name = self.random.choice(NAMES)
            while not self.attempt(self.random.choices(list(self.operations), list(self.operations.values()))[0], name):
                pass
            # A whole check gives the disk time, so that some operations must follow each other without one.
            if self.random.random() < 0.5 and not self.is_full:
                checks.served(self, name)
            elif self.done[-1].startswith(GOING_BACK):
                checks.check_steps(self, name)

    def attempt(self, operation, name):
        """Returns whether the operation was possible."""
        is_quiet = not (self.trainers or self.evaluations or self.is_full)
        self.is_interrupted = (
            self.random.random() < 0.25 and operation in INTERRUPTIBLE and is_quiet and self.can_interrupt
        )
        self.done.append(f"{operation} {name}")
        try:
            getattr(self, operation)(name)
        except Impossible:
            self.done.pop()
            return False
        except emad.Error as error:
            # A full disk may refuse anything, and then nothing has changed. It also keeps idle models from making room.
            if not (self.is_full and (error.code == -errno.ENOSPC or isinstance(error, emad.LimitError))):
                raise
            self.note("refused")
        if self.is_full:
            # A run that finds no room may give up all versions but its best one and those under evaluation.
            for run in (run for reference in self.names.values() for run in reference.runs):
                run.records = [version for version in run.records if version is run.best]
        return True

    def note(self, *details):
        self.done[-1] += "".join(f", {detail}" for detail in details)

    def finish(self):
        """Ends all work, and cuts the power when every run should be on disk."""
        self.done.append("finish")
        if self.is_full:
            self.free_disk(None)
        for name in list(self.evaluations):
            self.finish_evaluation(name)
        for name in list(self.trainers):
            self.trainers.pop(name).close()
        for name in NAMES:
            checks.wait_written(self, name)
        self.daemon.kill()

    # ---- trainers ----

    def weights(self):
        return np.array([self.random.random() for _ in range(3)], np.float32)

    def idle_run(self, name):
        """The current run, which no trainer has."""
        require(self.names[name].current and name not in self.trainers)
        return self.names[name].current

    def require_room(self, name):
        """With models-max=4, places must be left for reading, and for a replaced run that an evaluator still holds."""
        require(len({name, *self.trainers, *self.evaluations}) <= 2)

    def require_archivable(self, name, version=None):
        """A resume from this version, or from any, must not abandon steps that a full disk has not taken.

        It would give them up, which test_full_disk_jobs.py checks.
        """
        run = self.names[name].current
        if self.is_full and run and not (version and run.newest in version.past):
            require(run.written_step >= run.newest.step and not run.unwritten_scores)

    def register(self, name, weights, profiles, seed=None, **options):
        """Opens a trainer, which may give its own saved EMA back. Returns whether the script was told of an archived run."""
        self.require_room(name)
        options.update(profiles=specifications(profiles), unnamed=name == "unnamed")

        def open_trainer(client):
            trainer = client.trainer(name, {"w": weights}, **options)
            for profile in profiles if seed else ():
                trainer.seed(profile, {"w": seed.values[profile]}, seed.updates, seed.step)
            return trainer

        if self.is_interrupted:
            with heard(), contextlib.closing(TrainerProcess(self.daemon.url, WAIT_SECONDS)) as process:
                self.interrupt(lambda: open_trainer(process), also_kill=process.close)
        with heard() as warned, contextlib.ExitStack() as failed:
            client = self.client
            if self.random.random() < 0.06:
                client = failed.enter_context(contextlib.closing(TrainerProcess(self.daemon.url, WAIT_SECONDS)))
            self.trainers[name] = open_trainer(client)
            failed.pop_all()
        said = " ".join([self.trainers[name].report, *(str(warning.message) for warning in warned)])
        return bool(RUN_ID.search(said)) or self.is_interrupted

    def start(self, name):
        require(name not in self.trainers)
        weights, resume = self.weights(), self.random.choice(["never", "anew"])
        profiles = self.random.choice([["ema"], ["ema", "slow"]])
        is_told = self.register(name, weights, profiles, resume=resume)
        self.lost.pop(name, None)
        assert not self.names[name].start(Version(0, 0, dict.fromkeys(profiles, weights))) or is_told, (
            "the script was not told that a run was archived"
        )
        if self.random.random() < 0.9:
            self.train(name)

    def resume(self, name):
        run = self.idle_run(name)
        self.register(
            name, self.weights(), run.profiles, resume=self.random.choice(["auto", "must"]), start_step=run.newest.step
        )

    def resume_from_state(self, name):
        """The script's own checkpoint has the EMA, of a step behind, at or ahead of the daemon's."""
        run = self.idle_run(name)
        lost = self.lost.get(name, run)
        versions = lost.versions if run.newest in lost.versions else run.versions
        choices = [version for version in versions if version.updates and list(version.values) == run.profiles]
        require(choices)
        saved = self.random.choice(choices[-8:])
        self.require_archivable(name, saved)
        self.note(f"step {saved.step}")
        self.seeded_steps[name] = max(saved.step, self.seeded_steps.get(name, 0))
        is_told = self.register(name, self.weights(), run.profiles, saved, rewind="restore", start_step=saved.step)
        newest = run.newest
        assert not self.names[name].restore(saved) or is_told, "the script was not told that steps were abandoned"
        if saved.step > newest.step:
            self.forget_lost_branches(name, newest)

    def forget_lost_branches(self, name, newest):
        """Client.trainer does not say which branch its seeds are of, so the steps after `newest` are the run's own from now on."""
        run, copies = self.names[name].current, {}
        for version in [version for version in run.versions if version.step > newest.step]:
            newest = copies[version] = replace(version, parent=newest)
        self.names[name].tree += copies.values()
        run.newest, run.snapshots = newest, {copies.get(version, version) for version in run.snapshots}

    def resume_from_weights(self, name):
        """The script's own checkpoint has no EMA: the run goes back to the nearest version that the daemon has."""
        self.require_room(name)
        rewind = self.random.choice(["back", "aside"])

        def register(step):
            return self.register(
                name, self.weights(), self.names[name].current.profiles, rewind=rewind, start_step=step
            )

        self.idle_run(name)
        self.require_archivable(name)
        self.go_back(name, register)

    def change_profiles(self, name):
        run = self.idle_run(name)
        require(run.newest.updates)
        profiles = self.random.choice(
            [one for one in (["ema"], ["ema", "slow"], ["ema", "fast"]) if one != run.profiles]
        )
        self.note(profiles)
        checks.listed(self, name)
        is_told = self.register(name, self.weights(), profiles, resume="adapt", start_step=run.newest.step)
        assert not self.take_profiles(name, profiles) or is_told, "the script was not told that a profile was archived"
        self.train(name)

    def take_profiles(self, name, profiles):
        """Returns whether a copy of the run is archived for that."""
        reference = self.names[name]
        # A version need not be archived twice, and a marked checkpoint may name the profiles that were to follow it.
        is_open = reference.current.copied is reference.current.newest or reference.current.is_remnant
        is_archived = reference.change_profiles(profiles, checks.new_copies(self, name) > 0 if is_open else None)
        if is_archived and self.is_full and reference.current.written_step < 0:
            # Abandoned steps that a full disk keeps in place may be archived before or after the dropped profile.
            reference.archived[0].is_ordered = False
        return is_archived

    def train(self, name):
        require(name in self.trainers)
        run = self.names[name].current
        for _ in range(self.random.randint(1, 4)):
            weights = self.weights()
            with heard():
                assert self.trainers[name].push(run.newest.step + 1, {"w": weights}, wait=True).outcome == "applied"
            self.names[name].push(weights)
        self.note(f"to step {run.newest.step}")

    def end_trainer(self, name):
        require(name in self.trainers)
        self.note("killed" if isinstance(self.trainers[name], TrainerProcess) else "closed")
        self.trainers.pop(name).close()
        checks.wait_detached(self, name)
        if self.random.random() < 0.5 and not self.is_full:
            checks.wait_written(self, name)

    # ---- evaluators ----

    def trained_run(self, name):
        run = self.names[name].current
        require(run and run.newest.updates)
        self.require_room(name)
        return run

    def give_score(self, name, evaluation, score):
        """score(accuracy=, lower=) is that of a view or of an EMA."""
        run, version = self.names[name].current, evaluation.version
        value = self.random.random() + version.step / 20
        self.note(f"{value:.3f} at step {version.step}")
        if run:
            checks.check_scores(self, name)
        with heard() as warned:
            score(accuracy=value, lower=False)
        is_taken = bool(run) and checks.scores_of(self, name).get(version.step) == value
        if not is_taken:
            assert warned and not (run and version in run.versions), (
                f"the score of one of the run's versions is lost: {warned}"
            )
            return
        # The version of a step that a crash has lost may still become the run's again.
        assert version in run.newest.trained or run.newest in version.past, (
            "the run has taken the score of another branch"
        )
        assert not warned or self.is_full or not evaluation.is_kept or evaluation.score_count >= 3, warned[0].message
        best = run.best
        run.scores = {**{one: old for one, old in run.scores.items() if one.step != version.step}, version: value}
        version.scores.add(value)
        if name in self.evaluations:
            self.evaluations[name].score_count += 1
        if run.best is not version:
            run.expect_best(best)
        # A client is warned only once that the disk is full.
        if warned or (self.is_full and self.client.show(name)["checkpoint"]["space_warning"]):
            run.unkept.add(version)
            run.unwritten_scores.add(version)
            return
        if run.best is version:  # A worse score goes into the manifest of the checkpoint that is there.
            run.records.append(version)
            run.written_step = max(run.written_step, min(version.step, run.newest.step))

    def score(self, name):
        run = self.trained_run(name)
        if next(self.scores_by_emactl) and not self.is_full:
            self.note("by emactl watch")
            self.give_score(
                name,
                Evaluation(None, None, run.newest),
                functools.partial(readers.score_by_emactl, self, name, run.newest),
            )
            return
        with self.client.view(name) as view:
            self.give_score(name, Evaluation(None, view, run.newest), view.score)

    def watch(self, name):
        run = self.trained_run(name)
        require(name not in self.evaluations)
        loop = self.client.watch(name, score=True, timeout=WAIT_SECONDS)
        self.evaluations[name] = Evaluation(loop, next(loop), run.newest, is_kept=not self.is_full)
        assert run.newest.has("ema", self.evaluations[name].view["w"]), f"{name}: watch has not given {run.newest}"

    def finish_evaluation(self, name):
        require(name in self.evaluations)
        evaluation = self.evaluations.pop(name)
        with contextlib.closing(evaluation.loop):
            self.give_score(name, evaluation, evaluation.view.score)

    def disturb_evaluation(self, name):
        if name in self.evaluations:
            self.evaluations[name].is_kept = False

    # ---- operators ----

    def checkpoint(self, name):
        run = self.trained_run(name)
        assert self.client.checkpoint(name) == run.newest.step
        run.written()

    def mark(self, name):
        self.checkpoint(name)
        run = self.names[name].current
        self.client.keep_checkpoint(name, run.newest.step)
        writers = run.marks.get(run.newest, ())
        if not writers or checks.mark_counts(self, name)[run.newest.step] > len(writers):
            run.marks[run.newest] = (*writers, run.writer)

    def go_back(self, name, ask):
        """ask(step) takes the run to the newest version up to that step; it returns whether the user knows what happened."""
        run = self.trained_run(name)
        require(run.newest.step > 1)
        step = self.random.randrange(max(1, run.newest.step - 8), run.newest.step)
        nearest = checks.nearest_listed(self, name, step)
        self.note(f"step {step}", f"nearest {nearest}")
        try:
            is_told = ask(step)
        except emad.NoVersionError:
            assert nearest is None, "the version to go back to was listed, and is gone"
            return
        with self.client.view(name) as view:
            self.note(f"took {view.step}")
            assert (nearest or 0) <= view.step <= step
            assert self.names[name].go_back(run.at(view.step)) and is_told, (
                "the script was not told that steps were abandoned"
            )

    def roll_back(self, name):
        run = self.idle_run(name)

        def roll_back(step):
            try:
                self.ask(lambda: self.client.rollback(name, step))
            except emad.SystemCallError:
                # On a full disk the later steps may be written, and the rolled back run not: the error says so.
                if not self.is_full or checks.history_of(self, name)["step"] == run.newest.step:
                    raise
            return True

        self.go_back(name, roll_back)
        if self.names[name].current is not run and not self.is_full:
            self.names[name].current.written()

    def archived_run(self, name):
        require(self.names[name].archived)
        checks.listed(self, name)
        run = self.random.choice(self.names[name].archived)
        self.note(f"{checks.id_of(self, run)} of step {run.newest.step}")
        return run

    def bring_back(self, name):
        require(name not in self.trainers)
        self.require_room(name)
        run = self.archived_run(name)
        is_default = run is self.names[name].archived[0] and not self.is_interrupted
        back = self.ask(
            lambda: self.client.rollback(name, aside=True, run=None if is_default else checks.id_of(self, run))
        )
        assert back.step == run.newest.step
        self.names[name].bring_back(run)
        if run.is_remnant:  # a marked checkpoint may name the profiles that were to follow it
            checks.wait_for_profiles(self, name)
            run.profiles = checks.profiles_of(self, name)
        checks.follow_marks(self, name, run)
        self.disturb_evaluation(name)

    def remove_run(self, name):
        run = self.archived_run(name)
        self.ask(
            lambda: self.client.remove(name, run=checks.id_of(self, run)),
            if_repeated=(emad.NoVersionError, emad.NoModelError),
        )
        self.names[name].delete([run])
        self.disturb_evaluation(name)

    def remove(self, name):
        require(self.names[name].runs and name not in self.trainers)
        history = checks.listed(self, name)
        if self.is_full and history["run"] and not history["owned"]:
            self.names[name].return_marks()
        self.ask(lambda: self.client.remove(name), if_repeated=emad.NoModelError)
        self.names[name].delete(self.names[name].runs)
        self.disturb_evaluation(name)

    # ---- the machine ----

    def ask(self, request, if_repeated=()):
        """Makes a request, and repeats it if a power failure has made it fail. if_repeated: errors that say it was done already."""
        if not self.is_interrupted:
            return request()
        answer = self.interrupt(request)
        if not isinstance(answer.exception(), emad.Error):
            return answer.result()
        with contextlib.suppress(if_repeated):
            return request()

    def interrupt(self, request, also_kill=lambda: None):
        """The host loses power at one of the system calls for a request, or after the answer. Returns the request's future."""
        self.checkpoint_all()
        calls, count = self.random.choice(FILE_CALLS), self.random.choice([1, 1, 2, 2, 3, 4, 6])
        calls = ",".join(f"?{call}" for call in calls.split(","))  # not every architecture has them all
        self.note(f"killed at call {count} of {calls}")
        inject = ["-e", f"trace={calls}", "-e", f"inject={calls}:signal=KILL:when={count}", "-o", "/dev/null"]
        with subprocess.Popen(
            ["strace", "-f", "-p", str(self.daemon.process.pid), *inject], stderr=subprocess.PIPE
        ) as strace:
            strace.stderr.readline()
            with ThreadPoolExecutor(1) as pool:
                answer = pool.submit(request)
                checks.wait_until(
                    lambda: answer.done() or self.daemon.process.poll() is not None, "an answer or the kill"
                )
                self.cut_power()
                also_kill()
                self.daemon.start()
        return answer

    def all_written(self):
        for run in filter(None, (name.current for name in self.names.values())):
            run.written()

    def checkpoint_all(self):
        self.client.checkpoint()
        self.all_written()

    def shut_down(self):
        assert self.daemon.stop() == 0
        self.all_written()

    def cut_power(self):
        self.daemon.kill()
        shutil.rmtree(self.segments)

    def leave(self):
        """Trainers and evaluators end with their host."""
        for name in list(self.trainers):
            self.trainers.pop(name).close()
        for name in list(self.evaluations):
            self.evaluations.pop(name).loop.close()

    def restart_daemon(self, _):
        """The daemon is killed, and the next one adopts its memory. Trainers stay, and attach to it with their next push."""
        self.daemon.kill()
        self.daemon.start()
        for name in self.trainers:
            self.train(name)

    def kill_daemon(self, _):
        """The host loses power, or shuts down."""
        if self.random.random() < 0.3 and not self.is_full:
            self.note("shutdown")
            self.shut_down()
        self.cut_power()
        self.leave()
        checks.on_disk(self)
        self.daemon.start()
        for name in NAMES:
            if self.names[name].current:
                self.lost[name] = self.names[name].current
                checks.recovered(self, name)

    def fill_disk(self, _):
        require(self.can_fill and not self.is_full)
        with contextlib.suppress(OSError), open(self.state / "filler", "wb", buffering=0) as filler:
            while True:
                filler.write(bytes(1 << 20))
        self.is_full = True
        for evaluation in self.evaluations.values():
            evaluation.is_kept = evaluation.is_kept and not evaluation.score_count

    def free_disk(self, _):
        require(self.is_full)
        (self.state / "filler").unlink()
        self.is_full = False
        self.checkpoint_all()  # the daemon would try again by itself, but after up to five minutes

    def hit_limit(self, _):
        """A daemon with a small limit runs until it has deleted something."""
        require(not (self.trainers or self.evaluations or self.is_full))
        for name in NAMES:
            checks.listed(self, name)
        setting = self.random.choice(["unnamed-max", "unnamed-max", "unnamed-age", "ended-max", "ended-age"])
        ids = {checks.id_of(self, run) for _, name, run in checks.deletable(self) if name != "unnamed"}
        # A limit of bytes never takes the last run that it counts.
        require(len(ids) > 1)
        self.shut_down()
        size = min(path.stat().st_size for path in self.state.rglob("*.safetensors"))
        limit = self.random.randrange(1, len(ids) * size) if setting.endswith("max") else "1ms"
        checks.limit_followed_the_rules(self, setting, self.run_with_limit(setting, limit))

    def run_with_limit(self, setting, limit):
        """Starts from a daemon that has shut down. Returns the log of the one with the limit."""
        self.cut_power()
        self.note(f"{setting}={limit}")
        self.daemon.configuration.write_text(f"{self.settings}{setting}={limit}\n")
        self.daemon.start()
        checks.wait_deleted(self, setting)
        assert self.daemon.stop() == 0
        log = self.daemon.log()[self.daemon.log_begin :]
        self.daemon.configuration.write_text(self.settings)
        self.daemon.start()
        return log
