"""What `bench.py --write-results` writes into the page of results."""

import sys

import pytest
from conftest import ROOT

pytest.importorskip("safetensors")

sys.path.insert(0, str(ROOT / "tests" / "bench"))

import bench
from stand import Row, compared


def test_a_series_stands_on_the_page_by_its_worst_row():
    rows = [
        Row("flat", f"update: {size} M", "ns", 1, ratio=ratio, goal="at most 1.3")
        for size, ratio in ((1, 0.8), (5, 1.2), (25, 1.1))
    ]
    rows += [
        Row("flat", f"rate: {size} M", "GB/s", 1, ratio=ratio, goal="at least 0.9")
        for size, ratio in ((1, 0.95), (5, 1.2))
    ]
    rows.append(Row("flat", "view", "ms", 1))
    shown = bench.folded(rows)
    assert [row.row for row in shown] == ["update, 1 M to 25 M: worst at 5 M", "rate, 1 M to 5 M: worst at 1 M", "view"]
    assert [row.ratio for row in shown] == [1.2, 0.95, None]


def test_groups_that_were_not_measured_stay_on_the_page():
    machine = {"processor": "CPU", "processors": 2, "linux": "6", "torch": "2", "torch_threads": 2, "emad": "1"}
    views = Row("views", "open: worst", "ms", 2, ratio=0.5, goal="at most 1", note="of 200")
    before = bench.markdown({"machine": machine, "rows": [vars(Row("http", "download", "GB/s", 3)), vars(views)]}, "")
    after = bench.markdown({"machine": machine, "rows": [vars(Row("http", "download", "GB/s", 4))]}, before)
    assert after == before.replace("| download | 3 GB/s |", "| download | 4 GB/s |")
    assert "| open: worst | 2 ms |" in after
    assert after.endswith("\n- open: worst: of 200.\n")
    with pytest.raises(SystemExit, match="'views' from another machine"):
        bench.markdown({"machine": {**machine, "processor": "GPU"}, "rows": [vars(Row("http", "a", "s", 4))]}, before)


def test_a_ratio_has_no_two_figures_beside_it_that_could_contradict_it():
    row = compared("steps", "step", "ms", [10, 20, 33], "foreach", [5, 21, 22])
    assert (row.value, row.peer_value, row.ratio) == (20, 21, 1.5)
    assert bench.line(row).startswith("| step | 20 ms | foreach | 1.5 (")
