"""Type checkers and editors see the signature of each public class."""

import inspect
import re
import subprocess
import sys

import emad
import pytest
from conftest import PACKAGE

pytest.importorskip("mypy")
emad_torch = pytest.importorskip("emad.torch")
PLAIN = r"(?!.*(torch|Any)).*\b(int|float|str|bool)\b"


@pytest.mark.long
def test_mypy_rejects_a_wrong_argument_for_each_public_class(tmp_path):
    # With PyTorch's types mypy would take a minute, so the wrong arguments are for parameters of emad's own types.
    calls = ["emad.lightning.EMACallback(decay=...)", "emad.transformers.EMACallback(decay=...)"]
    for module, name in ((one, name) for one in (emad, emad_torch) for name in one.__all__):
        kind = getattr(module, name)
        if inspect.isclass(kind) and not issubclass(kind, BaseException):
            parameters = inspect.signature(kind).parameters.items()
            key = next(key for key, one in parameters if re.match(PLAIN, str(one.annotation)))
            calls.append(f"{module.__name__}.{name}({key}=...)")
    header = "import emad.lightning, emad.torch, emad.transformers"
    right = "emad.torch.ModelEMA([], decay=0.99, tau=100, name='run42/net', every=2)"
    (tmp_path / "user.py").write_text("\n".join([header, *calls, right]))
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--no-site-packages",
        "--ignore-missing-imports",
        "--follow-imports=silent",
    ]
    variables = {"MYPYPATH": str(PACKAGE)}
    done = subprocess.run(
        [*command, "user.py"], cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
    )
    rejected = {int(line) - 2 for line in re.findall(r"(?m)^user\.py:(\d+): error.*\[arg-type\]", done.stdout)}
    assert rejected == set(range(len(calls))), (calls, done.stdout, done.stderr)
