"""TorchScript for tests. Where PyTorch has removed it, the test that calls for it is skipped."""

import pytest
import torch


def script(module):
    return _function("script")(module)


def trace(module, example, **options):
    return _function("trace")(module, example, **options)


def _function(name):
    return getattr(torch.jit, name, None) or pytest.skip(f"PyTorch {torch.__version__} has removed torch.jit.{name}")
