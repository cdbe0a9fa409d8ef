"""Which weights each hook of Lightning and of Hugging Face's Trainer sees, wherever the EMA's callback stands."""

import collections
import copy
import os
import warnings

os.environ["HF_HUB_OFFLINE"] = "1"

import emad
import pytest
import torch

pytest.importorskip("lightning")
transformers = pytest.importorskip("transformers")

import emad.lightning
import emad.transformers
from lightning_package import pl
from lightning_runs import Net, batches, train
from safetensors.torch import load_file, save_file
from test_transformers import CONFIG, texts

SCHEDULE = "constant:decay=0.75"


def assert_equal(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


def hooks_of(kind):
    return [name for name in dir(kind) if name.startswith("on_") or name in ("setup", "teardown")]


def recording(base, names, note):
    """A subclass whose hooks call note(hook's name) first."""

    def hook(name):
        def call(self, *arguments, **options):
            note(name)
            return getattr(base, name)(self, *arguments, **options)

        return call

    return type(f"Recording{base.__name__}", (base,), {name: hook(name) for name in names})


class Seen:
    """Notes one weight in each hook. The same job without an EMA tells which of them were the raw weights."""

    def __init__(self):
        self.rows, self.weight = [], None

    def note(self, who):
        return lambda hook: self.rows.append((who, hook, self.weight().detach().clone()))

    def hooks_with_ema(self, plain):
        """For each observer the hooks that have seen other weights than in the plain job, in their last call."""
        assert [row[:2] for row in self.rows] == [row[:2] for row in plain.rows]
        differs = collections.defaultdict(list)
        for (who, hook, weight), (_, _, raw) in zip(self.rows, plain.rows):
            differs[who, hook].append(not torch.equal(weight, raw))
        found = collections.defaultdict(set)
        for (who, hook), calls in differs.items():
            found[who].update([hook] if calls[-1] else [])
        return found

    def last(self, *hooks):
        return {(who, hook): weight for who, hook, weight in self.rows if hook in hooks}.values()


# Lightning

VALIDATION = {f"on_validation_{end}" for end in ("start", "epoch_start", "batch_start", "batch_end", "epoch_end")}
ENDING = {"on_train_end", "on_fit_end", "teardown"}


def watched_fit(folder, callback, **options):
    seen = Seen()
    torch.manual_seed(0)
    batch_hooks = ("on_before_batch_transfer", "on_after_batch_transfer", "on_gpu")  # of training and validation alike
    net = recording(Net, set(hooks_of(Net)).difference(batch_hooks), seen.note("module"))()
    seen.weight = lambda: net.layers[0].weight
    before, after = (recording(pl.Callback, hooks_of(pl.Callback), seen.note(who))() for who in ("before", "after"))
    trainer = pl.Trainer(
        max_epochs=2, callbacks=[before, callback, after, pl.callbacks.ModelCheckpoint(folder, "last")], logger=False,
        accelerator="cpu", enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
    )  # fmt: skip
    trainer.fit(net, batches(), batches(), **options)
    attributes = {*vars(net), *vars(trainer), *vars(trainer.fit_loop)}
    assert not {"on_validation_end", "teardown", "save_checkpoint", "run"} & attributes
    return seen


def test_every_hook_of_lightning_sees_the_same_weights_in_any_order(daemon, name, tmp_path):
    plain = watched_fit(tmp_path / "plain", pl.Callback())
    seen = watched_fit(tmp_path, emad.lightning.EMACallback(name, schedule=SCHEDULE, url=daemon.url))
    found = seen.hooks_with_ema(plain)
    assert found["before"] == found["after"] == {*VALIDATION, "on_validation_end", *ENDING}
    assert found["module"] == VALIDATION | ENDING
    average = torch.load(tmp_path / "last.ckpt")["state_dict"]["layers.0.weight"]
    assert all(torch.equal(weight, average) for weight in seen.last(*VALIDATION, *ENDING))

    callback = emad.lightning.EMACallback(name, schedule=SCHEDULE, url=daemon.url)
    finished = watched_fit(tmp_path, callback, ckpt_path=tmp_path / "last.ckpt")  # nothing is left to train
    assert [torch.equal(weight, average) for weight in finished.last("on_fit_end")] == [True] * 3


@pytest.mark.parametrize("hook", ["on_validation_epoch_end", "on_validation_end", *sorted(ENDING)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_checkpoint_from_a_hook_that_sees_the_ema_has_both(daemon, name, tmp_path, hook, dtype):
    def save(_self, trainer, module, **_):
        before = copy.deepcopy(module.state_dict())
        trainer.save_checkpoint(tmp_path / "hook.ckpt")
        trainer.save_checkpoint(tmp_path / "weights.ckpt", weights_only=True)
        if hook != "on_validation_end":
            assert_equal(module.state_dict(), before)

    torch.manual_seed(0)
    callback = emad.lightning.EMACallback(name, schedule=SCHEDULE, url=daemon.url)
    train(tmp_path, callback, 1, Net().to(dtype), more=[type("Saving", (pl.Callback,), {hook: save})()])
    found, weights, expected = (torch.load(tmp_path / f"{file}.ckpt") for file in ("hook", "weights", "epoch=0"))
    assert not torch.equal(*(found[part]["layers.0.bias"].float() for part in ("state_dict", "current_model_state")))
    assert_equal(found["current_model_state"], expected["current_model_state"])
    assert_equal(found["state_dict"], expected["state_dict"])
    assert_equal(weights["state_dict"], expected["state_dict"])


def test_what_a_module_does_to_the_ema_at_the_end_stays(daemon, name, tmp_path):
    class Doubling(Net):
        def on_train_end(self):
            self.layers[0].weight.data *= 2
            self.trainer.save_checkpoint(tmp_path / "hook.ckpt")
            self.copied = copy.deepcopy(self.layers)

    net = train(tmp_path, emad.lightning.EMACallback(name, schedule=SCHEDULE, url=daemon.url), 1, Doubling())
    average = torch.load(tmp_path / "epoch=0.ckpt")["state_dict"]["layers.0.weight"]
    assert torch.equal(net.layers[0].weight, 2 * average) and torch.equal(net.copied[0].weight, 2 * average)


def test_an_optimizer_that_moves_the_weights_in_eval_leaves_the_final_ema_alone(daemon, name, tmp_path):
    class Moving(torch.optim.SGD):
        def eval(self):
            self.param_groups[0]["params"][0].data += 1

    class Switching(Net):
        def configure_optimizers(self):
            return Moving(self.parameters(), 0.1)

        def on_train_end(self):
            self.trainer.optimizers[0].eval()
            self.trainer.save_checkpoint(tmp_path / "hook.ckpt")

    net = train(tmp_path, emad.lightning.EMACallback(name, schedule=SCHEDULE, url=daemon.url), 1, Switching())
    found, before = (torch.load(tmp_path / f"{file}.ckpt") for file in ("hook", "epoch=0"))
    assert_equal(net.state_dict(), before["state_dict"])
    key = "layers.0.weight"
    assert torch.equal(found["current_model_state"][key], before["current_model_state"][key] + 1)


def test_the_tuner_does_not_end_the_training(daemon, name, tmp_path):
    class Tuned(Net):
        lr = 0.1

    class Finder(pl.callbacks.LearningRateFinder):
        def on_fit_start(self, *_):
            pass

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == 1:
                self.lr_find(trainer, module)

    def raw_weights(folder, callback, part):
        torch.manual_seed(0)
        finder = Finder(num_training_steps=3, update_attr=False)
        train(folder, callback, 3, Tuned(), more=[finder], default_root_dir=folder)
        return torch.load(folder / "epoch=2.ckpt")[part]

    callback = emad.lightning.EMACallback(name, schedule=SCHEDULE, url=daemon.url)
    expected = raw_weights(tmp_path / "plain", pl.Callback(), "state_dict")
    assert_equal(raw_weights(tmp_path, callback, "current_model_state"), expected)


# Hugging Face


def trainer_of(folder, model=None, callbacks=(), **options):
    transformers.utils.logging.set_verbosity_error()
    torch.manual_seed(0)
    model = model or transformers.LlamaForCausalLM(transformers.LlamaConfig(**CONFIG))
    settings = {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "logging_steps": 1, **options}
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=4, per_device_train_batch_size=4, gradient_accumulation_steps=2, learning_rate=0.1,
        report_to=[], use_cpu=True, disable_tqdm=True, **settings,
    )  # fmt: skip
    return transformers.Trainer(model, arguments, train_dataset=texts(0), eval_dataset=texts(1), callbacks=[*callbacks])


def with_ema(trainer, name, daemon):
    trainer.add_callback(emad.transformers.EMACallback(trainer, name, schedule=SCHEDULE, url=daemon.url))
    return trainer


@pytest.mark.parametrize("best", [2, None])
def test_every_event_of_the_trainer_sees_the_same_weights_in_any_order(daemon, name, tmp_path, best):
    def watched(folder, has_ema):
        seen, base = Seen(), transformers.TrainerCallback
        options = {"load_best_model_at_end": True, "metric_for_best_model": "epoch", "greater_is_better": False}
        trainer = trainer_of(folder, **options if best else {})
        trainer.add_callback(type("First", (base,), {"on_evaluate": by_step})())
        seen.weight = lambda: trainer.model.lm_head.weight
        trainer.add_callback(recording(base, hooks_of(base), seen.note("before"))())
        if has_ema:
            with_ema(trainer, name, daemon)
        trainer.add_callback(recording(base, hooks_of(base), seen.note("after"))())
        trainer.train()
        return seen, trainer

    def by_step(_self, _args, state, _control, metrics, **_):
        metrics["eval_epoch"] = state.global_step

    seen, trainer = watched(tmp_path, True)
    found = seen.hooks_with_ema(watched(tmp_path / "plain", False)[0])
    assert found["before"] == found["after"] == {"on_prediction_step", "on_evaluate", "on_train_end"}
    average = load_file(tmp_path / f"checkpoint-{best or 4}/ema/model.safetensors")["lm_head.weight"]
    assert all(torch.equal(one, average) for one in (*seen.last("on_train_end"), trainer.model.lm_head.weight))
    assert not {"on_save", "on_train_end", "_save_checkpoint"} & {*vars(trainer.callback_handler), *vars(trainer)}


@pytest.mark.parametrize("is_before", [True, False])
@pytest.mark.parametrize("has_adapter", [False, True])
def test_at_the_end_a_callback_saves_the_ema_and_a_checkpoint_with_both(daemon, name, tmp_path, is_before, has_adapter):
    class Saving(transformers.TrainerCallback):
        def on_train_end(self, *_, **__):
            (tmp_path / "checkpoint-4").rename(tmp_path / "usual")
            trainer._save_checkpoint(trainer.model, None)
            trainer.save_model(str(tmp_path / "final"))
            self.loss = trainer.evaluate()["eval_loss"]

    model, saving = transformers.LlamaForCausalLM(transformers.LlamaConfig(**CONFIG)), Saving()
    if has_adapter:
        peft = pytest.importorskip("peft")
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, init_lora_weights="pissa", task_type="CAUSAL_LM"))
    trainer = with_ema(trainer_of(tmp_path, model, [saving] if is_before else []), name, daemon)
    if not is_before:
        trainer.add_callback(saving)
    trainer.train()
    file = "adapter_model.safetensors" if has_adapter else "model.safetensors"
    for found, expected in (("checkpoint-4", "usual"), ("checkpoint-4/ema", "usual/ema"), ("final", "usual/ema")):
        assert_equal(load_file(tmp_path / found / file), load_file(tmp_path / expected / file))
    assert saving.loss == [line["eval_loss"] for line in trainer.state.log_history if "eval_loss" in line][1]


@pytest.mark.parametrize("is_before", [True, False])
@pytest.mark.parametrize(("key", "count"), [("lm_head.weight", 1), ("samples", 0)])
def test_a_checkpoint_that_a_callback_rewrites_is_reported_once(daemon, name, tmp_path, is_before, key, count):
    class Splitting(transformers.TrainerCallback):
        def on_save(self, args, state, *_, **__):
            file = f"{args.output_dir}/checkpoint-{state.global_step}/more.safetensors"
            save_file({key: trainer.model.lm_head.weight.detach()}, file)

    trainer = with_ema(trainer_of(tmp_path, callbacks=[Splitting()] if is_before else []), name, daemon)
    if not is_before:
        trainer.add_callback(Splitting())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.train()
    assert sum(issubclass(one.category, emad.EmadWarning) for one in caught) == count
