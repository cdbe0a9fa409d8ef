"""Under DDP, each rank's averaged module has the EMA of its own BatchNorm statistics. As a program this is one rank."""

import copy

import emad.torch
import torch
import torch.distributed as dist

HALF = "constant:decay=0.5"
CLASSES = {  # How to make one, its module, its update, and the decay of the statistics.
    "ModelEMA": (lambda net: emad.torch.ModelEMA(net, schedule=HALF), "ema", "update", 0.5),
    "ModelEmaV3": (lambda net: emad.torch.ModelEmaV3(net, 0.5), "module", "update", 0.5),
    "AveragedModel": (lambda net: emad.torch.AveragedModel(net, avg_fn=HALF), "module", "update_parameters", 0),
}


def play(make, attribute, method, decay):
    net = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
    model = torch.nn.parallel.DistributedDataParallel(net, broadcast_buffers=False)
    expected = net[1].running_mean.clone()

    def train():
        for _ in range(3):
            model(torch.randn(8, 3) + dist.get_rank()).sum().backward()
            getattr(ema, method)(model)
            expected.lerp_(net[1].running_mean, 1 - decay)
        torch.testing.assert_close(getattr(ema, attribute)[1].running_mean, expected)

    with make(model) as ema:
        for _ in range(3):
            train()
            for statistic in (expected, getattr(ema, attribute)[1].running_mean):
                dist.all_reduce(statistic)
                statistic.div_(2)
            torch.testing.assert_close(getattr(ema, attribute)[1].running_mean, expected)
        ema.state_dict()  # Rank 0 sends its reduced statistics to the daemon, from which the other's state comes.
        dist.barrier()
        state, saved = copy.deepcopy(ema.state_dict()), expected.clone()
        dist.barrier()
        train()
        dist.barrier()
        ema.load_state_dict(state)
        expected.copy_(saved)
        train()
        variance = getattr(ema, attribute)[1].running_var.clone()
        if dist.get_rank() == 1:
            net[1].running_var.fill_(torch.inf)
        train()
        assert dist.get_rank() == 0 or torch.equal(getattr(ema, attribute)[1].running_var, variance)
        dist.barrier()


def test_each_rank_has_its_own_statistics_and_can_reduce_them(daemon):
    import pytest
    from ranks import need_gloo, run_ranks  # The ranks do not have the tests' helpers.

    if need_gloo.args[0]:
        pytest.skip(need_gloo.kwargs["reason"])
    run_ranks(daemon, [__file__])


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for case in CLASSES.values():
        play(*case)
    dist.destroy_process_group()
