"""The order of a merge, each checkpoint's share, and the warnings that all formats have in common."""

import json
import os

import emad
import pytest
import torch
from test_merge_torch import DATA, NO_INPUT, USAGE, assert_mean, in_own_directory, load, network  # noqa: F401
from torch import nn

safetensors = pytest.importorskip("safetensors.torch")

FILES = pytest.mark.parametrize("ending", [".pt", ".safetensors"])
FORMATS = pytest.mark.parametrize(
    "ending", [pytest.param(".pt", marks=pytest.mark.long), ".safetensors", pytest.param("", id="directory")]
)


def file_of(path):
    return f"{path}/model.safetensors" if os.path.isdir(path) else path


def save(states, ending):
    """Saves each state under its key, as a file or, without an ending, as a directory. Returns the paths."""
    for name, state in states.items():
        if not ending:
            os.makedirs(name, exist_ok=True)
        (torch.save if ending == ".pt" else safetensors.save_file)(state, file_of(name + ending))
    return [name + ending for name in states]


@pytest.fixture
def merge(run):
    def answer_of(*arguments):
        done = run("merge", *arguments, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    return answer_of


@FORMATS
def test_weights_belong_to_the_paths_as_they_were_given(merge, ending):
    old, unused, new = (network().state_dict() for _ in range(3))
    unused["0.weight"][0] = torch.nan
    paths = save({"step-100": new, "step-8": old, "step-9": unused}, ending)
    answer = merge(*paths, paths[0], "--weights", "2.5,1,0,.5", "-o", f"merged{ending}")
    assert [part["weight"] for part in answer["parts"]] == [0.25, 0, 0.625, 0.125]
    assert answer["shape"] == "weights" and not answer["warnings"]
    assert_mean(load(file_of(f"merged{ending}")), [old, new], [0.25, 0.75])


@FORMATS
def test_wrong_weights_are_usage_errors(run, ending):
    paths = save({name: network().state_dict() for name in "ab"}, ending)
    wrong = [[text] for text in ("", "1", "1,2,3", "1,", "-1,2", "0,0", "nan,1", "1e999,1", "1,2x")]
    for arguments in (*wrong, ["1,1", "--shape", "linear"]):
        assert run("merge", *paths, "-o", f"merged{ending}", "--weights", *arguments).returncode == USAGE, arguments
    assert sorted(os.listdir()) == paths


@FILES
def test_python_takes_weights(ending):
    old, new = network().state_dict(), network().state_dict()
    paths = save({"2": new, "1": old}, ending)
    for weights in ([3, 1], torch.tensor([0.75, 0.25]), (3 * 2.0**1022, 2.0**1022)):
        emad.merge(paths, "merged.safetensors", weights=weights)
        assert_mean(load("merged.safetensors"), [old, new], [0.25, 0.75])
    for options in ({"weights": []}, {"weights": [-1, 2]}, {"weights": [1, 1], "shape": "linear"}):
        with pytest.raises(emad.ArgumentError):
            emad.merge(paths, None, **options)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("stored", ["epoch step", "step", "epoch", ""])
def test_a_step_that_restarts_in_each_epoch_keeps_the_order(merge, stored):
    positions = [{"epoch": epoch, "step": step} for epoch, step in ((8, 50), (8, 100), (9, 50), (10, 20))]
    names = "dbca" if stored == "epoch step" else ["epoch={epoch}-step={step}".format(**one) for one in positions]
    states = [{**network().state_dict(), **{key: one[key] for key in stored.split()}} for one in positions]
    paths = save(dict(zip(names, states)), ".pt" if stored else ".safetensors")
    parts = [(part.path, part.step, part.weight) for part in emad.merge(paths[::-1], None, weights=[4, 3, 2, 1]).parts]
    steps = [one[stored.split()[-1]] if stored else 0 for one in positions]
    assert parts == list(zip(paths, steps, (0.1, 0.2, 0.3, 0.4)))
    answer = merge(*paths[::-1], "--weights", "4,3,2,1", "--dry-run")
    assert [(part["file"], part["step"], part["weight"]) for part in answer["parts"]] == parts


@pytest.mark.parametrize(
    "pattern, stored",
    [
        ("ck_{step:06}", "step epoch"),
        ("{step}/model", "step epoch"),
        ("{job}/ck_{step}", "step"),
        ("stage{stage}_epoch{epoch}", ""),
    ],
)
def test_an_epoch_that_restarts_in_a_second_stage_keeps_the_order(pattern, stored):
    rows = (1, "pretrain_ep100", 3, 1000), (1, "pretrain_ep100", 6, 2000), (2, "cooldown_ep10", 2, 3000)
    states = {}
    for one in (dict(zip(("stage", "job", "epoch", "step"), row)) for row in rows):
        name = pattern.format(**one)
        os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
        states[name] = {**network().state_dict(), **{key: one[key] for key in stored.split()}}
    paths = save(states, ".pt" if stored else ".safetensors")
    assert [part.path for part in emad.merge(paths[::-1], None).parts] == paths


@pytest.mark.parametrize("stored", ["epoch step", "epoch", ""])
@pytest.mark.parametrize("restarts", ["epoch", "step"])
def test_the_times_of_the_files_tell_which_count_has_restarted(stored, restarts):
    rows = [(8, 900), (9, 1000), (0, 1100)] if restarts == "epoch" else [(8, 900), (8, 1000), (9, 100)]
    pattern = {"epoch step": "{0:c}", "epoch": "save-{0}", "": "epoch={1}-step={2}"}[stored]
    states = {
        pattern.format(97 + index, *row): {
            **network().state_dict(),
            **dict(zip(stored.split(), row)),
        }
        for index, row in enumerate(rows)
    }
    paths = save(states, ".pt" if stored else ".safetensors")
    for hour, path in enumerate(paths):
        os.utime(path, (3600 * hour, 3600 * hour))
    assert [part.path for part in emad.merge(paths[::-1], None).parts] == paths


@FORMATS
def test_a_copy_counts_twice_only_on_request(run, merge, ending):
    states = {name: {"weight": torch.randn(3, 3)} for name in ("epoch-1", "epoch-2", "other")}
    *paths, last = save({**states, "last": states["epoch-2"]}, ending)
    os.symlink(paths[0], f"best{ending}")
    for copy, original in ((last, paths[1]), (f"best{ending}", paths[0]), (paths[2], paths[2])):
        done = run("merge", *paths, copy, "-o", f"merged{ending}")
        assert done.returncode == USAGE and copy in done.stderr and original in done.stderr
        assert not os.path.exists(f"merged{ending}")
    assert not merge(*paths, last, "--weights", "1,1,1,1", "-o", f"merged{ending}")["warnings"]
    assert_mean(load(file_of(f"merged{ending}")), list(states.values()), [0.25, 0.5, 0.25])


@FORMATS
def test_checkpoints_that_differ_in_one_value_are_no_copies(merge, ending):
    states = {name: {"weight": torch.zeros(300, 300)} for name in "abc"}
    states["b"]["weight"][0, 0], states["c"]["weight"][-1, -1] = 3, 3
    merge(*save(states, ending), "-o", f"merged{ending}")
    assert load(file_of(f"merged{ending}"))["weight"].sum() == 2


@FORMATS
def test_an_earlier_result_is_neither_counted_nor_overwritten(run, merge, ending):
    paths, result = save({name: network().state_dict() for name in "ab"}, ending), f"merged{ending}"
    merge(*paths, "-o", result)
    before = load(file_of(result))
    for output in (result, f"again{ending}"):
        assert run("merge", *paths, result, "-o", output).returncode == USAGE
    assert run("merge", *paths, result, "--weights", "1,1,1", "-o", result).returncode == USAGE
    torch.testing.assert_close(load(file_of(result)), before, rtol=0, atol=0)
    merge(*paths, result, "--weights", "1,1,1", "-o", f"again{ending}")
    merge(result, f"again{ending}", "-n")


@FILES
def test_equal_steps_are_a_repeat_only_with_equal_weights(ending):
    states = {name: {**network().state_dict(), "step": step} for name, step in zip("abc", (1, 2, 2))}
    paths = save({**states, "d": states["b"], "e": {**states["a"], "step": 3}}, ".pt")
    if ending != ".pt":
        for path in paths:
            emad.merge([path], path + ending)
        paths = [path + ending for path in paths]
    with pytest.raises(emad.ArgumentError, match="b.pt.*d.pt"):
        emad.merge(paths, None)
    assert len(emad.merge([*paths[:3], paths[4]], None).parts) == 4
    with pytest.raises(emad.ArgumentError):
        emad.merge(paths[:3], paths[0])


@FORMATS
@pytest.mark.parametrize("norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
@pytest.mark.parametrize(("layer", "name"), [(nn.Linear, "weight"), (nn.RNNCell, "weight_hh")])
def test_spectral_norm_gets_advice_that_restores_the_norm(merge, ending, norm, layer, name):
    def norm_after(model, passes):
        with torch.no_grad():
            for _ in range(passes):
                model.train()(torch.randn(2, 8))
            model.eval()(torch.randn(2, 8))
            return torch.linalg.matrix_norm(getattr(model, name), 2).item()

    model, *saved = (norm(layer(8, 8), name) for _ in range(4))
    paths = save({str(step): one.state_dict() for step, one in enumerate(saved)}, ending)
    (warning,) = merge(*paths, "-o", f"merged{ending}")["warnings"]
    assert "spectral_norm" in warning and " 50 " in warning
    model.load_state_dict(load(file_of(f"merged{ending}")))
    assert norm_after(model, 0) > 1.5
    assert norm_after(model, 50) == pytest.approx(1, abs=0.01)


@FORMATS
def test_placeholders_are_refused_and_one_empty_parameter_is_not(run, merge, ending):
    state = {**network().state_dict(), "marker.weight": torch.empty(0)}
    assert not merge(*save({"1": state, "2": state}, ending), "-n")["warnings"]
    state["0.weight"] = torch.empty(0)
    done = run("merge", *save({"1": state, "2": state}, ending), "-o", f"merged{ending}")
    assert done.returncode == DATA and "zero_to_fp32.py" in done.stderr and len(os.listdir()) == 2


def test_directories_are_not_mistaken_for_files(run):
    state = network().state_dict()
    folders = save({"a": state, "b": state}, "")
    for output in ("merged.safetensors", "merged.pt"):
        assert run("merge", *folders, "-o", output).returncode == USAGE and not os.path.exists(output)
    for ending, status in ((".pt", NO_INPUT), (".safetensors", DATA)):
        save({"1": state, "2": state}, ending)
        done = run("merge", ".", "-o", "merged.pt")
        assert done.returncode == status and "pass the files" in done.stderr
    with pytest.raises(emad.SystemCallError, match="pass the files"):
        emad.merge(["."], None)
