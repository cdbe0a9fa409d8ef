"""Says whether torch.compile works: PyTorch 1.13 lacks it, and 2.3 refuses it on Python 3.12."""

import sys

import torch

CAN_COMPILE = hasattr(torch, "compile") and (torch.__version__ >= (2, 4) or sys.version_info < (3, 12))
