"""Finds the best EMA length for the demo's network after one run, instead of comparing decays in many runs.

Needs scikit-learn for the digits. With an argument such as tune.png it draws the curve, which needs matplotlib.
"""

import sys
from collections.abc import Mapping
from pathlib import Path

import emad.torch
import torch
from torch.nn.functional import cross_entropy

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "demo"))
from network import Network, digits

(images, labels), (test_images, test_labels) = digits()
torch.manual_seed(0)
model = Network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

with emad.torch.ModelEMA(model, tau=200, optimizer=optimizer, name="examples/tune", posthoc=50) as ema:
    for _ in range(1500):
        batch = torch.randint(len(labels), (8,))
        optimizer.zero_grad()
        cross_entropy(model(images[batch] + 0.3 * torch.randn(8, 1, 8, 8)), labels[batch]).backward()
        optimizer.step()
        ema.update(model)


@torch.no_grad()
def validation_loss(weights: Mapping[str, torch.Tensor]) -> float:
    model.load_state_dict(weights)
    return float(cross_entropy(model.eval()(test_images), test_labels))


raw = validation_loss(model.state_dict())
with emad.Client() as client:
    tuned = client.tune("examples/tune", validation_loss, lower=True, output="best.safetensors")
print(f"loss {tuned.best.value:.4f} against {raw:.4f} without an EMA")
print(tuned)

if len(sys.argv) > 1:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3), layout="constrained")
    axes = figure.subplots()
    axes.semilogx(
        [trial.std for trial in tuned.trials],
        [trial.value or float("nan") for trial in tuned.trials],
        "o-",
        label="post-hoc EMA",
    )
    axes.plot(tuned.best.std, tuned.best.value or 0, "*", markersize=16, label=f"best: std {tuned.best.std:g}")
    axes.axhline(raw, color="tab:gray", linestyle="--", label="no EMA")
    axes.set(
        xlabel="EMA length (std, as a fraction of the run)",
        ylabel="validation loss",
        title=f"One run, {len(tuned.trials)} lengths",
    )
    axes.legend()
    figure.savefig(sys.argv[1], dpi=100)
