"""The sharded models of distributed/, with their shards on the device."""

import pytest

torch = pytest.importorskip("torch")

import devices
import test_sharded_zoo
import test_shards
from devices import DEVICE
from nodes import running_nodes
from ranks import need_gloo

device = devices.device
pytestmark = [need_gloo]

# FSDP2, FSDP, tensor parallelism and ZeRO-3. The shards of FSDP and ZeRO-3 end within rows, and so have several boxes.
EACH_KIND = ["fsdp", "flat_parameters", "tensor_parallel", "partitioned", "restored"]
OTHERS = [
    "flat_parameters_alone",
    "summoned",
    "fused",
    "experts",
    "stages",
    "checkpointed",
    "continued",
    "saved",
    "unnamed",
]
if DEVICE == "cuda":  # the simulated device has no LayerNorm for 16 bits
    OTHERS += ["fsdp_bfloat16", "fsdp_mixed"]


@pytest.fixture(autouse=True)
def on_the_device(device, monkeypatch):
    monkeypatch.setenv("EMAD_TEST_PLACE", DEVICE)


@pytest.mark.parametrize("layouts", [[*EACH_KIND, "flat_shards_are_no_replicas"], OTHERS], ids=["each-kind", "others"])
@pytest.mark.long
def test_each_layout_has_the_average_of_its_whole_tensors(own_daemon, layouts):
    test_shards.check(layouts, own_daemon)


@pytest.mark.long
def test_the_sharded_zoo_is_read_and_followed(tmp_path, name):
    test_sharded_zoo.test_sharded_models_are_read_and_followed(tmp_path, name)


@pytest.mark.long
def test_two_nodes_average_what_their_ranks_hold(tmp_path):
    with running_nodes(tmp_path) as nodes:
        test_shards.check(EACH_KIND, nodes=nodes)
