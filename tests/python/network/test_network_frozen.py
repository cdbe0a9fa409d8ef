"""A daemon on another host is not sent frozen or dropped weights, and its EMA is still that of a local daemon."""

import contextlib

import emad
import pytest
from ports import free_port
from proxy import Proxy
from test_network import CHUNK, running

torch = pytest.importorskip("torch")
import emad.torch

BASE_BYTES = 8 * CHUNK
AVERAGE = "constant:decay=0.5"


@pytest.fixture
def daemon(tmp_path):
    port = free_port()
    with running(tmp_path / "run", f"[network]\nlisten=tcp://127.0.0.1:{port}\nanonymous=push\n") as daemon:
        daemon.port = port
        yield daemon


@pytest.fixture
def proxy(daemon):
    with contextlib.closing(Proxy(daemon.port)) as proxy:
        yield proxy


def make_model(adapter_size=1001):
    """As in LoRA, small trained tensors lie between the frozen ones. Their sizes and dtypes leave odd places."""
    model = torch.nn.ParameterDict()
    for layer, dtype in enumerate([torch.float32, torch.float16, torch.float32, torch.float64]):
        count = BASE_BYTES // 4 // torch.zeros(0, dtype=dtype).element_size() + 1
        model[f"{layer}_base"] = torch.nn.Parameter(torch.randn(count).to(dtype), requires_grad=False)
        model[f"{layer}_adapter"] = torch.nn.Parameter(torch.randn(adapter_size).to(dtype))
    model.register_buffer("flags", torch.zeros(3, dtype=torch.uint8))
    return model


def train(model):
    model.flags += 1
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.copy_(torch.randn(parameter.shape).bfloat16())


def assert_same(client, profile=None):
    with client.view("far", profile) as far, client.view("near", profile) as near:
        assert far.updates == near.updates
        torch.testing.assert_close(dict(far.state_dict()), dict(near.state_dict()), rtol=0, atol=0)


@contextlib.contextmanager
def twins(daemon, url, model, wire=None, **options):
    """Yields a local client, and a function that trains and updates one EMA through `url` and one locally."""
    with (
        emad.Client(daemon.url, None) as local,
        emad.Client(url, None) as remote,
        emad.torch.ModelEMA(model, client=local, name="near", **options) as near,
        emad.torch.ModelEMA(model, client=remote, name="far", wire=wire, **options) as far,
    ):

        def step(count=1):
            for _ in range(count):
                train(model)
                for ema in (near, far):
                    ema.update(model)
                    ema.flush()

        yield local, step


@pytest.mark.parametrize("left_out", ["frozen", "dropped", "both"])
def test_the_base_does_not_travel(daemon, proxy, left_out):
    model = make_model().requires_grad_() if left_out == "dropped" else make_model()
    schedule = AVERAGE + {"frozen": "", "dropped": ";drop=*_base", "both": ";drop=[01]_base"}[left_out]
    with twins(daemon, proxy.url, model, schedule=schedule) as (client, step):
        step(4)
        before = proxy.passed
        step(6)
        assert proxy.passed - before < BASE_BYTES / 10
        assert_same(client)


@pytest.mark.parametrize("wire", [None, "bf16"])
@pytest.mark.parametrize("adapter_size", [1001, CHUNK // 5 + 1])
def test_the_ema_is_right_whatever_happens_to_the_base(daemon, wire, adapter_size):
    model = make_model(adapter_size)
    for parameter in model.parameters():
        parameter.data.copy_(parameter.bfloat16())  # The wire then rounds nothing.

    def restart():
        daemon.stop()
        daemon.start()

    events = [
        lambda: model["0_base"].data[77777].fill_(3),
        lambda: model["1_base"].requires_grad_(),
        lambda: model["1_base"].requires_grad_(False).data.fill_(2),
        lambda: model.load_state_dict({"2_base": torch.ones_like(model["2_base"])}, strict=False),
        restart,
    ]
    with twins(daemon, f"tcp://127.0.0.1:{daemon.port}", model, wire, schedule=AVERAGE) as (client, step):
        for event in events:
            step(4)
            event()
            step()
            assert_same(client)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_profile_that_is_added_gets_the_dropped_tensors_at_the_next_update(daemon, proxy, is_frozen):
    model = make_model() if is_frozen else make_model().requires_grad_()
    with twins(daemon, proxy.url, model, schedule=f"{AVERAGE};drop=0_base") as (client, step):
        step(4)
        for name in ("near", "far"):
            client.set_profiles(name, {"last": "constant:decay=0"})
        step()
        assert_same(client, "ema")
        with client.view("far", "last") as view:
            assert torch.equal(view.state_dict()["0_base"], model["0_base"])


def test_weights_are_recognized_by_a_dropped_tensor_alone(daemon, proxy):
    model = make_model().requires_grad_()
    optimizer = torch.optim.Adam([model["2_base"]])
    options = {"schedule": f"{AVERAGE};drop=*_base", "optimizer": optimizer, "name": "far"}
    for job in (1, 2):
        with emad.Client(proxy.url) as client, emad.torch.ModelEMA(model, client=client, **options) as ema:
            optimizer.load_state_dict(optimizer.state_dict())
            for _ in range(3):
                model["2_base"].sum().backward()
                optimizer.step()
                ema.update(model)
            assert ema.updates == 3 * job


def test_a_daemon_that_loses_its_memory_during_a_push_gets_the_base_again(daemon, proxy):
    def restart():
        daemon.stop()
        daemon.start()

    model = make_model(adapter_size=CHUNK // 5)
    with twins(daemon, proxy.url, model, schedule=AVERAGE) as (client, step):
        step(4)
        proxy.cut_in(CHUNK, restart)
        step(3)
        assert proxy.cuts == 1
        assert_same(client)
