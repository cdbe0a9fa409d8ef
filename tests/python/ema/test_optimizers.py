"""Averages that are not given the optimizer hear of its steps from PyTorch."""

import emad.torch
import torch


def test_two_averages_without_an_optimizer_go_on_at_its_first_step(client, name):
    """PyTorch lets nobody take a hook away while it calls several."""
    model = torch.nn.ModuleList(torch.nn.Linear(2, 2) for _ in range(2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for count in (1, 2):
        averages = [
            emad.torch.ModelEMA(part, name=f"{name}/{index}", client=client) for index, part in enumerate(model)
        ]
        optimizer.load_state_dict(optimizer.state_dict())
        sum(parameter.square().sum() for parameter in model.parameters()).backward()
        optimizer.step()
        for part, average in zip(model, averages):
            average.update(part)
            average.fence()
            assert average.updates == count
            average.close()
