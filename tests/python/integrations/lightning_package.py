"""Lightning under the name that EMAD_TEST_LIGHTNING gives: lightning.pytorch, or else pytorch_lightning."""

import importlib
import logging
import os

NAME = os.environ.get("EMAD_TEST_LIGHTNING", "lightning.pytorch")
pl = importlib.import_module(NAME)
fabric = importlib.import_module("lightning.fabric" if NAME == "lightning.pytorch" else "lightning_fabric")
logging.getLogger(NAME).setLevel(logging.ERROR)

Callback, EarlyStopping, ModelCheckpoint = pl.Callback, pl.callbacks.EarlyStopping, pl.callbacks.ModelCheckpoint
