"""Fails a framework's gather of whole tensors. emad's own pieces are integers, and test_collective_buffers.py bounds their size."""

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten


class NoWholeTensors(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, arguments=(), options=None):
        if any(hasattr(kind, "to_local") for kind in types):
            return NotImplemented  # a DTensor comes back with its own collectives
        if "c10d" in operator.namespace and "barrier" not in operator.name():
            weights = [
                one.shape
                for one in tree_flatten(arguments)[0]
                if isinstance(one, torch.Tensor) and one.is_floating_point()
            ]
            if weights:
                raise SystemExit(f"{operator} of {weights}")  # the callbacks turn exceptions into warnings
        return operator(*arguments, **(options or {}))
