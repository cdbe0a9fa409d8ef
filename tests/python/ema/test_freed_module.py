"""The averaged module has no weights during training unless the script holds a part of it, and comes back as it was."""

import copy
import gc
import io
import os
import pickle
import sys
import threading
import warnings
import weakref

import emad.torch
import pytest
import torch
import torchscript
from ema_classes import KINDS, Training, plain
from torch import nn

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning", "ignore::DeprecationWarning")

MODULES = {"ModelEMA": "ema", "AveragedModel": "module", "ModelEmaV3": "module", "EMA": "ema_model"}
X = torch.ones(2, 3)


def has_weights(training):
    """Whether the module's parameters have memory. It neither asks emad for the module, nor keeps it."""
    module = training.ema._engine.shadow.mirror.module
    return all(one.untyped_storage().nbytes() == one.nbytes for one in module.parameters())


@pytest.fixture
def make(client):
    made = []

    def make(kind="ModelEMA", **options):
        made.append(Training(kind, **{"client": client, **options}))
        return made[-1]

    yield make
    for one in made:
        one.ema.close()


@pytest.mark.parametrize("kind", KINDS)
def test_it_is_freed_before_the_next_forward_pass_with_gradients(make, kind):
    training, unread, seen = make(kind), make(kind), []
    training.shown()
    training.model[0].register_forward_hook(lambda *_: seen.append(has_weights(training)))
    for _ in range(2):
        with torch.no_grad():
            training.model.eval()(X)
        training.model.train()
        training.train(4)
        assert seen[-5:] == [True, False, False, False, False]
        assert unread.train(4).shown() == training.shown()
    training.train(1)
    assert not any(layer._forward_pre_hooks or vars(layer._forward_pre_hooks) for layer in training.model.modules())


@pytest.mark.parametrize("kind", KINDS)
def test_without_a_forward_pass_it_is_freed_at_the_next_update(make, kind):
    training = make(kind).train(5)
    training.shown()
    training.update()
    assert not has_weights(training)


def test_a_layer_of_the_model_is_enough(make):
    training = make().train(5)
    training.shown()
    training.model[1](X)
    assert not has_weights(training)


def test_a_loop_that_calls_both_models_frees_it_once(make, monkeypatch):
    training, fills = make().train(5), []
    begin = (mirror := training.ema._engine.shadow.mirror).begin_fill
    monkeypatch.setattr(mirror, "begin_fill", lambda: fills.append(begin()))
    for _ in range(5):
        training.ema.ema(X), training.model(X)
    assert len(fills) == 2


@pytest.mark.parametrize("kind", MODULES)
def test_a_teacher_keeps_its_memory_until_it_is_no_longer_read(make, kind):
    training = make(kind)
    for step in range(6):
        training.shown()
        training.train(1)
        assert has_weights(training) or step == 0
    assert not has_weights(training.train(4))


def cycle_with(part):
    cycle = [part]
    cycle.append(cycle)
    return cycle


def in_frame(part):
    yield part


# How a script holds a part of the module, and how it gets the first layer's bias from that.
HOLDS = {
    "module": (lambda module: module, lambda kept: kept[0].bias),
    "layer": (lambda module: module[0], lambda kept: kept.bias),
    "method": (lambda module: module[0].forward, lambda kept: kept(torch.zeros(3))),
    "table": (lambda module: module[0]._parameters, lambda kept: kept["bias"]),
    "attributes": (lambda module: vars(module), lambda kept: kept["_modules"]["0"].bias),
    "parameter": (lambda module: module[0].bias, lambda kept: kept),
    "iterator": (lambda module: iter([module[0].bias] * 9), next),
    "generator": (lambda module: in_frame(module[0]), lambda kept: kept.gi_frame.f_locals["part"].bias),
    "cycle": (lambda module: cycle_with(module[0]), lambda kept: kept[0].bias),
    "data": (lambda module: module[0].bias.data, lambda kept: kept),
    "view": (lambda module: module[0].bias[None], lambda kept: kept[0]),
    "array": (lambda module: module[0].bias.numpy(), torch.tensor),
    "storage": (lambda module: module[0].bias.untyped_storage(), lambda kept: torch.empty(0).set_(kept)),
    "DLPack": (lambda module: torch.from_dlpack(module[0].bias), lambda kept: kept),
    "weak reference": (lambda module: weakref.ref(module), lambda kept: kept()[0].bias),
    "weak proxy": (lambda module: weakref.proxy(module[0]), lambda kept: kept.bias),
    "shallow copy": (lambda module: copy.copy(module[0]), lambda kept: kept.bias),
    "trace": (lambda module: torchscript.trace(module[0], X), lambda kept: kept(torch.zeros(3))),
    "optimizer": (lambda module: torch.optim.SGD([module[0].bias], 0), lambda kept: kept.param_groups[0]["params"][0]),
}


@pytest.fixture(params=[True, False], ids=["counted", "moved"])
def can_count(request, monkeypatch):
    """Also tries the way of PyTorch 2.6 for CPUs, which cannot count the users of a storage."""
    if request.param and not hasattr(torch._C, "_storage_Use_Count"):
        pytest.skip("this PyTorch cannot count them")
    monkeypatch.setattr(emad._models.holders, "CAN_COUNT", request.param)
    return request.param


@pytest.mark.parametrize("way", HOLDS)
def test_whatever_is_held_is_current_and_letting_go_frees_it(make, way, can_count):
    hold, use = HOLDS[way]
    training, unread = make().train(4), make().train(4)
    kept = hold(training.ema.ema)
    for _ in range(5):
        training.train(1), unread.train(1)
        assert torch.equal(use(kept), unread.ema.state_dict()["ema"]["0.bias"])
    del kept
    gc.collect()
    count = 1 if can_count or way not in ("data", "array", "storage") else 5  # At most as long as it was held.
    assert not has_weights(training.train(count))
    assert training.shown() == unread.train(count).shown()


@pytest.mark.parametrize("is_counted_write", [False, True])
def test_the_search_for_an_alias_loses_no_write_and_causes_no_fill(make, monkeypatch, can_count, is_counted_write):
    training, held, fills = make().train(4), make().train(4), []
    module, alias = held.ema.ema, training.ema.ema[0].weight.detach()  # The largest tensor is tried last.
    for one in (training, held):
        bias = one.ema.ema[0].bias
        (bias.detach() if is_counted_write else bias.data).add_(1)
        del bias
        one.train(3)
    begin = (mirror := training.ema._engine.shadow.mirror).begin_fill
    monkeypatch.setattr(mirror, "begin_fill", lambda: fills.append(begin()))
    training.train(9), held.train(9)
    assert not fills and torch.equal(alias, module[0].weight)
    assert training.shown() == held.shown()


def test_an_output_with_gradients_holds_the_weights_that_its_backward_pass_needs(make):
    training = make("AveragedModel").train(4)
    inputs = X.clone().requires_grad_()
    output = training.ema.module[0](inputs)
    training.model(X)
    output.sum().backward()
    assert inputs.grad.isfinite().all()


def test_garbage_does_not_hold_a_large_module(make):
    training = make(layers=lambda: nn.Sequential(nn.Linear(3, 1 << 16), nn.Linear(1 << 16, 3))).train(4)
    gc.disable()
    try:
        cycle_with(training.ema.ema)
        training.model(X)
    finally:
        gc.enable()
    assert not has_weights(training)


def test_cycles_inside_the_module_do_not_hold_it(make):
    def layers():
        model = nn.Sequential(nn.utils.parametrizations.weight_norm(nn.Linear(3, 3)), nn.Linear(3, 3))
        model[1].call, model.recurrent = model[1].forward, [nn.GRU(3, 3)]
        return model

    training = make(layers=layers).train(4)
    expected = training.ema.ema(X)
    training.model(X)
    assert not has_weights(training)
    assert torch.equal(training.ema.ema(X), expected)


@pytest.mark.parametrize("kind", MODULES)
def test_what_the_script_has_done_to_it_survives(make, kind):
    training, unread, calls = make(kind).train(4), make(kind).train(4), []

    def module():
        return getattr(training.ema, MODULES[kind])

    module().names, identity = ["cat"], id(module())
    module().double().train()[1].eval()
    handle = module()[0].register_forward_pre_hook(lambda *_: calls.append(1))
    module().append(nn.Linear(3, 1).double())
    added = module()[2].weight.tolist()
    assert not has_weights(training.train(4))
    assert (id(module()), module().names, module()[2].weight.tolist()) == (identity, ["cat"], added)
    assert [layer.training for layer in module()] == [True, False, True]
    assert module()[0].weight.dtype is torch.float64
    assert training.shown()[:4] == unread.train(4).shown()
    module()(X.double())
    handle.remove()
    module()(X.double())
    assert calls == [1]


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3", "EMA"])
def test_a_parent_switches_its_mode_without_weights_and_gets_them_otherwise(make, kind):
    training = make(kind).train(4)
    parent = nn.ModuleList([training.ema])
    training.shown()
    training.train(4)
    for mode in (False, True):
        parent.train(mode)
        assert not has_weights(training)
        assert training.ema._engine.shadow.mirror.module[1].training == mode
    for read in (parent.parameters, parent.state_dict().values, lambda: dict(training.ema._modules).values()):
        found = [part for one in read() for part in (one.parameters() if isinstance(one, nn.Module) else [one])]
        assert all(one.isfinite().all() for one in found)
        del found


def test_a_shallow_copy_of_torchs_class_holds_it(make):
    training = make("AveragedModel").train(4)
    kept = copy.copy(training.ema)
    training.train(4)
    assert plain(list(dict.__getitem__(kept._modules, "module").parameters())) == training.shown()


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3", "EMA", "ExponentialMovingAverage", "EMAModel"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_kept_state_dict_follows_in_float32_and_is_a_copy_otherwise(client, kind, dtype):
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)).to(dtype)

    def train():
        for _ in range(4):
            model[0].weight.data.add_(1)
            KINDS[kind].update(ema, model)

    def tensors_in(state):
        return plain(state.get("shadow_params") or {key: one for key, one in state.items() if "online" not in key})

    with KINDS[kind].make(model, client=client) as ema:
        train()
        kept = ema.state_dict()
        before, fixed = tensors_in(kept), copy.deepcopy(ema.state_dict())
        train()
        assert tensors_in(fixed) == before
        assert ema._engine.shadow.mirror.has_memory == (dtype is torch.float32)
        found = tensors_in(kept)
        if dtype is torch.float32:
            assert found == tensors_in(ema.state_dict()) != before
        else:
            assert found == before or {**found, "n_averaged": 4} == before


@pytest.mark.parametrize("kind", KINDS)
def test_it_may_be_exchanged_with_the_model_s_weights_through_data(make, kind):
    def exchange():
        for weight, average in zip(training.model.parameters(), training.kind.shown(training.ema)):
            weight.data, average.data = average.data, weight.data

    training, unread = make(kind).train(4), make(kind).train(4)
    for _ in range(2):
        exchange()
        assert plain(list(training.model.parameters())) == unread.shown()
        training.model[0](X)
        exchange()
        assert training.train(3).shown() == unread.train(3).shown()
    assert plain(training.model.state_dict()) == plain(unread.model.state_dict())


@pytest.mark.parametrize("kind", ["ExponentialMovingAverage", "EMAModel"])
def test_a_load_leaves_a_kept_list_alone_as_in_the_originals(make, kind):
    training = make(kind)
    early = training.train(2).saved()
    backup, expected = training.train(2).ema.state_dict(), training.shown()
    training.ema.load_state_dict(early)
    training.ema.load_state_dict(backup)
    assert training.shown() == expected


def test_the_list_of_diffusers_follows_from_before_the_first_step(make):
    training = make("EMAModel", gives_optimizer=False)
    kept = list(training.ema.shadow_params)
    training.train(5)
    assert plain(kept) == plain(training.saved()["shadow_params"])


def test_copies_of_the_model_get_no_hook_of_emad_and_its_own_hooks_can_be_removed(make):
    training, calls = make().train(4), []
    handle = training.model[0].register_forward_pre_hook(lambda *_: calls.append(1))
    training.shown()
    handle.remove()
    for model in (training.model, training.ema.ema):
        assert b"emad" not in pickle.dumps(model)
        assert not any(layer._forward_pre_hooks for layer in copy.deepcopy(model).modules())
        torchscript.script(model)
    training.train(1)
    assert not calls


def test_transformer_layers_keep_their_fused_inference(client):
    model = nn.Sequential(nn.TransformerEncoderLayer(4, 2, 4, batch_first=True))
    with emad.torch.ModelEMA(model, client=client) as ema:
        assert not any(layer._forward_pre_hooks for one in (ema.ema, model) for layer in one[0].modules())


@pytest.mark.long
@pytest.mark.parametrize("part", ["module", "layer"])
def test_it_stays_once_compiled_code_has_run_it(make, part):
    torch._dynamo.reset()
    training, unread = make().train(4), make().train(8)
    module = training.ema.ema
    torch.compile(module if part == "module" else module[0], backend="eager", fullgraph=True)(X)
    del module
    gc.collect()
    assert has_weights(training.train(4))
    assert plain(list(training.ema._engine.shadow.mirror.module.parameters())) == unread.shown()


@pytest.mark.long
@pytest.mark.parametrize("wrapper", ["passed", "not passed", "around a parent"])
def test_it_is_freed_before_a_compiled_forward_pass_which_is_not_compiled_again(client, wrapper):
    torch._dynamo.reset()
    training = Training("ModelEMA", client=client)
    inner = training.model
    outer = nn.Sequential(inner) if wrapper == "around a parent" else inner
    compiled = torch.compile(outer, backend="eager", fullgraph=True)
    training.shown()
    training.model = compiled
    training.kind = training.kind._replace(update=lambda ema, _: ema.update(compiled if wrapper == "passed" else inner))
    with training.ema:
        training.train(1)
        with torch.compiler.set_stance("fail_on_recompile"):
            for _ in range(2):
                training.train(4).shown()
                training.step()
                assert not has_weights(training)
                training.update()
                assert not has_weights(training)


def compile_step(training, way, before_graph):
    """Makes the training run its forward pass, or its whole backward(), in compiled code."""
    model = training.model

    def backend(graph, _):
        return lambda *inputs: (before_graph(), graph(*inputs))[1]

    def loss():
        return model(X).square().mean()

    def whole():
        loss().backward()

    if way == "method":
        model.compile(backend=backend, fullgraph=True)
    elif way == "function":
        loss = torch.compile(loss, backend=backend, fullgraph=True)
    training.backward = torch.compile(whole, backend=backend) if way == "with backward" else whole


def own_layers():
    """Dynamo guards the hooks of a layer that has any, and compile() skips a model of PyTorch's own class."""

    class Net(nn.Sequential):
        def forward(self, inputs):
            return super().forward(inputs)

    model = Net(nn.Linear(3, 3), nn.Linear(3, 3))
    model[0].register_forward_pre_hook(lambda *_: None)
    return model


@pytest.mark.long
@pytest.mark.parametrize("steps_before", [0, 4])
@pytest.mark.parametrize("way", ["function", "method", "with backward"])
def test_it_is_freed_before_a_compiled_function_which_is_not_compiled_again(make, way, steps_before):
    torch._dynamo.reset()
    training, seen = make(layers=own_layers), []
    compile_step(training, way, lambda: seen.append(training.ema._engine.shadow.mirror.has_memory))
    training.train(steps_before).shown()
    training.train(4)
    with torch.compiler.set_stance("fail_on_recompile"):
        for _ in range(2):
            assert training.shown() == plain(list(training.ema.state_dict()["ema"].values()))
            training.train(4)
    assert seen == [False] * (steps_before + 12)


@pytest.mark.long
@pytest.mark.parametrize("is_held", [False, True])
def test_a_compiled_metric_frees_it_at_most_once_and_the_training_step_still_does(make, monkeypatch, is_held):
    training, fills = make(layers=lambda: nn.Sequential(nn.Linear(3, 1 << 16), nn.Linear(1 << 16, 3))), []
    training.update()
    begin = (mirror := training.ema._engine.shadow.mirror).begin_fill
    monkeypatch.setattr(mirror, "begin_fill", lambda: fills.append(begin()))
    metric = torch.compile(lambda output: output.sum(), backend="eager")
    gc.disable()
    try:
        kept = cycle_with(training.ema.ema if is_held else None)
        for _ in range(5):
            metric(training.ema.ema(X).detach())
        del kept
        training.model(X)
    finally:
        gc.enable()
    assert len(fills) == (1 if is_held else 2)
    assert not has_weights(training)


def test_if_no_layer_is_called_it_is_freed_before_the_backward_pass(make):
    training, seen = make().train(5), []
    training.shown()
    loss = training.model[0].forward(X).sum()
    loss.register_hook(lambda _: seen.append(has_weights(training)))
    loss.backward()
    assert seen == [False]


def test_nothing_is_monitored_once_it_is_freed(make, monkeypatch):
    def events():
        tools = (one for one in range(6) if sys.monitoring.get_tool(one) == "emad")
        return [sys.monitoring.get_local_events(one, torch.autograd.backward.__code__) for one in tools]

    monkeypatch.setattr(emad._models.hooks, "_entry_hooks", weakref.WeakSet())  # Other tests may have left EMAs open.
    training = make().train(5)
    training.shown()
    assert events() == [sys.monitoring.events.PY_START]
    training.train(1)
    assert events() == [0]


def test_other_threads_never_see_it_without_weights(make):
    training, seen, is_done = make().train(4), [], threading.Event()

    def read():
        while not is_done.is_set():
            seen.append(bool(training.ema.ema[0].weight.isfinite().all()))
            is_done.wait(0.003 * (len(seen) % 7))

    thread = threading.Thread(target=read)
    thread.start()
    try:
        training.train(100)
    finally:
        is_done.set()
        thread.join()
    assert seen and all(seen)


@pytest.mark.parametrize("kind", KINDS)
def test_a_forked_child_gets_its_weights(make, kind):
    training = make(kind).train(4)
    training.shown()
    expected = make(kind).train(8).shown()
    assert not has_weights(training.train(4))
    if not (child := os.fork()):
        try:
            training.model(X)
            os._exit(training.shown() != expected)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert not has_weights(training.train(1))


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_without_a_daemon_it_gets_the_last_checkpoint_or_raises(own_daemon, has_checkpoint):
    with emad.Client(own_daemon.url, timeout=1.0) as client, warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.DaemonWarning)
        training = Training("ModelEMA", client=client, name="net").train(4)
        expected = training.shown()
        if has_checkpoint:
            client.checkpoint("net")
        training.train(4).ema.flush()
        own_daemon.kill()
        if has_checkpoint:
            assert training.shown() == expected
        else:
            with pytest.raises(emad.Error):
                training.shown()
        assert has_weights(training) == has_checkpoint
        training.ema.close()


def test_in_a_variable_it_outlives_the_daemon(own_daemon):
    with emad.Client(own_daemon.url, timeout=1.0) as client, warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.DaemonWarning)
        training = Training("ModelEMA", client=client, name="net").train(4)
        module = training.ema.ema
        expected = training.train(4).shown()
        own_daemon.kill()
        assert training.shown() == expected and training.ema.ema is module
        training.ema.close()


def test_without_memory_the_error_names_a_way_that_works(make, monkeypatch):
    training = make().train(4)
    training.shown()
    expected, allocate, counts = make().train(8).shown(), emad._models.holders.Memory.allocate, iter(range(9))
    training.train(4)

    def fail_halfway(memory):
        if next(counts) == 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        allocate(memory)

    monkeypatch.setattr(emad._models.holders.Memory, "allocate", fail_halfway)
    with pytest.raises(torch.OutOfMemoryError, match=r"average_parameters\(.*CUDA out of memory"):
        training.shown()
    monkeypatch.undo()
    assert not any(one.stride(0) for one in training.ema._engine.shadow.mirror.module.parameters())
    with training.ema.average_parameters(training.model):
        assert plain(list(training.model.parameters())) == expected
    assert training.shown() == expected


def test_dropped_weights_are_freed_too_and_are_in_a_state_from_another_thread(client):
    model = nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.Linear(3, 3))
    with emad.torch.AveragedModel(model, avg_fn="constant:decay=0.5;drop=0.*", client=client) as ema:
        ema.module(X)
        ema.update_parameters(model)
        assert not ema._engine.shadow.mirror.module[0].weight.stride(0)
        file = io.BytesIO()
        thread = threading.Thread(target=lambda: torch.save(ema.state_dict(), file))
        thread.start(), thread.join()
        assert torch.equal(torch.load(io.BytesIO(file.getvalue()))["module.0.weight"], model[0].weight)
        assert torch.equal(ema.module[0].weight, model[0].weight)


@pytest.mark.parametrize("place", ["_models.holders.free", "_ema.stepper._average"])
def test_a_signal_handler_may_take_it_while_it_is_freed_or_updated(make, monkeypatch, place):
    training, kept = make().train(4), []
    kept += [training.ema.ema] * ("stepper" in place)
    training.shown()
    module, _, name = f"emad.{place}".rpartition(".")
    original = getattr(sys.modules[module], name)

    def interrupted(*arguments):
        monkeypatch.undo()
        kept.append(training.ema.ema)
        original(*arguments)

    monkeypatch.setattr(sys.modules[module], name, interrupted)
    training.train(3)
    assert plain(list(kept[-1].parameters())) == make().train(7).shown() == training.shown()
