"""Both callbacks resume exactly: every profile, the counts, the scores and the best version are those of the uninterrupted run."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import itertools
import shutil
import signal
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import emad
import pytest
import torch

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import emad.lightning
import emad.transformers
from conftest import IMPORT_PATH, WAIT_SECONDS
from emad._adapters.for_callbacks import CallbackEMA
from lightning_package import ModelCheckpoint, pl
from lightning_runs import ModelParallelStrategy, Net, Sharded
from pages import upgrade_step
from ranks import run_ranks
from resume_cases import EVERY, Bench, Case, barrier, pairwise, pairwise_by_chance
from test_transformers import CONFIG, needs_ranks_on_cpus, texts
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

STEPS, SAVED = (54, 27) if EVERY == ("auto",) else (12, 6)  # the checkpoint is between two copies
SLOW = {"slow": "constant:decay=0.99"}
AXES = Case(
    ("lightning", "trainer"),
    ("float32", "bfloat16"),
    (1, 2),
    EVERY,
    ("state", "dcp"),  # the frameworks resume from their checkpoints only
    ("kept", "restarted", "killed", "absent"),
    ("single", "ddp", "fsdp2"),
)
# Hugging Face's Trainer shards on GPUs only, and Lightning saves a distributed checkpoint of sharded models only.
ALL = [
    case
    for case in itertools.starmap(Case, itertools.product(*AXES))
    if (case.kind == "lightning" if case.topology == "fsdp2" else case.way == "state")
]
PAIRWISE = pairwise(ALL)


class Scored(Net):
    """Its first validation is the best."""

    def validation_step(self, *_: Any) -> None:
        self.log("val_loss", float(self.global_step), batch_size=1)


class ScoredShards(Scored, Sharded):
    pass


def lightning_trainer(*callbacks: Any, epochs: int, **options: Any) -> pl.Trainer:
    saves = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    return pl.Trainer(max_epochs=epochs, callbacks=list(callbacks), enable_checkpointing=saves, **quiet, **options)


def fit(trainer: pl.Trainer, net: Net, checkpoint: Path | None = None) -> Net:
    """An epoch has SAVED steps."""
    images = torch.randn(4 * SAVED, 4, generator=torch.Generator().manual_seed(0)).to(net.layers[0].weight.dtype)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(images, torch.arange(4 * SAVED) % 2), 4)
    trainer.fit(net, loader, loader, ckpt_path=checkpoint)
    return net


def with_lightning(
    folder: Path, dtype: torch.dtype, resumed: Path | None, topology: str = "single", way: str = "state", **options: Any
) -> Path:
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False)
    net, ranks = Scored(), {}
    if topology != "single":
        ranks = {"strategy": "ddp", "accelerator": "cpu", "devices": 2, "use_distributed_sampler": False}
    if topology == "fsdp2":
        net, ranks["strategy"] = (
            ScoredShards(with_buffers=False),
            ModelParallelStrategy(save_distributed_checkpoint=way == "dcp"),
        )
    fit(
        lightning_trainer(emad.lightning.EMACallback(**options), saver, epochs=STEPS // SAVED, **ranks),
        net.to(dtype),
        resumed,
    )
    return folder / f"step={SAVED}.ckpt"


def with_trainer(
    folder: Path, dtype: torch.dtype, resumed: Path | None, topology: str = "single", way: str = "state", **options: Any
) -> Path:
    model = LlamaForCausalLM(LlamaConfig(**CONFIG, tie_word_embeddings=True)).to(dtype)
    arguments = TrainingArguments(
        str(folder), max_steps=STEPS, per_device_train_batch_size=4, learning_rate=0.1, eval_strategy="steps", eval_steps=SAVED,
        save_steps=SAVED, report_to=[], use_cpu=True, disable_tqdm=True, ddp_backend="gloo" if topology == "ddp" else None,
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=texts(0), eval_dataset=texts(1)[:2])
    trainer.add_callback(emad.transformers.EMACallback(trainer, **options))
    trainer.train(resumed and str(resumed))
    return folder / f"checkpoint-{SAVED}"


def outcome(client: emad.Client, name: str) -> dict[str, Any]:
    """The counts and the bits of each profile."""
    found = {}
    for profile in client.show(name)["profiles"]:
        with client.view(name, profile["name"]) as view:
            values = {key: tensor.tolist() for key, tensor in view.state_dict().items()}
            found[profile["name"]] = (view.step, profile["updates"], profile["calls"], values)
    return found


class CallbackBench(Bench):
    """Trains to the end, and again from the checkpoint in the middle."""

    def training(self, case: Case) -> Any:
        return functools.partial(
            with_lightning if case.kind == "lightning" else with_trainer, topology=case.topology, way=case.way
        )

    def check(self, case: Case) -> None:
        name, folder, dtype = str(case), self.directory / str(case), getattr(torch, case.dtype)
        train = self.training(case)
        options = {
            "name": name,
            "url": self.url,
            "timeout": WAIT_SECONDS,
            "decay": 0.9,
            "tau": 5,
            "every": case.every,
        }
        options["profiles"] = SLOW if case.profiles == 2 else {}
        checkpoint = train(folder / "whole", dtype, None, **options)
        barrier()
        if self.is_first:
            expected = self._outcome(name)
            self._replace_daemon(case)
        barrier()
        with warnings.catch_warnings():
            warnings.simplefilter("error", emad.ResumeWarning)
            train(folder / "resumed", dtype, checkpoint, **options)
        barrier()
        if self.is_first:
            profiles, scores, best = self._outcome(name)
            assert profiles == expected[0], case
            assert scores == expected[1][case.daemon == "absent" :], case
            assert best == expected[2] or case.daemon == "absent", case
        barrier()

    def _replace_daemon(self, case: Case) -> None:
        if case.daemon == "kept":
            return
        if case.daemon == "killed":
            self.daemon.kill()
        else:
            assert self.daemon.stop() == 0
        if case.daemon == "absent":
            shutil.rmtree(self.directory / "state")
        self.daemon.start()

    def _outcome(self, name: str) -> tuple[Any, ...]:
        with emad.Client(self.url, WAIT_SECONDS) as client:
            ((metric, scores),) = client.scores(name).items()
            with client.view(name, best=metric) as view:
                best = view.step, {key: tensor.tolist() for key, tensor in view.state_dict().items()}
            return outcome(client, name), [(row["step"], row["value"]) for row in scores["scores"]], best


@pytest.fixture(scope="module")
def bench() -> Iterator[CallbackBench]:
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        made = CallbackBench(directory)
        yield made
        made.close()


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=str(case), marks=[] if case in PAIRWISE else [pytest.mark.long])
        for case in ALL
        if case.topology == "single"
    ],
)
def test_one_process_resumes(bench: CallbackBench, case: Case) -> None:
    bench.check(case)


@contextlib.contextmanager
def as_before_0_3() -> Iterator[None]:
    """The callbacks had ModelEMA's schedule, and did not record its form in their checkpoints."""
    extras = CallbackEMA.extras

    def without_form(*arguments: Any, **options: Any) -> dict[str, Any]:
        return {key: one for key, one in extras(*arguments, **options).items() if key != "is_fused"}

    def unfused_only(*arguments: Any) -> Any:
        return dataclasses.replace(emad.torch.ModelEMA._schedule_of(*arguments), alternatives=())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CallbackEMA, "_schedule_of", unfused_only)
        patch.setattr(CallbackEMA, "extras", without_form)
        yield


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("train", [with_lightning, with_trainer])
def test_one_process_resumes_in_the_form_of_its_checkpoint(
    client: emad.Client, name: str, tmp_path: Path, train: Any, is_old: bool
) -> None:
    def run(folder: str, checkpoint: Path | None, name: str, is_old: bool = False) -> Path:
        with as_before_0_3() if is_old else contextlib.nullcontext():
            return train(tmp_path / folder, torch.float32, checkpoint, name=name, client=client, decay=0.9, tau=5)

    def result(name: str) -> tuple[bool, Any]:
        return "form=fused" in client.show(name)["profiles"][0]["schedule"], outcome(client, name)

    checkpoint = run("whole", None, name, is_old)
    expected = not is_old, outcome(client, name)
    for place in ("stored", "absent", "archived"):
        if place == "archived":
            run("other", None, name, not is_old)
            assert result(name)[0] == is_old
        run(place, checkpoint, its_name := name + "-new" * (place == "absent"))
        assert result(its_name) == expected, place


@pytest.mark.parametrize("options", [{}, {"resume": "adapt"}, {"profiles": SLOW}, {"resume": "never"}], ids=str)
@pytest.mark.parametrize("tau", [{}, {"tau": 5}], ids=str)
def test_a_stored_run_keeps_its_form_and_a_new_one_its_constants(
    client: emad.Client, name: str, options: Any, tau: Any
) -> None:
    model = torch.nn.Linear(16, 16)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for kind, given in ((emad.torch.ModelEMA, {}), (CallbackEMA, options)):
        with kind(model, decay=0.98, name=name, client=client, optimizer=optimizer, **tau, **given) as ema:
            optimizer.load_state_dict(optimizer.state_dict())
            optimizer.step()
            for _ in range(20):
                torch.nn.init.normal_(model.bias)
                ema.update(model)
            state, is_new = ema.state_dict(), given.get("resume") == "never"
        assert ("form=fused" in client.show(name)["profiles"][0]["schedule"]) == is_new
        assert client.show(name)["profiles"][0]["schedule"].startswith("torch-ema" if is_new and not tau else "yolo")
        assert torch.equal(state["ema"]["weight"], model.weight) or not is_new


def test_without_tau_a_callback_has_the_warm_up_of_torch_ema_for_all_tensors(client: emad.Client) -> None:
    model = torch.nn.BatchNorm1d(4)
    expected = copy.deepcopy(model.state_dict())
    with CallbackEMA(model, decay=0.7, client=client) as ema:
        for count in range(1, 31):
            torch.nn.init.normal_(model.bias)
            model(torch.randn(8, 4))
            ema.update(model)
            share = 1 - min(0.7, (1 + count) / (10 + count))
            for key, value in model.state_dict().items():
                expected[key] = expected[key].lerp(value, share) if value.is_floating_point() else value
        torch.testing.assert_close(dict(ema.state_dict()["ema"]), dict(expected))


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("train", [with_lightning, with_trainer])
def test_a_checkpoint_keeps_its_default_warm_up(
    client: emad.Client, name: str, tmp_path: Path, train: Any, is_old: bool
) -> None:
    options = {"client": client, "decay": 0.9}
    earlier = eval(f"dict({upgrade_step('new runs of both callbacks warm up')[0]})") if is_old else {}
    checkpoint = train(tmp_path / "whole", torch.float32, None, name=name, **options, **earlier)
    expected = outcome(client, name)
    for index, its_name in enumerate((name, f"{name}-new")):
        train(tmp_path / str(index), torch.float32, checkpoint, name=its_name, **options)
        assert outcome(client, its_name) == expected


@pytest.mark.parametrize("resume", [None, "auto", "must", "never"])
def test_model_ema_continues_the_run_of_a_callback(client: emad.Client, name: str, resume: Any) -> None:
    model, is_new = torch.nn.Linear(4, 4), resume == "never"
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for kind, given in ((CallbackEMA, None), (emad.torch.ModelEMA, resume)):
        with kind(model, decay=0.98, tau=5, name=name, client=client, resume=given, optimizer=optimizer) as ema:
            optimizer.load_state_dict(optimizer.state_dict())
            optimizer.step()
            for _ in range(5):
                torch.nn.init.normal_(model.bias)
                ema.update(model)
    shown = client.show(name)
    assert (shown["step"], "form=fused" in shown["profiles"][0]["schedule"]) == ((5, False) if is_new else (10, True))


def check_with_ranks(daemon: Any, cases: list[Case]) -> None:
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        run_ranks(
            daemon,
            [__file__, IMPORT_PATH, directory, *(str(case) for case in cases if case.topology != "single")],
            seconds=900,
        )


@needs_ranks_on_cpus
def test_several_ranks_resume(daemon: Any) -> None:
    check_with_ranks(daemon, PAIRWISE)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "way", "topology"),
    sorted({(case.kind, case.way, case.topology) for case in ALL if case.topology != "single"}),
)
def test_several_ranks_resume_each_callback_in_each_way(daemon: Any, kind: str, way: str, topology: str) -> None:
    check_with_ranks(
        daemon,
        pairwise_by_chance(case for case in ALL if (case.kind, case.way, case.topology) == (kind, way, topology)),
    )


@pytest.mark.parametrize("train", [with_lightning, with_trainer])
def test_a_checkpoint_of_an_earlier_release_resumes(client: emad.Client, name: str, tmp_path: Path, train: Any) -> None:
    options = {"name": name, "client": client, "decay": 0.9, "every": 1}
    checkpoint = train(tmp_path / "whole", torch.float32, None, **options)
    expected = outcome(client, name), client.scores(name)
    if checkpoint.is_dir():
        (checkpoint / "ema" / "emad_state.pt").unlink()
    else:
        torch.save(
            {key: value for key, value in torch.load(checkpoint).items() if not key.startswith("emad")}, checkpoint
        )
    train(tmp_path / "resumed", torch.float32, checkpoint, **options)
    assert (outcome(client, name), client.scores(name)) == expected


@pytest.mark.parametrize(("dtype", "every"), [(torch.float32, 1), (torch.bfloat16, 1), (torch.float32, 4)])
def test_another_fit_of_the_same_trainer_continues_the_run(
    client: emad.Client, name: str, dtype: Any, every: int
) -> None:
    callback = emad.lightning.EMACallback(name, 0.9, client=client, profiles=SLOW, every=every)
    trainer, net = lightning_trainer(callback, epochs=1), Scored().to(dtype)
    fit(trainer, net)
    run = client.history(name)["run"]
    fit(trainer, net)  # nothing is left to do
    trainer.fit_loop.max_epochs = 2
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.ResumeWarning)
        fit(trainer, net)
    history = client.history(name)
    assert (history["run"], history["archived"], history["step"]) == (run, [], STEPS)
    assert [row["value"] for row in client.scores(name)["val_loss"]["scores"]] == [SAVED, STEPS]


@pytest.mark.parametrize("is_named", [True, False])
def test_a_fit_after_ctrl_c_continues_the_ema(client: emad.Client, name: str, is_named: bool) -> None:
    """With every=4 the daemon has never seen the weights of step 5, and Lightning makes a fresh optimizer for each fit()."""
    counts = []

    class CtrlC(pl.Callback):
        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            counts.append(callback.ema.updates)
            if len(counts) == 5:
                raise KeyboardInterrupt

    callback = emad.lightning.EMACallback(name if is_named else None, client=client, every=4)
    trainer, net, handler = lightning_trainer(callback, CtrlC(), epochs=2), Scored(), signal.getsignal(signal.SIGINT)
    with contextlib.suppress(SystemExit):
        fit(trainer, net)
    signal.signal(signal.SIGINT, handler)
    fit(trainer, net)
    assert counts == list(range(1, trainer.global_step + 1)) and len(counts) > 5


def test_a_fit_with_nothing_left_to_do_leaves_the_ema_in_the_module(
    client: emad.Client, name: str, tmp_path: Path
) -> None:
    def fitted(checkpoint: Path | None) -> dict[str, torch.Tensor]:
        trainer = lightning_trainer(
            emad.lightning.EMACallback(name, client=client), ModelCheckpoint(tmp_path, save_last=True), epochs=1
        )
        return fit(trainer, Scored(), checkpoint).state_dict()

    first = fitted(None)
    torch.testing.assert_close(fitted(tmp_path / "last.ckpt"), first, rtol=0, atol=0)
    assert client.scores(name)["val_loss"]["best"]["step"] == SAVED


def test_a_checkpoint_between_the_optimizers_step_and_the_batchs_end_has_that_step(
    client: emad.Client, name: str, tmp_path: Path
) -> None:
    class Saver(pl.Callback):
        def __init__(self, file: str) -> None:
            self.file = file

        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step == 3:
                trainer.save_checkpoint(tmp_path / self.file)

    fit(
        lightning_trainer(Saver("early"), emad.lightning.EMACallback(name, client=client), Saver("late"), epochs=1),
        Scored(),
    )
    early, late = (torch.load(tmp_path / file, weights_only=True) for file in ("early", "late"))
    assert early["averaging_state"]["n_averaged"] == 3 and client.show(name)["updates"] == SAVED
    torch.testing.assert_close(early["state_dict"], late["state_dict"], rtol=0, atol=0)


def main(directory: str, *names: str) -> None:
    """One of the ranks that run_ranks() has started."""
    torch.distributed.init_process_group("gloo")
    made = CallbackBench(directory)
    try:
        for case in ALL:
            if str(case) in names:
                print(case, flush=True)
                made.check(case)
    finally:
        if made.is_first:
            made.daemon.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
