"""The zoo under FSDP2, on one node and on two: all ways of reading agree, and a model that changes is followed.

As a program this file is one rank. EMAD_TEST_PLACE names the device of the models; by default it is the CPU.
"""

import copy
import os
import sys
import warnings
from pathlib import Path

import emad
import emad.torch
import pytest
import torch
from emad._adapters.for_callbacks import CallbackEMA
from emad._files.torch_files import map_safetensors

ONE_NODE, TWO_NODES = ["batch-norm", "checkpoint-wrapper", "renaming-wrapper", "observed"], ["tied", "extra-state"]
SCHEDULE = "constant:decay=0.5,form=fused"
PLACE = os.environ.get("EMAD_TEST_PLACE", "cpu")


def unsharded(state):
    return {key: devices.on_cpu(value) for key, value in state.items()}


def replicated(model):
    wrapper = torch.nn.parallel.DistributedDataParallel(model)
    wrapper.register_forward_pre_hook(lambda _, inputs: inputs[0].to(PLACE))
    return wrapper


def assert_same(way, state, expected):
    assert state.keys() == expected.keys(), way
    for key, value in expected.items():
        assert torch.equal(state[key], value) if isinstance(value, torch.Tensor) else state[key] == value, (way, key)


def read_in_every_way(kind, name, directory, url):
    model, plain = torch.distributed.fsdp.fully_shard(devices.moved(zoo.build(kind), PLACE)), zoo.build(kind)
    with (
        emad.torch.ModelEMA(model, schedule=SCHEDULE, name=name, url=url) as ema,
        emad.torch.ModelEMA(plain, schedule=SCHEDULE) as reference,
    ):
        for _ in zoo.steps(model, 3):
            ema.update(model)
            plain.load_state_dict(unsharded(model.state_dict()))
            reference.update(plain)
        expected = reference.state_dict()["ema"]
        assert_same((kind, "state_dict"), unsharded(ema.state_dict()["ema"]), expected)
        if kind != "renaming-wrapper":  # a sharded copy has none of the model's own modules
            assert_same((kind, "the module"), unsharded(ema.ema.state_dict()), expected)
            ema.ema.load_state_dict(ema.ema.state_dict())
        ema.load_state_dict(ema.state_dict())
        if ema.is_saved_together or torch.distributed.get_rank() == 0:
            ema.save(directory / "ema.pt")
            if kind == "tied":
                ema.save(directory / "ema.safetensors", tied_once=True)
        torch.distributed.barrier()
        assert_same((kind, "a file"), torch.load(directory / "ema.pt", weights_only=True), expected)
        if kind == "tied":
            assert_same((kind, "tied once"), map_safetensors(directory / "ema.safetensors")[0], expected)
            assert b'"2.weight":{' not in (directory / "ema.safetensors").read_bytes()
        counters = {
            key: value
            for key, value in unsharded(model.state_dict()).items()
            if torch.is_tensor(value) and not value.is_floating_point()
        }
        ema.copy_to(model)
        assert_same((kind, "copy_to"), unsharded(model.state_dict()), {**expected, **counters})
        torch.distributed.barrier()


def load_checkpoints_with_and_without_extra_state(kind, name, directory, url):
    """Releases have saved both, before the first update and after it."""
    checkpoints, (make, update, _) = torch.distributed.checkpoint, KINDS[kind]
    model = torch.distributed.fsdp.fully_shard(zoo.build("extra-state").to(PLACE))
    options = {"schedule": SCHEDULE, "optimizer": torch.optim.SGD(model.parameters(), 0.1), "url": url}
    options.update({"include_online_model": False} if kind == "EMA" else {})

    def weights_in(state):
        return unsharded({key: one for key, one in state.get("ema", state).items() if key.endswith(("weight", "bias"))})

    with make(model, name=name, **options) as ema:
        states = {"first": ema.state_dict()}
        for _ in zoo.steps(model, 2):
            update(ema, model)
        states.update(whole=ema.state_dict(), without=ema.state_dict())
        values = states["without"].get("ema", states["without"])
        assert [values.pop(key) for key in list(values) if key.endswith("_extra_state")]
    for label, state in states.items():
        checkpoints.save(state, checkpoint_id=directory / f"{kind}-{label}")
        with make(model, name=f"{name}-{label}", **options) as ema:
            template = ema.state_dict()
            checkpoints.load(template, checkpoint_id=directory / f"{kind}-{label}")
            ema.load_state_dict(template)
            assert_same((kind, label), weights_in(ema.state_dict()), weights_in(state))


def resume_and_cast(name, url):
    """The second start resumes the first one. Both cast the model after they have created the EMA."""
    state, expected = None, None
    for _ in range(2):
        model = torch.distributed.fsdp.fully_shard(torch.nn.Linear(4, 4).to(PLACE))
        with emad.torch.ModelEMA(model, schedule=SCHEDULE, name=name, url=url) as ema:
            if state is not None:
                ema.load_state_dict(state)
            expected = expected or unsharded(model.state_dict())
            ema.update(model.bfloat16())
            state = ema.state_dict()
        expected = {key: expected[key].lerp(now.float(), 0.5) for key, now in unsharded(model.state_dict()).items()}
        assert_same("cast", unsharded(state["ema"]), expected)


def follow_a_change(wrap, name, url):
    """As the callbacks do it."""
    inner = zoo.build("batch-norm").to(PLACE)
    model = wrap(inner)
    ema, expected = CallbackEMA(model, schedule=SCHEDULE, name=name, url=url), unsharded(inner.state_dict())
    for step in zoo.steps(model, 4):
        if step == 3:
            inner[0].register_buffer("mask", torch.ones(3, device=PLACE))
            expected["0.mask"] = torch.ones(3)
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always")
            ema = ema.following(model, None)
        assert [one.category for one in heard] == [emad.ModelWarning] * (step == 3)
        ema.update(model)
        expected = {
            key: expected[key].lerp(now, 0.5) if now.is_floating_point() else now
            for key, now in unsharded(inner.state_dict()).items()
        }
    assert_same("changed", unsharded(ema.state_dict()["ema"]), expected)
    assert ema.updates == 4
    if ema.is_sharded:
        inner[2].register_buffer("mask", torch.ones(3, device=PLACE))
        with pytest.raises(emad.ManifestError, match=r"2\.mask"):
            ema.update(model)
    torch.distributed.barrier()
    ema.close()


def leave_out_a_teacher(name, url):
    plain = torch.nn.Linear(4, 4)
    plain.teacher_model = torch.nn.BatchNorm1d(4).requires_grad_(False)
    model = torch.distributed.fsdp.fully_shard(copy.deepcopy(plain).to(PLACE))
    with emad.torch.ModelEMA(model, name=name, url=url) as ema, emad.torch.ModelEMA(plain) as reference:
        ema.update(model)
        reference.update(plain)
        state = ema.state_dict()
        with pytest.warns(emad.ResumeWarning):  # A distributed checkpoint drops `_metadata`, and the teacher with it.
            ema.load_state_dict({**state, "ema": dict(state["ema"])})
        assert_same("teacher", unsharded(ema.state_dict()["ema"]), reference.state_dict()["ema"])


def validate(kind, name, url):
    """The root of FSDP2 keeps its gathered weights after a forward pass."""
    job = Job(kind, lambda: torch.distributed.fsdp.fully_shard(zoo.build("tied")), SCHEDULE, (), name=name, url=url)
    alone, batch = Job(kind, lambda: zoo.build("tied"), SCHEDULE, ()), Job.batch(0)
    with job.ema, alone.ema:
        for step in (1, 2):
            # On gloo, PyTorch 2.8 gives a sharded model other gradients than a whole one.
            alone.averages = unsharded(job.train(step, step).averages)
            with torch.no_grad():
                raw = job.model(batch)
                with job.swapped():
                    alone.check(job.model)
                job.model.train()
                if kind in MODULES:
                    alone.check(job.module())
                assert job.model.training and torch.equal(job.model(batch), raw), kind


def refuse_to_tune(name):
    model = torch.distributed.fsdp.fully_shard(zoo.build("frozen").to(PLACE))
    with warnings.catch_warnings(record=True) as heard, emad.torch.ModelEMA(model, name=name, posthoc=1) as ema:
        warnings.simplefilter("always")
        for _ in zoo.steps(model, 2):
            ema.update(model)
        ema.flush()
    assert not heard
    for url in (None, os.environ["EMAD_NODES"].split()):
        with emad.Client(url) as client, pytest.raises(emad.ManifestError, match="several nodes"):
            client.tune(name, lambda _: 0, lower=True)


def test_sharded_models_are_read_and_followed(tmp_path, name):
    from conftest import IMPORT_PATH  # the ranks do not have all of the tests' helpers
    from nodes import running_nodes
    from ranks import need_gloo, run_ranks

    if need_gloo.args[0]:
        pytest.skip("this PyTorch has no gloo")
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, [__file__, IMPORT_PATH, name, tmp_path, nodes[0].url], nodes=nodes)


if __name__ == "__main__":
    sys.path[:0] = sys.argv[1].split(os.pathsep)
    import devices
    import torch.distributed.checkpoint
    import torch.distributed.fsdp
    import zoo
    from ema_classes import KINDS
    from whole_models import MODULES, Job

    devices.join_ranks(PLACE)
    for prefix, address, kinds in (
        (f"{sys.argv[2]}/one", sys.argv[4], ONE_NODE),
        (f"{sys.argv[2]}/two", None, TWO_NODES),
    ):
        for one in kinds:
            read_in_every_way(one, f"{prefix}/{one}", Path(sys.argv[3]), address)
        follow_a_change(torch.distributed.fsdp.fully_shard, f"{prefix}/changed", address)
        resume_and_cast(f"{prefix}/cast", address)
        leave_out_a_teacher(f"{prefix}/taught", address)
    for one in ("ModelEMA", "AveragedModel", "ModelEmaV3", "EMA"):
        own = f"{sys.argv[2]}/{one}"
        load_checkpoints_with_and_without_extra_state(one, own, Path(sys.argv[3]), sys.argv[4])
    for one in KINDS if PLACE == "cpu" else ():
        validate(one, f"{sys.argv[2]}/validated-{one}", sys.argv[4])
        print(one, flush=True)  # The test waits as long as there is progress.
    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    follow_a_change(replicated, f"{sys.argv[2]}/replicated", sys.argv[4])
    refuse_to_tune(f"{sys.argv[2]}/tuned")
    torch.distributed.destroy_process_group()
