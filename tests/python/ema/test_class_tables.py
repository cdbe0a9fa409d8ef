"""The tables from which many tests take their classes have every public class of emad.torch."""

import emad.torch
from ema_classes import KINDS
from resume_cases import AXES
from test_random_scripts import CLASSES


def test_every_public_class_is_in_each_table() -> None:
    public = {name for name in emad.torch.__all__ if isinstance(getattr(emad.torch, name), type)}
    tables = {"ema_classes.KINDS": KINDS, "resume_cases.AXES": AXES[0], "test_random_scripts.CLASSES": CLASSES}
    assert public and [(table, name) for table, names in tables.items() for name in public - set(names)] == []
