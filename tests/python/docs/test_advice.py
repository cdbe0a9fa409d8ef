"""The advice in the tables of client/docs/troubleshooting.md and quickstart.md is right."""

import ast
import functools
import re
import warnings

import emad.torch
import pytest
import torch
from advice import commands_in, shell  # noqa: F401
from pages import ROOT
from test_disk_warnings import break_disk

PAGE = (ROOT / "client/docs/troubleshooting.md").read_text()
TABLES = [table.splitlines() for table in re.findall(r"(?m)(?:^\|.*\n)+", PAGE)]
ROWS = [(header.split()[1], *row[2:-2].split(" | ")) for header, _, *rows in TABLES for row in rows]
MESSAGES = [problem.strip("`") for kind, problem, _ in ROWS if kind == "message"]


@functools.cache
def strings_of_the_code():
    """What the programs can print: their string literals, without comments and docstrings."""
    found = []
    for path in (ROOT / "client/python/emad").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        found += [
            node.value
            for node in nodes
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings
        ]
    for path in (path for top in ("client", "daemon", "proto") for path in (ROOT / top).rglob("*.c")):
        code = re.sub(r'"\s*\n\s*"', "", path.read_text())
        found += re.findall(r"""/\*.*?\*/|'(?:\\.|[^'\\])'|"((?:\\.|[^"\\\n])*)" ?""", code, re.S)
    return "\n".join(found)


def test_each_message_is_one_that_emad_prints():
    assert MESSAGES and [message for message in MESSAGES if message not in strings_of_the_code()] == []


def test_no_row_advises_to_do_nothing():
    """A message whose remedy is to do nothing should explain itself instead."""
    assert [
        problem for _, problem, fix in ROWS if not fix or re.search(r"(?i)\b(nothing|harmless|ignore it)\b", fix)
    ] == []


def test_commands_and_variables_in_the_fixes_exist():
    manual = (ROOT / "client/emactl/emactl.1").read_text().replace("\\-", "-")
    for command, option in re.findall(r"`emactl (\w+)(?: NAME)? ?([\w-]*)`", PAGE):
        assert option in manual.split(f'\n.Ss "{command}')[1].split("\n.Ss ")[0], command
    assert [name for name in re.findall(r"`([A-Z_]+)`", PAGE) if name not in strings_of_the_code()] == []


def has_a_row(said):
    return any(message in str(said) for message in MESSAGES)


def test_a_reader_that_comes_too_early_finds_its_error(client, name):
    with pytest.raises(emad.NoModelError) as missing:
        client.view(name)
    assert has_a_row(missing.value)


def test_a_run_with_nan_finds_its_warning(daemon, name):
    model = torch.nn.Linear(2, 1)
    with warnings.catch_warnings(record=True) as warned, emad.torch.ModelEMA(model, name=name, url=daemon.url) as ema:
        warnings.simplefilter("always")
        ema.update(model)
        torch.nn.init.constant_(model.weight, float("nan"))
        ema.update(model)
        assert ema.ema.weight.isfinite().all()
    assert any(has_a_row(warning.message) for warning in warned)


def test_the_schedule_for_num_batches_tracked_copies_it(daemon, name):
    (schedule,) = re.findall(r'`schedule="([^"]*num_batches_tracked)"`', PAGE)
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(2))
    with emad.torch.ModelEMA(model, schedule=schedule, name=name, url=daemon.url) as ema:
        model(torch.randn(4, 2))
        ema.update(model)
        assert ema.ema[0].num_batches_tracked == 1


def follow_row(user, daemon, message, **placeholders):
    """Runs the row's commands in their order, with the job's address, as the head of the page says."""
    (fix,) = [fix for _, problem, fix in ROWS if problem == f"`{message}`"]
    user.add_namesake("net")
    assert commands_in(fix)
    for command in commands_in(fix):
        words = [{"NAME": "net", **placeholders}.get(word, word) for word in command.split()]
        user.check(" ".join(words), EMAD_SOCKET=daemon.url)
    user.assert_untouched()


def train(daemon, model, steps, **options):
    with emad.torch.ModelEMA(model, decay=0.9, tau=1, name="net", url=daemon.url, **options) as ema:
        for _ in range(steps):
            ema.update(model)
        return ema.updates


@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
@pytest.mark.parametrize("is_guarded", [False, True])
def test_a_divergence_is_rolled_back_or_prevented(own_daemon, shell, run, is_guarded):  # noqa: F811
    section = PAGE.split("## When training diverges")[1].split("\n## ")[0]
    (guards,) = re.findall(r'`guards="(.*?)"`', section)
    model = torch.nn.Linear(2, 1)
    torch.nn.init.ones_(model.weight)
    options = {"name": "net", "url": own_daemon.url, "guards": guards if is_guarded else None}
    with emad.Client(own_daemon.url) as client:
        with emad.torch.ModelEMA(model, 0.9, tau=0, **options) as ema:
            for step, value in enumerate((1.0, 1.0, 1e6, 1e30, float("nan")), 1):
                torch.nn.init.constant_(model.weight, value)
                ema.update(model)
                if step == 2:
                    ema.flush()
                    client.checkpoint("net")
        assert "diverged" in run("list", url=own_daemon.url).stdout
        if not is_guarded:
            for line in re.findall(r"^emactl .*", section, re.M):
                shell.check(line.replace("NAME", "net").replace("STEP", "2"), EMAD_SOCKET=own_daemon.url)
        with client.view("net") as view:
            assert view.step == 2
            assert abs(view["weight"]).max() < 2


def test_the_row_for_a_prefix_resumes_the_ema(own_daemon, shell):  # noqa: F811
    model = torch.nn.Linear(2, 1)
    train(own_daemon, torch.nn.Sequential(model), 5)
    follow_row(shell, own_daemon, "so no tensor can be resumed", PREFIX="0.")
    assert train(own_daemon, model, 1, resume="adapt") == 6


@pytest.mark.parametrize(
    ("message", "steps"), [("no longer part of the current run", [2, 3]), ("was not written", [3])]
)
def test_the_rows_for_an_archived_run_restore_or_delete_that_run(own_daemon, shell, message, steps):  # noqa: F811
    for count in 2, 3:
        train(own_daemon, torch.nn.Linear(2, 1), count, resume="never")
    with emad.Client(own_daemon.url) as client:
        follow_row(shell, own_daemon, message, ID=client.history("net")["archived"][0]["id"])
        assert [row["step"] for row in (client.show("net"), *client.history("net")["archived"])] == steps


@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
def test_the_row_for_failing_checkpoints_saves_the_run(own_daemon, shell):  # noqa: F811
    model = torch.nn.Linear(2, 1)
    with emad.torch.ModelEMA(model, name="net", url=own_daemon.url) as ema:
        break_disk(own_daemon)
        for _ in range(3):
            ema.update(model)
    (own_daemon.directory / "state/checkpoints").unlink()
    follow_row(shell, own_daemon, "checkpoints are failing")
    with emad.Client(own_daemon.url) as client:
        assert client.show("net")["checkpoint"]["step"] == 3


@pytest.mark.long
def test_a_step_that_grad_scaler_skips_averages_the_unchanged_weights(daemon, name):
    model = torch.nn.Linear(2, 1)
    opt, scaler = torch.optim.SGD(model.parameters(), lr=0.1), torch.amp.GradScaler("cpu")
    expected, skipped = model.weight.detach().clone(), []
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", optimizer=opt, name=name, url=daemon.url) as ema:
        for factor in (1.0, float("inf"), 1.0):
            before = model.weight.detach().clone()
            opt.zero_grad()
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(torch.ones(1, 2)).float().sum() * factor
            scaler.scale(loss).backward()
            scaler.step(opt)
            scaler.update()
            ema.update(model)
            skipped.append(torch.equal(before, model.weight))
            expected.lerp_(model.weight.detach(), 0.5)
        assert skipped == [False, True, False] and ema.updates == 3
        torch.testing.assert_close(ema.ema.weight, expected)
