"""The benchmarks borrow helpers from the tests, and must still measure the product as users get it."""

import subprocess
import sys

import pytest
from conftest import ROOT, WAIT_SECONDS, cpu_count

pytest.importorskip("torch")


@pytest.mark.long
def test_the_benchmarks_count_the_real_cpus():
    program = "import bench, emad; print(emad._library.cpu_count())"
    printed = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT / "tests/bench", timeout=WAIT_SECONDS)
    assert int(printed) == cpu_count()
