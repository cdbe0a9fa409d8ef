"""What somebody hears who lacks the framework of a callback, or has too old a release of it."""

from __future__ import annotations

import importlib
import sys

import emad
import pytest
from conftest import ROOT
from emad._ema.callbacks import OLDEST


@pytest.mark.parametrize(
    ("module", "missing", "command"),
    [
        ("emad.lightning", ["lightning.pytorch", "pytorch_lightning"], "pip install lightning"),
        ("emad.transformers", ["transformers"], 'pip install "transformers[torch]"'),
    ],
)
def test_the_error_names_the_command_that_installs_it(
    monkeypatch: pytest.MonkeyPatch, module: str, missing: list[str], command: str
) -> None:
    for name in missing:
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, module, raising=False)
    with pytest.raises(ImportError) as raised:
        importlib.import_module(module)
    assert command in str(raised.value)


@pytest.mark.parametrize(
    ("framework", "package", "version"),
    [("lightning", "lightning.pytorch", "2.1.4"), ("transformers", "transformers", "4.9.0.dev0")],
)
def test_an_older_release_gives_a_warning_at_import(
    monkeypatch: pytest.MonkeyPatch, framework: str, package: str, version: str
) -> None:
    pytest.importorskip(package)
    monkeypatch.setattr(
        emad, framework, importlib.import_module(f"emad.{framework}")
    )  # so that the module of other tests comes back
    monkeypatch.setattr(sys.modules[package], "__version__", version)
    monkeypatch.delitem(sys.modules, f"emad.{framework}")
    with pytest.warns(emad.UsageWarning, match=f"{framework}>={OLDEST[framework]}"):
        importlib.import_module(f"emad.{framework}")


@pytest.mark.parametrize("framework", OLDEST)
def test_the_oldest_release_is_the_one_that_is_declared_and_tested(framework: str) -> None:
    assert f'>={OLDEST[framework]}"]' in next(
        line for line in (ROOT / "client/python/pyproject.toml").open() if line.startswith(framework)
    )
    assert f"{framework}=={OLDEST[framework]}." in (ROOT / "tests/setup.sh").read_text()
