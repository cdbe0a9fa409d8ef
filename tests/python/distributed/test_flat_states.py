"""With FSDP1's flat parameters, a kept state_dict() follows the EMA wherever the original's does."""

import pytest
from peers import ema_pytorch_class, torch_ema_class
from ranks import need_gloo, run_ranks

PROGRAM = """
import copy
import ema_pytorch, torch, torch_ema
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel
import emad.torch

dist.init_process_group("gloo")

for use_orig_params in (False, True):
    def wrapped():
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
        return FullyShardedDataParallel(net, device_id=torch.device("cpu"), use_orig_params=use_orig_params)

    def kept_values(make, tensors_in):
        model = wrapped()
        optimizer, ema = torch.optim.SGD(model.parameters(), 0.1), make(model)
        kept, found = None, []
        for _ in range(2):
            for _ in range(4):
                optimizer.zero_grad()
                model(torch.ones(2, 4)).sum().backward()
                optimizer.step()
                ema.update()
            kept = kept or ema.state_dict()
            found.append([getattr(one, "to_local", one.detach)().tolist() for one in tensors_in(kept)])
        getattr(ema, "close", int)()
        return found

    theirs, ours = (
        kept_values(lambda model: kind(model.parameters(), 0.5), lambda state: state["shadow_params"])
        for kind in (torch_ema.ExponentialMovingAverage, emad.torch.ExponentialMovingAverage)
    )
    assert ours == theirs and ours[0] != ours[1]

    # The originals with a module cannot copy this model. Only EMA takes a second one, whose state FSDP gathers.
    try:
        copy.deepcopy(wrapped())
    except (RuntimeError, TypeError):
        pass
    else:
        raise AssertionError("the originals can copy this model now")
    options = {"beta": 0.5, "update_after_step": 0, "update_every": 1, "include_online_model": False}
    for kind, second in ((ema_pytorch.EMA, wrapped()), (emad.torch.EMA, None)):
        before, after = kept_values(
            lambda model: kind(model, second, **options),
            lambda state: [one for key, one in state.items() if "ema_model" in key],
        )
        assert before and before == after
dist.barrier()
dist.destroy_process_group()
"""


@need_gloo
@pytest.mark.long
def test_a_kept_list_follows_and_the_kept_state_of_a_module_is_a_copy(daemon):
    torch_ema_class(), ema_pytorch_class()
    run_ranks(daemon, ["-c", PROGRAM])
