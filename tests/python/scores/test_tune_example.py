"""client/examples/tune.py runs as it is, and its tuned EMA beats the raw weights."""

import re

import pytest
from pages import ROOT

pytest.importorskip("torch")
pytest.importorskip("sklearn")


@pytest.mark.long
def test_the_example_tunes_the_demos_model(run_python, tmp_path):
    script = ROOT / "client/examples/tune.py"
    quiet = (
        "warnings.filterwarnings('ignore', 'emad: .* slows the training down')"  # depends on how busy the machine is
    )
    done = run_python(
        f"import os, runpy, warnings; {quiet}; os.chdir({str(tmp_path)!r}); runpy.run_path({str(script)!r})",
        OMP_NUM_THREADS="1",
    )
    assert done.returncode == 0, done.stderr
    tuned, raw = map(float, re.findall(r"\d\.\d+", done.stdout.splitlines()[0]))
    others = [line for line in done.stderr.splitlines() if ": value " not in line]  # a slow search reports its progress
    assert tuned < raw and not others and [path.name for path in tmp_path.iterdir()] == ["best.safetensors"]
