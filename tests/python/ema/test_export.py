"""The averaged module, and a module that calls it, can be exported as the originals' can, and never with an earlier EMA."""

import emad.torch
import pytest
import torch
import zoo
from test_zoo import WITH_MODULES
from torch import nn

X = torch.randn(3, 8, generator=torch.Generator().manual_seed(0))


class Calling(nn.Module):
    def __init__(self, function, child=None):
        super().__init__()
        self.function, self.child = function, child

    def forward(self, x):
        return self.function(x)


# What is exported, of the EMA, a function that asks it for its module, and that module as it was taken before training.
WAYS = {
    "itself": lambda ema, ask, held: ema if isinstance(ema, nn.Module) else ask(),
    "held": lambda ema, ask, held: held,
    "hidden": lambda ema, ask, held: Calling(lambda x: held(x)),
    "asked": lambda ema, ask, held: Calling(lambda x: ask()(x), ema if isinstance(ema, nn.Module) else None),
}


def check_exports(client, name, case, way, run):
    model = zoo.build("batch-norm").eval()
    original = case.make(case.original(), model)
    with case.make(getattr(emad.torch, case.name), model, name=name, client=client) as ema:
        held = case.module(ema, model) if way in ("held", "hidden") else None
        for step in zoo.steps(model, 6):
            case.update(original, model, step)
            case.update(ema, model, step)
            if step % 3 == 0:
                exported = WAYS[way](ema, lambda: case.module(ema, model), held)
                torch.testing.assert_close(run(exported), case.module(original, model)(X).detach())


@pytest.mark.parametrize(
    "way", [pytest.param(way, marks=() if way in ("itself", "hidden") else pytest.mark.long) for way in WAYS]
)
@pytest.mark.parametrize("case", WITH_MODULES, ids=lambda case: case.name)
def test_an_export_has_the_latest_ema(client, name, case, way):
    check_exports(client, name, case, way, lambda module: torch.export.export(module, (X,), strict=False).module()(X))


@pytest.mark.long
@pytest.mark.skipif(
    not hasattr(getattr(torch, "compiler", None), "is_exporting"), reason="this PyTorch does not tell a strict export"
)
@pytest.mark.parametrize("case", WITH_MODULES, ids=lambda case: case.name)
def test_a_strict_export_has_the_latest_ema(client, name, case):
    check_exports(
        client,
        name,
        case,
        "itself" if case.name == "AveragedModel" else "held",
        lambda module: torch.export.export(module, (X,), strict=True).module()(X),
    )
