"""The resume matrix: a job is interrupted and resumed, and compared with the same job without the interruption."""

import copy
import io
import itertools
import shutil
import warnings
from pathlib import Path
from typing import NamedTuple

import auto_every
import emad
import emad.torch
import torch
import torch.distributed as dist
from conftest import WAIT_SECONDS, DaemonProcess, chance

SAVED, ENDED, LAST = 6, 9, 16  # with every=4 the checkpoint lies between two copies
SCORES = {4: 0.9, 8: 0.5, 12: 0.7}
EVERY = (1, 4)
if auto_every.FORCED:  # it is chosen at update 24, and divides none of these steps
    auto_every.force_for_any_decay(auto_every.FORCED)
    SAVED, ENDED, LAST, SCORES, EVERY = 30, 45, 83, {4: 0.9, 41: 0.5, 70: 0.7}, ("auto",)


class Case(NamedTuple):
    kind: str
    dtype: str
    profiles: int
    every: object
    way: str
    daemon: str
    topology: str

    def __str__(self):
        return "-".join(map(str, self))

    @property
    def is_sharded(self):
        return self.topology not in ("single", "ddp")

    @property
    def is_complete(self):
        """Whether the checkpoint has the whole EMA."""
        if self.way in ("dcp", "recipe"):
            return True
        if self.way == "assignment":
            return self.profiles == 1 and (
                self.dtype == "float32" or (self.kind == "ExponentialMovingAverage" and not self.is_sharded)
            )
        return self.way == "state"


AXES = Case(
    ("ModelEMA", "AveragedModel", "ModelEmaV3", "ExponentialMovingAverage", "EMA", "EMAModel"),
    ("float32", "bfloat16"),
    (1, 2),
    EVERY,
    (
        "state",
        "name",
        "assignment",
        "dcp",
        "recipe",
        "recipe-name",
    ),  # recipe: with get_state_dict() and set_state_dict()
    ("kept", "restarted", "killed", "absent"),
    ("single", "ddp", "fsdp2"),
)
ALL = list(itertools.starmap(Case, itertools.product(*AXES)))


def pairwise(cases):
    """A few of the cases that together have each pair of values that any of them has."""
    pairs = {case: set(itertools.combinations(enumerate(case), 2)) for case in cases}
    missing, chosen = set().union(*pairs.values()), []
    while missing:
        chosen.append(max(cases, key=lambda case: len(pairs[case] & missing)))
        missing -= pairs[chosen[-1]]
    return chosen


def pairwise_by_chance(cases):
    """The same, with other cases for each commit."""
    cases = list(cases)
    chance().shuffle(cases)
    return pairwise(cases)


class Job:
    """One start of a training script, which makes everything before it loads its checkpoint."""

    device = "cpu"

    def __init__(self, case, url, name, seed):
        self.case = case
        torch.manual_seed(seed)
        self.plain = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 4)).to(
            self.device, getattr(torch, case.dtype)
        )
        self.model = self.wrapped()
        self.optimizer = torch.optim.Adam(self.plain.parameters(), lr=0.05)
        options = {"name": name, "url": url, "timeout": WAIT_SECONDS, "optimizer": self.optimizer, "every": case.every}
        if seed and case.way.endswith("name") and case.every != 1:  # no checksum tells the checkpoint's step
            options["updates"] = SAVED
        if case.profiles == 2:
            options["profiles"] = {"slow": "power:std=0.1"}
        self.ema = {
            "ModelEMA": lambda: emad.torch.ModelEMA(self.model, 0.9, tau=4, **options),
            "AveragedModel": lambda: emad.torch.AveragedModel(self.model, multi_avg_fn=emad.torch.ema(0.9), **options),
            "ModelEmaV3": lambda: emad.torch.ModelEmaV3(self.model, 0.9, use_warmup=True, **options),
            "ExponentialMovingAverage": lambda: emad.torch.ExponentialMovingAverage(
                self.model.parameters(), 0.9, module=self.model, **options
            ),
            "EMA": lambda: emad.torch.EMA(
                self.model, beta=0.9, update_every=1, update_after_step=0, include_online_model=False, **options
            ),
            "EMAModel": lambda: emad.torch.EMAModel(self.model.parameters(), 0.9, **options),
        }[case.kind]()

    def wrapped(self):
        if self.case.topology == "ddp":
            return torch.nn.parallel.DistributedDataParallel(self.plain)
        return torch.distributed.fsdp.fully_shard(self.plain) if self.case.topology == "fsdp2" else self.plain

    def train(self, first, last):
        for step in range(first, last + 1):
            inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(step)).to(
                self.device, getattr(torch, self.case.dtype)
            )
            self.optimizer.zero_grad()
            (self.model(inputs) - inputs.flip(1)).square().mean().backward()
            self.optimizer.step()
            self._update(step)
            if step in SCORES:
                self.ema.score(accuracy=SCORES[step])
                barrier()

    def _update(self, step):
        kind = self.case.kind
        if kind == "ModelEMA":
            self.ema.update(self.model)
        elif kind == "AveragedModel":
            self.ema.update_parameters(self.model)
        elif kind == "ModelEmaV3":
            self.ema.update(self.model, step)
        elif kind == "EMAModel":
            self.ema.step(self.model.parameters())
        else:
            self.ema.update()

    def _recipe(self):
        """For a fresh optimizer get_state_dict() makes a step."""
        from torch.distributed.checkpoint.state_dict import get_state_dict

        weights, moments = get_state_dict(self.model, self.optimizer)
        return {
            "model": weights,
            "optimizer": moments,
            **({"ema": self.ema.state_dict()} if self.case.way == "recipe" else {}),
        }

    def save(self, directory):
        if self.case.way.startswith("recipe"):
            return torch.distributed.checkpoint.save(self._recipe(), checkpoint_id=directory / "dcp")
        saved = copy.deepcopy({"model": self.plain.state_dict(), "optimizer": self.optimizer.state_dict()})
        kind, way = self.case.kind, self.case.way
        if way == "state" and self.case.is_sharded:
            saved["ema"] = copy.deepcopy(self.ema.state_dict())
        elif way == "state":
            saved["ema"] = through_file(self.ema.state_dict())
        elif way == "dcp":
            torch.distributed.checkpoint.save({"ema": self.ema.state_dict()}, checkpoint_id=directory / "dcp")
        elif way == "assignment" and kind in ("ExponentialMovingAverage", "EMAModel"):
            saved["ema"] = [tensor.clone() for tensor in self.ema.shadow_params]
        elif way == "assignment":
            saved["ema"] = copy.deepcopy(
                getattr(self.ema, {"ModelEMA": "ema", "EMA": "ema_model"}.get(kind, "module")).state_dict()
            )
        return saved

    def load(self, saved, directory):
        if self.case.way.startswith("recipe"):
            state = self._recipe()
            torch.distributed.checkpoint.load(state, checkpoint_id=directory / "dcp")
            torch.distributed.checkpoint.state_dict.set_state_dict(
                self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
            )
            if "ema" in state:
                self.ema.load_state_dict(state["ema"])
            return
        self.plain.load_state_dict(saved["model"])
        self.optimizer.load_state_dict(saved["optimizer"])
        kind, way = self.case.kind, self.case.way
        if way == "state":
            self.ema.load_state_dict(saved["ema"])
        elif way == "dcp":
            template = {"ema": self.ema.state_dict()}
            torch.distributed.checkpoint.load(template, checkpoint_id=directory / "dcp")
            self.ema.load_state_dict(template["ema"])
        elif way == "assignment" and kind == "ExponentialMovingAverage":
            self.ema.shadow_params, self.ema.num_updates = saved["ema"], SAVED
        elif way == "assignment" and kind == "EMAModel":
            self.ema.shadow_params, self.ema.optimization_step = saved["ema"], SAVED
        elif way == "assignment" and kind == "EMA":
            self.ema.ema_model.load_state_dict(saved["ema"])
            self.ema.step.fill_(SAVED)
            self.ema.initted.fill_(True)
        elif way == "assignment" and kind == "ModelEMA":
            self.ema.ema.load_state_dict(saved["ema"])
            self.ema.updates = SAVED
        elif way == "assignment":
            self.ema.module.load_state_dict(saved["ema"])
            if kind == "AveragedModel":
                self.ema.n_averaged.fill_(SAVED)

    def close(self):
        self.ema.flush()
        barrier()
        self.ema.close()
        barrier()


def through_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def barrier():
    if dist.is_available() and dist.is_initialized():
        dist.barrier()


def outcome(url, name):
    """All that the daemon has of a run: the values and counts of each profile, the scores, and the best version."""
    with emad.Client(url, WAIT_SECONDS) as client:
        found = {}
        for row in client.show(name)["profiles"]:
            with client.view(name, row["name"]) as view:
                found[row["name"]] = (
                    view.step,
                    view.updates,
                    {key: value.tolist() for key, value in view.state_dict().items()},
                )
        with client.view(name, best="accuracy") as view:
            best = view.step, {key: value.tolist() for key, value in view.state_dict().items()}
        return found, [(row["step"], row["value"]) for row in client.scores(name)["accuracy"]["scores"]], best


class Bench:
    """Runs cases against a daemon of its own, which rank 0 stops, kills and replaces."""

    job = Job

    def __init__(self, directory):
        self.directory = Path(directory)
        self.is_first = not (dist.is_available() and dist.is_initialized()) or dist.get_rank() == 0
        self.daemon, self.url, self._oracles = None, f"ipc://{directory}/emad.sock", {}
        if self.is_first:
            self.daemon = DaemonProcess(self.directory)
            self.daemon.start()
        barrier()

    def close(self):
        barrier()
        if self.is_first:
            self.daemon.stop()

    def check(self, case):
        name, expected = str(case), self._oracle(case)
        job = self.job(case, self.url, name, seed=0)
        job.train(1, SAVED)
        saved = job.save(self.directory)
        job.ema.flush()
        barrier()
        if case.daemon == "killed" and self.is_first:
            with emad.Client(self.url, WAIT_SECONDS) as client:
                client.checkpoint(name)
        barrier()
        if case.is_complete:  # the steps behind the checkpoint are lost with the job, and their score must go
            job.train(SAVED + 1, ENDED)
        self._interrupt(case, job)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            job = self.job(case, self.url, name, seed=1)
            job.load(saved, self.directory)
            job.train(SAVED + 1, LAST)
            job.close()
        told = [warning for warning in caught if issubclass(warning.category, emad.EmadWarning)]
        if self.is_first:
            _compare(
                case,
                outcome(self.url, name),
                expected,
                [warning.category for warning in told],
                [str(warning.message) for warning in told],
            )
            shutil.rmtree(self.directory / "dcp", ignore_errors=True)
        barrier()

    def _oracle(self, case):
        key = case._replace(way="", daemon="")
        if key not in self._oracles:
            job = self.job(case, self.url, f"whole/{key}", seed=0)
            job.train(1, LAST)
            job.close()
            self._oracles[key] = outcome(self.url, f"whole/{key}")
            barrier()
        return self._oracles[key]

    def _interrupt(self, case, job):
        job.ema.flush()
        barrier()
        if case.daemon == "killed" and self.is_first:
            self.daemon.kill()
        barrier()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            job.ema.close()
        barrier()
        if case.daemon != "kept" and self.is_first:
            if case.daemon != "killed":
                assert self.daemon.stop() == 0
            if case.daemon == "absent":
                shutil.rmtree(self.directory / "state")
            self.daemon.start()
        barrier()


def _compare(case, found, expected, categories, texts):
    profiles, scores, best = found
    if case.daemon == "absent" and not case.is_complete:
        is_only_rounded = (
            case.way == "assignment" and case.profiles == 1
        )  # the script has saved a bfloat16 module, as with the original
        assert categories == [emad.ResumeWarning] * (not is_only_rounded), (case, texts)
        return
    is_guess = case.way.endswith("name") and case.every != 1  # the daemon has never seen the checkpoint's weights
    if case.every == "auto" and case.way != "state":  # it may be chosen again, so that further steps are copied
        may_warn = is_guess or not case.is_complete
        assert categories in ([emad.ResumeWarning] * is_guess, [emad.ResumeWarning] * may_warn), (case, texts)
        for (step, _, values), (wanted_step, _, wanted) in zip(profiles.values(), expected[0].values()):
            assert step == wanted_step, case
            torch.testing.assert_close(values, wanted, rtol=0, atol=0.05)
        assert [value for _, value in scores] == list(SCORES.values())[case.daemon == "absent" :], case
        return
    assert categories == [emad.ResumeWarning] * is_guess, (case, texts)
    assert profiles == expected[0], case
    if case.daemon == "absent":
        assert scores == [row for row in expected[1] if row[0] > SAVED], case
    else:
        assert (scores, best) == expected[1:], case
