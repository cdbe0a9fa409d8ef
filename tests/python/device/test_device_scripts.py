"""Random scripts that keep, drop and write parts of the averaged module see the same on a GPU as with the original."""

import itertools
import random

import pytest

pytest.importorskip("torch")

import devices
from conftest import sampled
from test_random_scripts import CLASSES, Script, fault_of, frozen_heap, shortened

client, device = devices.client, devices.device

ACTIONS = {
    "train": 8, "keep": 4, "use_kept": 5, "drop": 3, "read": 2, "edit": 1, "edit_data": 2, "save": 2, "load": 1,
    "swap": 1, "train_long": 0.3,
}  # fmt: skip


def script_of(class_name, seed):
    chance = random.Random(f"{class_name} {seed}")
    actions = ["train", *chance.choices(list(ACTIONS), list(ACTIONS.values()), k=12), "serve", "read"]
    return Script(class_name, True, True, [(one, chance.randrange(1000)) for one in actions], place=devices.DEVICE)


@devices.emulated_only
# On a GPU, PyTorch's class cannot average the integer buffers of these scripts.
@pytest.mark.parametrize("class_name", [name for name in CLASSES if name != "AveragedModel"])
def test_a_random_script_sees_what_it_would_with_the_original(device, client, class_name):
    names = (f"{class_name}/{number}" for number in itertools.count())

    def fault(script):
        return fault_of(script, client, next(names))

    with frozen_heap():
        scripts = (script_of(class_name, seed) for seed in sampled(range(100), 5))
        failed = [shortened(script, fault) for script in itertools.islice(filter(fault, scripts), 2)]
    assert not failed, "\n".join(f"{script}: {fault(script)}" for script in failed)
