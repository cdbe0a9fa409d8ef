"""client/docs/api.md has an entry for each public name of the Python package, and for no other."""

import inspect
import re
import subprocess
import sys

import api_reference
import emad
import emad.torch
import pytest
from pages import ROOT
from warm_python import warm_python


def names_in(page):
    return set(re.findall(r"^(?:#{3,4} |- `)(emad[\w.]+)", page, re.M))


def test_every_public_name_has_an_entry():
    generated = names_in(
        subprocess.run([warm_python(), api_reference.__file__], check=True, stdout=subprocess.PIPE, text=True).stdout
    )
    exported = {f"{module.__name__}.{name}" for module in (emad, emad.torch) for name in module.__all__}
    assert (
        exported | {"emad.torch.ModelEMA.flush", "emad.View.check", "emad.lightning.EMACallback", "emad.migrate.load"}
        <= generated
    )
    assert names_in((ROOT / "client/docs/api.md").read_text()) == generated, "run `make api-reference`"


def test_every_field_of_a_result_is_described():
    page = (ROOT / "client/docs/api.md").read_text()
    for name in emad.__all__:
        entry = page.partition(f"### emad.{name}\n")[2].partition("\n#")[0]
        assert [field for field in getattr(getattr(emad, name), "_fields", ()) if f"    {field}: " not in entry] == []


@pytest.mark.long
def test_mypy_rejects_a_wrong_argument_for_each_public_class(tmp_path):
    pytest.importorskip("mypy")
    # With PyTorch's types mypy would take a minute, so the wrong arguments are for parameters of emad's own types.
    plain = r"(?!.*(torch|Any)).*\b(int|float|str|bool)\b"
    calls = ["emad.lightning.EMACallback(decay=...)", "emad.transformers.EMACallback(decay=...)"]
    for module, name in ((one, name) for one in (emad, emad.torch) for name in one.__all__):
        kind = getattr(module, name)
        if inspect.isclass(kind) and not issubclass(kind, BaseException):
            parameters = inspect.signature(kind).parameters.items()
            key = next(key for key, one in parameters if re.match(plain, str(one.annotation)))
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
    variables = {"MYPYPATH": str(ROOT / "client/python")}
    done = subprocess.run(
        [*command, "user.py"], cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
    )
    rejected = {int(line) - 2 for line in re.findall(r"(?m)^user\.py:(\d+): error.*\[arg-type\]", done.stdout)}
    assert rejected == set(range(len(calls))), (calls, done.stdout, done.stderr)
