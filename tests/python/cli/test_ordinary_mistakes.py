"""Nobody gets other weights than they think, and what emactl shows answers the first questions."""

import contextlib
import json
import logging
import os
import re
import subprocess

import emad
import emad.torch
import numpy as np
import pytest
import torch
from conftest import on_terminal
from test_shared_state import until

WEIGHTS = {"w": np.ones(4, np.float32)}
PROFILES = {"ema": "constant:decay=0.5", "raw": "raw"}
SNAPSHOTS = {"short": "power:std=0.05,snapshot=10", "long": "power:std=0.1,snapshot=10"}


def finish(client, name, **options):
    """A run of two steps, whose raw weights have the best accuracy."""
    with client.trainer(name, WEIGHTS, profiles=PROFILES, **options) as trainer:
        trainer.push(2, WEIGHTS, wait=True)
        for profile, accuracy in (("ema", 0.25), ("raw", 0.5)):
            with client.view(name, profile) as view:
                view.score(accuracy=accuracy)


def shown(emactl, url, *arguments):
    script = f"stty cols 200; {emactl} --socket {url} {' '.join(arguments)}"
    printed, status = on_terminal("sh", "-c", script, environment={"NO_COLOR": "1"})
    assert status == 0, printed
    return printed.replace("\r", "")


def test_list_and_show_tell_finished_from_interrupted_also_after_a_restart(own_daemon, emactl, run):
    with emad.Client(own_daemon.url) as client:
        finish(client, "done")
        with contextlib.suppress(KeyboardInterrupt), client.trainer("failed", WEIGHTS) as trainer:
            trainer.push(1, WEIGHTS, wait=True)
            raise KeyboardInterrupt
        until(lambda: not client.show("failed")["ranks_attached"])
        client.checkpoint("done")
    for _ in range(2):
        summary = shown(emactl, own_daemon.url, "show", "done").partition("\n\n")[0]
        first = dict(re.split("  +", line) for line in summary.splitlines())
        assert list(first) == ["model", "state", "step", "updated", "length (steps)", "best scores", "disk"]
        assert (first["state"], first["step"]) == ("finished", "2")
        assert first["best scores"] == "accuracy=0.5 (raw at step 2)"
        assert first["disk"].endswith("KiB")
        listed = shown(emactl, own_daemon.url, "list")
        assert re.search(r"^done +accuracy 0.5 \(raw\) +2  finished", listed, re.MULTILINE)
        assert re.search(r"^failed +- +1  interrupted", listed, re.MULTILINE)
        assert re.search(r"^state +interrupted$", run("show", "failed", url=own_daemon.url).stdout, re.MULTILINE)
        piped = run("show", "done", url=own_daemon.url).stdout
        assert [line.split()[0] for line in piped.splitlines()[:3]] == ["model", "version", "step"]
        assert re.search(r"^checkpoint written +[^- ]", piped, re.MULTILINE)
        assert own_daemon.stop() == 0
        own_daemon.start()


def test_whatever_hands_out_a_best_version_names_its_profile(client, daemon, emactl, run, name, tmp_path, caplog):
    finish(client, name)
    export = ("--best", "accuracy", "-o", tmp_path / "best.safetensors")
    assert ": profile raw, " in run("export", name, *export).stdout
    other = run("export", name, "ema", *export)
    assert ": profile ema, " in other.stdout
    assert "accuracy=raw" in shown(emactl, daemon.url, "history", name)
    finish(client, name, resume="never")
    client.checkpoint(name)
    archived = client.history(name)["archived"][0]["id"]
    assert ": profile raw, " in run("export", name, "--run", archived, *export).stdout
    assert "accuracy=0.5 (raw at step 2)" in shown(emactl, daemon.url, "history", name)
    for options in ({}, {"run": archived}):
        caplog.clear()
        with client.view(name, best="accuracy", **options) as view:
            assert view.profile == "raw"
        assert "'raw', that is, by the model's raw weights and not by an EMA" in caplog.text


def test_remove_takes_several_names(client, run, name):
    names = [f"{name}/{part}" for part in "abc"]
    for one in names:
        finish(client, one)
    assert run("remove", *names, "--run", "3f9c").returncode == 64
    done = run("remove", "--json", *names[:2])
    assert [json.loads(line)["model"] for line in done.stdout.splitlines()] == names[:2]
    assert {row["model"] for row in client.list()["models"]} & set(names) == {names[2]}


@pytest.mark.parametrize("more", [(), ("--score", "accuracy"), ("--quiet",)])
def test_a_score_that_is_not_among_the_keys_fails_and_lists_them(client, run, name, tmp_path, more):
    with client.trainer(name, WEIGHTS) as trainer:
        trainer.push(1, WEIGHTS, wait=True)
    command = """echo '{"loss": 0.4, "accuracy": 0.9}'"""
    done = run("watch", name, "--until-step", "1", "--dir", tmp_path, "--score", "val_loss", *more, "--exec", command)
    assert done.returncode == (0 if "accuracy" in more else 1)
    assert "no number for val_loss" in done.stderr and "The keys are: loss, accuracy\n" in done.stderr
    assert list(client.scores(name)) == list(more[1:])


def test_a_refused_name_is_not_offered_again(client, run, name, tmp_path):
    with client.trainer(name, WEIGHTS) as trainer:
        trainer.push(1, WEIGHTS, wait=True)
    watch = ("watch", name, "--until-step", "1", "--dir", tmp_path, "--exec", "echo 'val loss: 0.3, acc: 0.9'")
    done = run(*watch, "--score", "loss")
    assert done.returncode == 1 and "The keys are: acc\n" in done.stderr
    assert run(*watch, "--score", "val loss=min").returncode == 0
    assert list(client.scores(name)) == ["val loss"]


@pytest.fixture
def tunable(client, name):
    with client.trainer(name, WEIGHTS, profiles=SNAPSHOTS) as trainer:
        for step in range(1, 41):
            trainer.push(step, {"w": WEIGHTS["w"] * step}, wait=True)
    return name


def test_tune_stops_at_the_first_output_without_its_key(run, tunable, tmp_path):
    command = """echo >>runs; echo '{"loss": 0.4, "accuracy": 0.9}'"""
    done = run("tune", tunable, "--score", "val_loss", "--exec", command, cwd=tmp_path)
    assert (done.returncode, done.stdout, (tmp_path / "runs").read_text()) == (1, "", "\n")
    assert "The keys are: loss, accuracy" in done.stderr


def test_tune_recommends_nothing_if_all_trials_are_equal(client, run, tunable, tmp_path):
    arguments = ("tune", tunable, "--score", "loss", "--trials", "3", "--exec", "echo loss: 0.5")
    done = run(*arguments, cwd=tmp_path)
    assert "no EMA length is recommended" in done.stdout
    assert not re.search(r"\*|next run|lowest", done.stdout)
    assert re.findall("warning: ([^:]*)", done.stderr) == ["all trials have the same value"]
    assert json.loads(run(*arguments, "--json", cwd=tmp_path).stdout)["advice"] == ""
    with pytest.warns(emad.MetricWarning, match="same value"):
        tuned = client.tune(tunable, lambda _: 0.5, lower=True, files=True, trials=3, directory=tmp_path)
    assert tuned.advice == ""
    assert not re.search("best|next run", str(tuned))


@pytest.mark.parametrize("best", ["0.01", "0.0529"])
def test_the_error_in_a_warning_of_tune_is_that_of_the_row_that_it_names(run, tunable, tmp_path, best):
    command = f"test {{std}} = {best}; echo loss: $?"
    done = run("tune", tunable, "--score", "loss", "--trials", "3", "--exec", command, cwd=tmp_path)
    std, place, error = re.search(r"relative length (\S+) \((.+?)\) .*? error of (\S+) %", done.stderr).groups()
    assert re.search(rf"^{std} +\S+ +{error} %", done.stdout, re.MULTILINE)
    assert (place == "the best") == (std == best)


@pytest.mark.long
def test_the_note_of_posthoc_gives_the_disk_that_the_run_takes(client, name, caplog):
    model = torch.nn.Linear(512, 512)
    options = {"tau": 10, "profiles": {"raw": "raw"}, "posthoc": 2}
    with caplog.at_level(logging.INFO, "emad"), emad.torch.ModelEMA(model, name=name, client=client, **options) as ema:
        for step in range(1, 41):
            torch.nn.init.constant_(model.weight, step)
            ema.update(model)
            ema.flush()
            until(lambda: not client.show(name)["snapshot_pending"])
            if step % 5 == 0:
                ema.score(accuracy=step)
    until(lambda: client.show(name)["closed"])
    client.checkpoint(name)
    note = re.search(r"up to (\S+) MiB of disk.*Scores add (\S+) MiB .* up to (\S+) MiB", caplog.text)
    run, best, others = (float(part) * 2**20 for part in note.groups())
    assert run < client.show(name)["disk_bytes"] <= 1.01 * (run + best + others)


def test_a_number_in_quotes_is_not_taken_for_a_name():
    with pytest.raises(TypeError, match=r"write 0\.99 without quotes"):
        emad.torch.ModelEMA(torch.nn.Linear(1, 1), decay="0.99")


def test_a_tiny_decay_is_explained_in_whole_sentences(client, name):
    with pytest.warns(emad.DaemonWarning, match=r"write decay=0\.999$"):
        client.trainer(name, WEIGHTS, profiles={"ema": "constant:decay=0.001"}).close()


def test_a_trainer_hears_how_long_another_job_waits_for_its_name(client, daemon, name):
    with client.trainer(name, WEIGHTS) as trainer, emad.Client(daemon.url) as other:
        emad._client.announce_waiting(other, name, 0, 30)
        with pytest.warns(emad.DaemonWarning, match="exits within 30 s"):
            trainer.push(1, WEIGHTS, wait=True)


def test_the_name_of_one_version_explains_that_it_has_no_other_step(client, name):
    with client.trainer(name, WEIGHTS) as trainer:
        trainer.push(10, WEIGHTS, wait=True)
        with pytest.raises(emad.NoVersionError, match=re.escape(f"to read another step, use the name '{name}'")):
            client.view(f"{name}@10", min_step=11)


def test_all_parts_have_the_package_s_version(client, run):
    assert emad.version() == emad.__version__
    assert client.status()["agent"] == f"emad {emad.__version__}"
    assert emad.__version__ in run("--version").stdout


def test_export_takes_the_step_of_a_checkpoint_or_a_best_version(client, daemon, run, name, tmp_path):
    load_file = pytest.importorskip("safetensors.numpy").load_file
    with client.trainer(name, WEIGHTS, profiles={"raw": "raw"}) as trainer:
        for step in (1, 2, 3):
            trainer.push(step, {"w": WEIGHTS["w"] * step}, wait=True)
            if step == 1:
                assert run("checkpoint", name, "--keep").returncode == 0
            if step == 2:
                with client.view(name) as view:
                    view.score(accuracy=0.5)
    client.checkpoint(name)
    file = tmp_path / "out.safetensors"

    def check(*options):
        for step in (1, 2, 3):
            done = run("export", f"{name}:raw", "--step", step, *options, "-o", file)
            assert done.returncode == 0, done.stderr
            assert load_file(file)["w"][0] == step
        assert run("export", name, "--step", 9, *options, "-o", file).returncode == 66

    check()
    check("--from", daemon.directory / "state")
    assert run("export", name, "--step", 1, "--best", "accuracy", "-o", file).returncode == 64
    finish(client, name, resume="never")
    client.checkpoint(name)
    check("--run", client.history(name)["archived"][0]["id"])


def test_top_does_not_call_an_interrupted_run_running(own_daemon, emactl):
    with emad.Client(own_daemon.url) as client:
        with contextlib.suppress(KeyboardInterrupt), client.trainer("failed", WEIGHTS) as trainer:
            trainer.push(1, WEIGHTS, wait=True)
            raise KeyboardInterrupt
        until(lambda: not client.show("failed")["ranks_attached"])
    assert re.search(r"\nI +failed +1 +interrupted", shown(emactl, own_daemon.url, "top", "-1", "--interval", "0.1"))


def test_status_and_doctor_name_the_log_and_a_terminal_gets_no_zero_counters(daemon, emactl, run):
    for command in ("status", "doctor"):
        assert re.search(rf"\blog +{re.escape(str(daemon.directory / 'log'))}\n", run(command).stdout)
    assert " 0\n" in run("status").stdout.split("COUNTER")[1]
    assert " 0\n" not in shown(emactl, daemon.url, "status").split("COUNTER")[1]


@pytest.mark.skipif(os.path.exists("/run/emad"), reason="this host has a system daemon")
def test_list_before_any_run_says_so(emactl, tmp_path):
    done = subprocess.run([emactl, "list"], env={"HOME": tmp_path}, capture_output=True, text=True, check=False)
    assert done.returncode == 69
    assert "no runs yet" in done.stderr


@pytest.mark.parametrize("path", ["./runs/exp1", "/runs/exp1", "runs/exp1/", "../runs//exp1"])
def test_a_path_as_the_name_gets_a_name_that_works(client, path):
    with pytest.raises(emad.NameError, match="try 'runs/exp1'"):
        client.trainer(path, WEIGHTS)


def test_a_score_without_a_name_is_shown_one(client, name):
    with emad.torch.ModelEMA(torch.nn.Linear(1, 1), name=name, client=client) as ema, client.view(name) as view:
        for scored in (ema, view):
            with pytest.raises(TypeError, match=r"score\(accuracy="):
                scored.score(0.9)
