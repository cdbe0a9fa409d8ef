"""One rank of Megatron jobs that are evaluated or restarted with another parallelism: FOLDER"""

import itertools
import os
import sys
from pathlib import Path

import emad.torch
import pytest
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron_job import VOCABULARY, Job, use_the_cpu, without_record
from stack_jobs import DECAY, TAU, InProcess, assert_same, start

FOLDER, RANK = Path(sys.argv[1]), int(os.environ["RANK"])


def ema_of(job, name, **options):
    return emad.torch.ModelEMA(job.model, decay=DECAY, tau=TAU, optimizer=job.optimizer, name=name, **options)


def train(job, ema):
    """Returns the EMA that this process has computed."""
    expected = InProcess(job.weights())
    for step in (1, 2):
        job.step(step)
        ema.update(job.model)
        expected.update(job.weights())
    ema.flush()
    dist.barrier()
    return expected.values


def padded_to(whole, rows):
    """What Megatron makes of a checkpoint in a model with so many rows for its vocabulary."""
    padded = (key for key in whole if "word_embeddings" in key or "output_layer" in key)
    return {**whole, **{key: torch.nn.functional.pad(whole[key], (0, 0, 0, rows - VOCABULARY)) for key in padded}}


def other_padding():
    job = Job(tp=2)
    with ema_of(job, "padded") as ema:
        whole = Job(tp=2).whole(train(job, ema))
    urls = os.environ["EMAD_NODES"].split()
    for tp, rows in ((1, 56), (1, 72), (2, 48), (2, 144)):
        parallel_state.destroy_model_parallel()
        for url in [urls] if urls[1:] else [None, urls[0]]:
            evaluator = Job(tp=tp, vocabulary=rows, seed=3)
            with emad.Client(url) as client, client.view("padded", module=evaluator.model) as view:
                view.load_into(evaluator.model)
                assert_same(evaluator.whole(evaluator.weights()), padded_to(whole, rows))
    evaluator = Job(tp=2, gated=True)  # other tensors must still have their shapes
    with emad.Client(urls) as client, client.view("padded") as view, pytest.raises(emad.ManifestError):
        view.load_into(evaluator.model)


def restarted(**case):
    parallel_state.destroy_model_parallel()
    return Job(**case, seed=2)


def other_stages():
    for name, before, after in (("joined", {"pp": 2}, {}), ("cut", {}, {"pp": 2}), ("turned", {"pp": 2}, {"tp": 2})):
        job = restarted(**before)
        with ema_of(job, name) as ema:
            values = train(job, ema)
            torch.save(ema.state_dict(), FOLDER / f"{name}-{RANK}.pt")
        whole, job = Job(**before).whole(values), restarted(**before)
        with ema_of(job, name) as ema:
            ema.load_state_dict(without_record(torch.load(FOLDER / f"{name}-{RANK}.pt")))
            with ema.average_parameters(job.model):
                assert_same(job.weights(), values)
        job = restarted(**after)
        for rank, edit in itertools.product((RANK, 0), (dict, without_record)):
            with ema_of(job, name, resume="adapt") as ema, pytest.raises(emad.Error, match="resume='adapt' and skip"):
                ema.load_state_dict(edit(torch.load(FOLDER / f"{name}-{rank}.pt")))
        with ema_of(job, name, resume="adapt") as ema:
            assert ema.updates == 2
            ema.copy_to(job.model)
            expected = InProcess(job.weights())
            assert_same(Job(**after).whole(expected.values), whole)
            job.step(3)
            ema.update(job.model)
            expected.updates = 2
            expected.update(job.weights())
            with ema.average_parameters(job.model):
                assert_same(job.weights(), expected.values)
            dist.barrier()


def other_stages_of_shards():
    """With a name for each shard nobody has the whole model, so neither the files nor the runs may be adapted."""
    job = restarted(pp=2)
    with ema_of(job, f"shard-{RANK}") as ema:
        train(job, ema)
        state = ema.state_dict()
    job = restarted()
    with pytest.raises(emad.ManifestError, match="parallelism"):
        ema_of(job, f"shard-{RANK}", resume="adapt")
    with ema_of(job, f"new-{RANK}", resume="adapt") as ema, pytest.raises(emad.ManifestError, match="parallelism"):
        ema.load_state_dict(state)


def more_tensors():
    """What resume="adapt" is for stays possible: the model has gained a tensor since the state was saved."""
    job = restarted(pp=2)
    with ema_of(job, "grown") as ema:
        values = train(job, ema)
        state = ema.state_dict()
    job = restarted(pp=2)
    for layer in job.gpts[0].decoder.layers:
        layer.gain = torch.nn.Linear(2, 2, bias=False)
    with ema_of(job, "grown", resume="adapt") as ema:
        values = {**{key: value.clone() for key, value in job.weights().items()}, **values}
        ema.load_state_dict(state)
        with ema.average_parameters(job.model):
            assert_same(job.weights(), values)
        dist.barrier()


if __name__ == "__main__":
    use_the_cpu()
    for one in (other_padding, other_stages, other_stages_of_shards, more_tensors):
        start(one, FOLDER)
