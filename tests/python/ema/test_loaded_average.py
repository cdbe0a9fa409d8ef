"""An average that is loaded without its count is never replaced by the raw weights."""

import copy

import emad.torch
import pytest
import torch
import torch.distributed.checkpoint as dcp
from ema_classes import Training, plain

pytestmark = pytest.mark.filterwarnings("ignore:emad. ignoring")

DEBIASED = {"schedule": "optax:decay=0.999"}
# How each class with a warm-up gets an average without its count, and the way out that the error names.
WAYS = {
    "ModelEMA": (lambda ema: ema.ema, "ema.updates", lambda ema: setattr(ema, "updates", 20)),
    "AveragedModel": (lambda ema: ema.module, "n_averaged", lambda ema: ema.n_averaged.fill_(20)),
    "EMA": (lambda ema: ema.ema_model, "ema.step.*initted", lambda ema: (ema.step.fill_(20), ema.initted.fill_(True))),
}


def layers():
    return torch.nn.Sequential(torch.nn.Linear(3, 16), torch.nn.Linear(16, 3))


def job(kind, client, **options):
    training = Training(kind, layers=layers, client=client, **options)
    training.optimizer.param_groups[0]["lr"] = 0.01
    return training


def checkpoint(kind, client, module_of, **options):
    with (first := job(kind, client, **options).train(20)).ema:
        return copy.deepcopy((first.model.state_dict(), dict(module_of(first.ema).state_dict())))


def distance(module, state):
    return max(float((value - state[key]).abs().max()) for key, value in module.state_dict().items())


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("kind", WAYS)
def test_the_first_update_raises_and_its_advice_continues_the_average(client, kind, is_held):
    module_of, advice, give_count = WAYS[kind]
    weights, average = checkpoint(kind, client, module_of, **DEBIASED)
    average = {key: value * 1.01 for key, value in average.items()}  # The daemon cannot tell the count by the values.
    with (second := job(kind, client, **DEBIASED)).ema as ema:
        second.model.load_state_dict(weights)
        module_of(ema).load_state_dict(average)
        _held = module_of(ema) if is_held else None
        for _ in range(2):
            with pytest.raises(emad.ScheduleError, match=f"no update count.*{advice}"):
                second.train(1)
        give_count(ema)
        second.update()
        assert 0 < distance(module_of(ema), average) < distance(second.model, average) / 10


@pytest.mark.parametrize("through_module", [False, True])
def test_timm_s_step_gives_the_count(client, through_module):
    weights, average = checkpoint("ModelEmaV3", client, lambda ema: ema.module, **DEBIASED)
    with (second := job("ModelEmaV3", client, **DEBIASED)).ema as ema:
        second.model.load_state_dict(weights)
        if through_module:
            ema.module.load_state_dict(average)
        else:
            ema.load_state_dict({f"module.{key}": value for key, value in average.items()})
        with pytest.raises(emad.ScheduleError, match=r"update\(model, step=\)"):
            second.train(1)
        ema.update(second.model, step=21)
        assert 0 < distance(ema.module, average) < distance(second.model, average) / 10


@pytest.mark.parametrize("is_model_first", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("kind", WAYS)
def test_an_ema_may_start_from_the_model_s_own_weights(client, kind, is_held, is_model_first):
    weights = copy.deepcopy(layers().state_dict())
    with (training := job(kind, client, **DEBIASED)).ema as ema:
        _held = WAYS[kind][0](ema) if is_held else None
        for is_model in (is_model_first, not is_model_first):
            (training.model if is_model else WAYS[kind][0](ema)).load_state_dict(weights)
        training.train(2)


@pytest.mark.parametrize("later_steps", [0, 3])
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("kind", WAYS)
def test_the_model_may_be_copied_into_it_during_a_warm_up(client, kind, is_held, later_steps):
    with (training := job(kind, client, **DEBIASED)).ema as ema:
        _held = WAYS[kind][0](ema) if is_held else None
        for _ in range(5):
            training.step()
            WAYS[kind][0](ema).load_state_dict(training.model.state_dict())
        for _ in range(later_steps):
            training.step()
        assert training.train(1).shown() == plain(list(training.model.parameters()))


@pytest.mark.filterwarnings("ignore:.*the EMA was never updated")
@pytest.mark.parametrize("kind", WAYS)
def test_a_checkpoint_from_before_the_first_update_needs_no_count(client, kind):
    with (first := job(kind, client, **DEBIASED)).ema as ema:
        for _ in range(3):
            first.step()
        average = copy.deepcopy(WAYS[kind][0](ema).state_dict())
    with (second := job(kind, client, **DEBIASED)).ema as ema:
        second.model.load_state_dict(first.model.state_dict())
        WAYS[kind][0](ema).load_state_dict(average)
        assert second.train(1).shown() == plain(list(second.model.parameters()))


@pytest.mark.parametrize("way", ["fill", "assign", "convert", "write back"])
def test_a_count_of_0_counts_if_the_script_gives_it(client, way):
    """SWA before its first epoch: the module has initial weights, and the resumed job was initialized with others."""
    with (training := job("AveragedModel", client, **DEBIASED)).ema as ema:
        ema.module.load_state_dict({key: value * 1.1 for key, value in training.model.state_dict().items()})
        match way:
            case "fill":
                ema.n_averaged.fill_(0)
            case "assign":
                ema.n_averaged = torch.tensor(0)
            case "convert":
                assert not ema.n_averaged
                ema._apply(torch.clone)  # as to() does
            case _:
                dict(ema.named_buffers())["n_averaged"].add_(0)  # as DDP's broadcast does
        if way in ("fill", "assign"):
            assert training.train(1).shown() == plain(list(training.model.parameters()))
        else:
            with pytest.raises(emad.ScheduleError, match="no update count"):
                training.train(1)
            ema.n_averaged = torch.tensor(0)
            training.update()


def test_a_constant_decay_needs_no_count(client):
    weights, average = checkpoint("ModelEmaV3", client, lambda ema: ema.module)
    with (second := job("ModelEmaV3", client)).ema as ema:
        second.model.load_state_dict(weights)
        ema.module.load_state_dict(average)
        assert distance(second.train(1).ema.module, average) < distance(second.model, average) / 2


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_keeps_the_count_without_a_key(client, tmp_path):
    with (first := job("ModelEmaV3", client, **DEBIASED).train(20)).ema:
        dcp.save({"ema": first.ema, "model": first.model}, checkpoint_id=tmp_path)
        wanted = copy.deepcopy(first.ema.module.state_dict())
    with (second := job("ModelEmaV3", client, **DEBIASED)).ema as ema:
        dcp.load({"ema": ema, "model": second.model}, checkpoint_id=tmp_path)
        assert int(second.train(1).ema.n_averaged) == 21
        assert distance(ema.module, wanted) < distance(second.model, wanted) / 10
