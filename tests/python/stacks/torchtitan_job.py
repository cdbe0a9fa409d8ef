"""One rank of torchtitan's Trainer with its own checkpointer, and the subclass of the guide: FOLDER CASE..."""

import importlib.metadata
import logging
import os
import sys
import warnings
from pathlib import Path

import torch
from stack_jobs import (
    KILLED,
    LAST,
    SAVED,
    InProcess,
    assert_same,
    check_reader,
    check_scores,
    die,
    score,
    start,
)

if importlib.metadata.version("torchtitan").startswith("0.3."):
    import torchtitan_0_3 as release
else:
    import torchtitan_0_4 as release
from torchtitan.trainer import Trainer

CASES = {
    "fsdp": {},
    "tensor": {"tensor_parallel_degree": 2},
    "pipeline": {"pipeline_parallel_degree": 2, "pipeline_parallel_schedule": "1F1B"},
    "interleaved": {"pipeline_parallel_degree": 2, "pipeline_parallel_schedule": "Interleaved1F1B"},
    "experts": {"expert_parallel_degree": 2},
}
engine_of, step_of = release.engine_of, release.step_of


def config_of(case, folder, steps=LAST, interval=SAVED, **saving):
    return release.config_of(case, folder, steps, interval=interval, **saving)


def weights_of(trainer):
    """Whole tensors of this rank's stages, by their names in memory."""
    found = {}
    for part in engine_of(trainer).model_parts:
        for path, layer in part.named_modules():
            buffers = {key: one for key, one in layer._buffers.items() if key not in layer._non_persistent_buffers_set}
            for key, one in {**layer._parameters, **buffers}.items():
                if one is not None:
                    name = f"{path}.{key}".replace("_checkpoint_wrapped_module.", "").lstrip(".")
                    found[name] = (one.full_tensor() if hasattr(one, "full_tensor") else one).detach().clone()
    return found


def train(trainer, after_step):
    step = trainer.train_step
    trainer.train_step = lambda batches: (step(batches), after_step())
    release.prepare(trainer)
    trainer.train()
    trainer.close()


def run(folder, case):
    rank, names = int(os.environ["RANK"]), {"NAME": folder.name}
    exec(getattr(release, "earlier_example", release.example)(), names)  # noqa: S102

    def check(trainer):
        """The raw weights are those without emad. The swapped ones and a reader's are the in-process EMA."""
        everybody = [torch.load(path) for path in sorted(folder.glob(f"expected-{step_of(trainer)}-*.pt"))]
        raw, averages = everybody[rank]
        with trainer.ema.average_parameters(engine_of(trainer).model_parts):
            assert_same(weights_of(trainer), averages)
        assert_same(weights_of(trainer), raw)
        check_reader(trainer.ema, folder, lambda: {key: value for _, one in everybody for key, value in one.items()})

    def without_emad():
        trainer = Trainer(config_of(case, folder / "without"))
        ema = InProcess(weights_of(trainer))

        def after_step():
            ema.update(weights_of(trainer))
            if step_of(trainer) in (SAVED - 1, LAST):
                torch.save([weights_of(trainer), ema.values], folder / f"expected-{step_of(trainer)}-{rank}.pt")

        train(trainer, after_step)

    def killed():
        trainer = names["TrainerWithEMA"](config_of(case, folder))

        def after_step():
            score(trainer.ema)
            if step_of(trainer) == SAVED - 1:
                check(trainer)
            if step_of(trainer) == KILLED:
                engine_of(trainer).checkpointer.maybe_wait_for_saving()
                trainer.ema.flush()
                die()

        train(trainer, after_step)

    def resumed():
        reasons, handler = [], logging.Handler()
        handler.emit = lambda record: reasons.append(getattr(record, "reason", ""))
        logging.getLogger("emad").addHandler(handler)
        trainer, steps = names["TrainerWithEMA"](config_of(case, folder)), []
        train(trainer, lambda: steps.append(step_of(trainer)))
        assert steps == [*range(SAVED + 1, LAST + 1)] and "other_state" not in reasons, (steps, reasons)
        check(trainer)
        check_scores(folder.name)

    def overlapping():
        from overlap import STEPS, copies_overlap

        config, names["NAME"] = config_of(case, folder / "overlap", STEPS, STEPS), f"{folder.name}/overlap"
        promising = release.example().replace("optimizer=optimizers", "optimizer=optimizers, non_blocking=True")
        exec(promising, names)  # noqa: S102
        with copies_overlap():
            train(names["TrainerWithEMA"](config), lambda: None)

    def fine_tuned():
        """The last checkpoint of the job without emad has the model alone. The EMA must start from its weights."""
        base = folder / "without" / "checkpoint" / f"step-{LAST}"
        config = config_of(case, folder / "tuned", 2, initial_load_path=str(base))
        exec(release.example(), names)  # noqa: S102  # the name has a run that has ended with these very weights
        trainer = names["TrainerWithEMA"](config)
        expected = InProcess(torch.load(folder / f"expected-{LAST}-{rank}.pt")[0])
        train(trainer, lambda: expected.update(weights_of(trainer)))
        with trainer.ema.average_parameters(engine_of(trainer).model_parts):
            assert_same(weights_of(trainer), expected.values)
        assert trainer.ema.updates == 2

    for job in (without_emad, killed, resumed, overlapping, fine_tuned):
        start(job, folder, is_killed=job is killed)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", module="torch")
    for name in sys.argv[2:]:
        Path(sys.argv[1], name).mkdir(exist_ok=True)
        run(Path(sys.argv[1], name), CASES[name])
