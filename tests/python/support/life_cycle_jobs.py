"""Episodes whose named runs are trained by jobs with a ModelEMA, so that its decision is a part of the life cycle.

A job saves a checkpoint at some steps. A later job starts from any of them, with the EMA's state or with the weights alone.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from dataclasses import dataclass, replace
from unittest import mock

import emad
import life_cycle_checks as checks
import numpy as np
from life_cycle import WEIGHTS, Episode, Evaluation, heard, require
from runs_reference import DECAYS, POWER_STDS, Version

PROFILES = ["ema", *POWER_STDS]


@dataclass(frozen=True)
class Saved:
    """A user's checkpoint."""

    weights: np.ndarray
    state: dict
    version: Version


class Died(BaseException):
    """The job's process ends here."""


class Job:
    def __init__(self, client, name, weights, **options):
        import emad.torch
        import torch

        self.model = torch.nn.Module()
        self.model.w = torch.nn.Parameter(torch.tensor(weights))
        schedule = f"constant:decay={DECAYS['ema']}"
        self.ema = emad.torch.ModelEMA(self.model, schedule=schedule, posthoc=3, every=1, name=name, client=client, **options)

    def update(self, weights):
        self.model.w.detach().numpy()[:] = weights
        self.ema.update(self.model)
        self.ema.flush()

    def close(self):
        with heard(), contextlib.suppress(emad.Error):
            self.ema.close()


def for_jobs(operation):
    """The unnamed run keeps its Client.trainer, because ModelEMA would make up a new name each time."""

    @functools.wraps(operation)
    def either(self, name):
        if name != "unnamed":
            return operation(self, name)
        require(hasattr(Episode, operation.__name__))
        return getattr(Episode, operation.__name__)(self, name)

    return either


class JobEpisode(Episode):
    operations = {**WEIGHTS, "start": 2, "resume_from_state": 8, "resume_from_weights": 5, "die_in_resume": 2, "watch": 4, "kill_daemon": 3}  # noqa: RUF012

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.saved = {name: [] for name in self.names}

    # ---- starting ----

    @contextlib.contextmanager
    def job(self, name, weights, **options):
        """Yields a new job, and the warnings that it gets. Episode has the registrations that a full disk refuses."""
        self.require_room(name)
        require(name not in self.trainers and not self.is_full)
        self.is_interrupted = False
        checks.listed(self, name)
        with heard() as warned:
            self.trainers[name] = Job(self.client, name, weights, **options)
            yield self.trainers[name], warned

    def checkpoint_of_a_job(self, name):
        require(self.saved[name])
        index = self.random.randrange(len(self.saved[name]))
        index = max(index, len(self.saved[name]) - self.random.choice([1, 4, 1000]))
        self.note(f"checkpoint {index} of step {self.saved[name][index].version.step}")
        return self.saved[name][index]

    def take_run(self, name, run):
        if run is not self.names[name].current:
            self.note("an archived run")
            self.names[name].bring_back(run)
            self.disturb_evaluation(name)

    @for_jobs
    def start(self, name):
        weights = self.weights()
        with self.job(name, weights, **self.random.choice([{}, {"resume": "never"}])):
            self.names[name].start(Version(0, 0, dict.fromkeys(PROFILES, weights)))
            self.train(name)

    @for_jobs
    def resume(self, name):
        require(False)

    @for_jobs
    def change_profiles(self, name):
        require(False)

    @for_jobs
    def resume_from_state(self, name):
        """It is exact, whatever has happened under the name since, and continues the run that has most of the checkpoint's past."""
        reference, saved = self.names[name], self.checkpoint_of_a_job(name)
        with self.job(name, saved.weights) as (job, warned):
            job.ema.load_state_dict(copy.deepcopy(saved.state))
        assert not [one for one in warned if one.category is emad.ResumeWarning], warned[0].message
        run = reference.nearest_run(saved.version)
        if run:
            self.take_run(name, run)
            before = set(run.versions)
            reference.restore(saved.version)
            reference.current.pushed &= before
            self.follow_marks(name, run)
        else:
            self.note("a new run")
            reference.start(replace(saved.version, parent=None, scores=set()))
        if self.random.random() < 0.8:
            self.train(name)

    def follow_marks(self, name, run):
        """The marks that came with an archived run may be of steps that it has abandoned since."""
        reference = self.names[name]
        if not any(other.marks for other in reference.archived):
            return
        if run is not reference.current:
            checks.wait_until(lambda: checks.history_of(self, name)["owned"], "the first checkpoint after the resume")
            checks.listed(self, name)
            checks.follow_marks(self, name, run)
        checks.follow_marks(self, name, reference.current)

    @for_jobs
    def die_in_resume(self, name):
        """The job dies when it has restored some of the profiles. The run that it was resuming stays as it was."""
        reference, saved = self.names[name], self.checkpoint_of_a_job(name)
        run = reference.nearest_run(saved.version)
        seed, calls = emad.Trainer.seed, iter(range(self.random.randrange(len(PROFILES))))

        def seed_or_die(*arguments, **options):
            if next(calls, None) is None:
                raise Died
            return seed(*arguments, **options)

        with self.job(name, saved.weights) as (job, _), mock.patch.object(emad.Trainer, "seed", seed_or_die), contextlib.suppress(Died):
            job.ema.load_state_dict(copy.deepcopy(saved.state))
        self.trainers.pop(name).close()
        if run:
            self.take_run(name, run)
            if saved.version is run.newest:
                reference.restore(saved.version)  # the daemon has these values already, so the resume is complete
            # The files of steps that a crash has lost are kept apart once a job resumes without them (rule 3).
            reference.current.snapshots &= {*run.versions, *saved.version.past}
        checks.wait_until(lambda: not (checks.row_of(self, name) or {}).get("ranks_attached"), "the job to be gone")
        if reference.current and not reference.current.newest.updates and not checks.history_of(self, name)["run"]:
            reference.current = None
        if run:
            self.follow_marks(name, run)

    @for_jobs
    def resume_from_weights(self, name):
        """A run that has had these weights goes on from them, or warns that it has only an EMA near them. Else a new run starts."""
        reference, saved = self.names[name], self.checkpoint_of_a_job(name)
        with self.job(name, saved.weights) as (job, warned):
            current = reference.current
            is_initial = current and current.newest.updates and current.versions[0].step == 0 and current.versions[0].has("ema", saved.weights)
            run = None if is_initial else next((run for run in reference.runs if saved.version in run.pushed), None)
            if run is None:
                self.note("a new run")
                if not (current and not current.newest.updates and current.newest.has("ema", saved.weights)):
                    reference.start(Version(0, 0, dict.fromkeys(PROFILES, saved.weights)))
                self.train(name)
                return
            self.take_run(name, run)
            # Updates are skipped until training has passed the EMA, so the first one that counts shows where that was.
            step = saved.version.step
            while True:
                step, weights = step + 1, self.weights()
                job.update(weights)
                with self.client.view(name, "posthoc-long") as view:
                    bases = [base for base in run.versions if base.step < step and base.after(weights, PROFILES, step).has("posthoc-long", view["w"])]
                    if bases or step > run.newest.step:
                        break
            with self.client.view(name) as view:
                bases = [base for base in bases if base.after(weights, PROFILES, step).has("ema", view["w"])]
        assert bases, f"{name}: step {step} follows none of the run's versions"
        self.note(f"from the EMA of step {bases[0].step}")
        is_exact = not any(one.category is emad.ResumeWarning for one in warned)
        assert is_exact == (bases[0] is saved.version), f"{name} resumed from step {bases[0].step}: {[str(one.message) for one in warned]}"
        reference.go_back(bases[0])
        reference.push(weights, step)
        self.follow_marks(name, run)

    # ---- running ----

    @for_jobs
    def train(self, name):
        require(name in self.trainers)
        job = self.trainers[name]
        for _ in range(self.random.randint(1, 5)):
            weights = self.weights()
            with heard():
                job.update(weights)
                version = self.names[name].push(weights)
                if self.random.random() < 0.4:
                    self.saved[name].append(Saved(weights, copy.deepcopy(job.ema.state_dict()), version))
        self.note(f"to step {version.step}")

    @for_jobs
    def score(self, name):
        if name not in self.trainers:
            return super().score(name)
        return self.give_score(name, Evaluation(None, None, self.trained_run(name).newest), self.trainers[name].ema.score)

    def leave(self):
        """An evaluator of a named run is on another host, and gives its score later."""
        late = {name: self.evaluations.pop(name) for name in list(self.evaluations) if name != "unnamed"}
        super().leave()
        for name, evaluation in late.items():
            self.evaluations[name] = replace(evaluation, is_kept=False)
