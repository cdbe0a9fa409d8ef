"""Evaluates one file of weights, as `emactl watch` and `emactl tune` want it: python3 evaluate.py FILE"""

import json
import sys

import torch
from safetensors.torch import load_file

model = torch.nn.Linear(8, 1)
model.load_state_dict(load_file(sys.argv[1]))
inputs = torch.randn(1000, 8, generator=torch.Generator().manual_seed(1))
errors = model.eval()(inputs) - inputs.sum(1, keepdim=True)
print(json.dumps({"loss": errors.square().mean().item(), "accuracy": (errors.abs() < 0.1).float().mean().item()}))
