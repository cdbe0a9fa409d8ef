"""Tensors that all profiles drop stay on the device, but for the elements by which a resume recognizes the weights."""

import signal
import warnings

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import DEVICE, not_real
from test_device_traffic import Copies
from test_frozen import DECAY, DROPPING, make_model

client, device = devices.client, devices.device
each_way = pytest.mark.parametrize("options", [{}, {"device_buffer": 0}, {"non_blocking": True}], ids=str)


class Job:
    """Each of the layers `first`, which is dropped, and `second` has 1 MiB."""

    def __init__(self, client, name, model=None, **options):
        self.model = model or make_model(4096).requires_grad_().to(DEVICE)
        self.model.queue = torch.zeros(2, 64, device=DEVICE)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0)
        options |= {"client": client, "name": name, "optimizer": self.optimizer}
        self.ema = emad.torch.ModelEMA(self.model, schedule=DROPPING, **options)

    def step(self, count=1, layers=("first", "second")):
        """Returns how many MiB the last update has copied to the CPU."""
        for _ in range(count):
            self.optimizer.step()
            for layer in layers:
                weight = self.model[layer].weight
                weight.data.add_(torch.randn(weight.shape, dtype=weight.dtype).to(DEVICE))
            with Copies() as copies:
                self.ema.update(self.model)
        return round(copies.bytes[False, True] / 2**20)


@each_way
@pytest.mark.parametrize("profiles", [{}, {"mean": "swa;drop=f*"}, {"mean": "swa"}], ids=str)
def test_an_update_copies_no_tensor_that_all_profiles_drop(device, client, name, options, profiles):
    with (job := Job(client, name, profiles=profiles, **options)).ema:
        expected = job.model["second"].weight.detach().to("cpu", copy=True)
        for _ in range(6):
            assert job.step() == 1 + (profiles == {"mean": "swa"})
            expected.lerp_(job.model["second"].weight.detach().cpu(), 1 - DECAY)
        torch.testing.assert_close(job.ema.state_dict()["ema"]["second.weight"], expected)


@each_way
@pytest.mark.parametrize("form", ["plain", "transposed", "bfloat16"])
def test_weights_are_recognized_by_a_dropped_tensor_alone(device, client, name, options, form):
    model = make_model(4096).requires_grad_()
    weight = model["first"].weight.data
    forms = {"plain": weight, "transposed": weight.t().contiguous().t(), "bfloat16": weight.bfloat16()}
    model["first"].weight.data = forms[form]
    optimizer = torch.optim.SGD(model.to(DEVICE)["first"].parameters(), 1)
    options = {"schedule": DROPPING, "optimizer": optimizer, "client": client, "name": name, **options}
    for job in (1, 2):
        with emad.torch.ModelEMA(model, **options) as ema:
            optimizer.load_state_dict(optimizer.state_dict())
            for _ in range(5):
                model["first"].weight.grad = torch.randn_like(forms[form]).to(DEVICE)
                optimizer.step()
                ema.update(model)
            assert ema.updates == 5 * job


@each_way
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_profile_that_is_added_gets_the_tensor_that_the_others_drop(device, own_daemon, name, options, is_frozen):
    def use_both_stages():
        job.ema.flush()
        own_daemon.signal(signal.SIGSTOP)
        job.step(2, layers)
        own_daemon.signal(signal.SIGCONT)
        job.ema.flush()

    model = make_model(4096).requires_grad_(not is_frozen).to(DEVICE)
    layers = ["head"] if is_frozen else ["first", "head"]
    model["head"].requires_grad_()
    with emad.Client(own_daemon.url) as client, (job := Job(client, name, model, **options)).ema:
        job.step(8, layers)
        use_both_stages()
        client.set_profiles(name, {"last": "constant:decay=0"})
        for _ in range(2):
            use_both_stages()
            with client.view(name, "last") as view:
                assert devices.differences(view.state_dict(), {"first.weight": model["first"].weight}) == []


@not_real
def test_a_profile_that_is_added_during_a_copy_gets_no_snapshot_that_lacks_its_tensor(device, client, name, run):
    with (job := Job(client, name)).ema, warnings.catch_warnings(action="ignore", category=emad.DaemonWarning):
        job.step(3)
        job.ema.flush()
        with device.downloads_held():
            job.ema.update(job.model)
            assert run("profile", "set", name, "mean=constant:decay=0.5").returncode == 0
        for _ in range(2):
            job.ema.flush()
            job.ema.update(job.model)
        job.ema.flush()
        with client.view(name, "mean") as view:
            torch.testing.assert_close(view.tensor("first.weight"), job.model["first"].weight.detach().cpu())
