"""The C examples of the guide, the README and emad.h work as they are typed, also against an installed tree."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import emad
import pytest
from c_ranks import build
from conftest import BUILD, ROOT, WAIT_SECONDS, WERROR, DaemonProcess
from pages import examples, missing_output, quoted

GUIDE = "client/docs/c.md"
EXAMPLES = ROOT / "client/examples"
# What the pages leave to their readers. The arguments are the last step, the rank and the world.
FRAME = """
#include <emad.h>
#include <err.h>
#include <stdio.h>
#include <stdlib.h>

static struct model { float weight[10 * 512], bias[10]; } model, averaged;
static struct { struct model ema; struct emad_ema_record record; } state;
static struct emad_ema_record record;
static void *saved[] = {state.ema.weight, state.ema.bias};
static uint64_t step, last_step;
static const char *path;

static void check(int code) { if (code) errx(1, "%s", emad_error()); }
static void forward_and_backward(void) {}
static void optimizer_step(void) { for (int i = 0; i < 10 * 512; i++) model.weight[i] = model.bias[i % 10] = step; }
static void train_on_gpu(void) {}
static void download(void **pinned) { optimizer_step(); }
static int train(void) { step++; optimizer_step(); return step <= last_step; }
static double validate(void *values) { return -(double)step; }
static double evaluate(struct emad_view *view) { return 1; }

static void write_checkpoint(void *weights, void **values, struct emad_ema_record *given)
{
	FILE *file = fopen(path, "w");
	state.record = *given;
	fwrite(&state, sizeof(state), 1, file);
	fclose(file);
}

static void read_checkpoint_if_any(void *weights, void **values, struct emad_ema_record *given)
{
	FILE *file = fopen(path, "r");
	if (file && fread(&state, sizeof(state), 1, file))
		*given = state.record;
}

int main(int argc, char **argv)
{
	const uint32_t rank = atoi(argv[2]), world = atoi(argv[3]);
	last_step = atoi(argv[1]);
	path = argv[2];
	PROGRAM
}
"""
TENSORS, LOOP, VALIDATE, SAVE, RESUME, EVALUATE, RANKS, GPU_LOOP = (
    text for kind, text in examples(GUIDE) if kind == "c"
)


@pytest.fixture(autouse=True)
def place(own_daemon: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EMAD_SOCKET", own_daemon.url)
    monkeypatch.chdir(tmp_path)


def output_of(*command: object) -> str:
    return subprocess.check_output(list(map(str, command)), text=True, timeout=WAIT_SECONDS)


def run_typed(text: str, last_step: int = 5, world: int = 1) -> None:
    Path("typed.c").write_text(FRAME.replace("PROGRAM", text))
    program = build(Path("typed.c"), Path.cwd(), "-Wno-unused", "-std=c99")
    ranks = [subprocess.Popen([program, str(last_step), str(rank), str(world)]) for rank in range(world)]
    assert [rank.wait(WAIT_SECONDS) for rank in ranks] == [0] * world


@pytest.mark.parametrize("world", [1, 2])
def test_the_guide_trains_resumes_and_evaluates(world: int) -> None:
    program = TENSORS + RESUME + RANKS + LOOP.replace("}", f"{VALIDATE} if (step == 3) {{ {SAVE} }} }}")
    for last_step in (5, 7):
        run_typed(program, last_step, world)
    run_typed(EVALUATE)
    output_of(BUILD / "emactl", *quoted(GUIDE, "emactl export").split()[1:])
    wanted = sum(0.001 * 0.999 ** (7 - step) * step for step in range(8))
    for metric in ("val_loss", "test_loss"):
        with emad.Client() as client, client.view("run42/net", best=metric) as view:
            assert view.step == 7 and view["head.weight"].flatten().tolist() == pytest.approx([wanted] * 5120)


def test_the_loop_for_a_gpu() -> None:
    opening = LOOP.splitlines()[0]
    run_typed(f"{TENSORS} void **pinned = weights; {opening} {GPU_LOOP} check(emad_ema_close(ema, 0));", last_step=25)
    wanted = (1 - 0.999**10) * (10 * 0.999**10 + 20)
    with emad.Client() as client, client.view("run42/net") as view:
        assert view.step == 20 and view["head.bias"].tolist() == pytest.approx([wanted] * 10, rel=1e-5)
        assert client.show("run42/net")["final_step"] == 25


def test_the_loop_of_the_readme() -> None:
    (loop,) = (text for kind, text in examples("README.md", "## Use it from C") if kind == "c")
    run_typed(f"{TENSORS} size_t count = 2; void **copy = saved; {loop} return state.ema.bias[0] < 4.9;")


def test_the_first_examples_of_the_header() -> None:
    sections = (ROOT / "client/emad.h").read_text().split("/* ---- ")[1:3]
    training, evaluation = ("\n".join(re.findall(r"^ \*     (.*)$", text, re.M)) for text in sections)
    run_typed(f"{TENSORS} int count = 2, validates = 1, saves = 1; void **copy = saved; {{ {training} }}")
    run_typed(f"{EVALUATE.partition('check')[0]} {evaluation} return !view;")
    with emad.Client() as client, client.view("net") as view:
        assert view.step == 5


@pytest.mark.long
def test_trainer_options_of_zeros_wait_for_a_busy_daemon(own_daemon: DaemonProcess) -> None:
    pid = own_daemon.process.pid
    run_typed(f"""{TENSORS}
        struct emad_client *client;
        struct emad_trainer *trainer;
        check(emad_client_open(NULL, {WAIT_SECONDS * 1000}, &client));
        check(system("kill -STOP {pid}; (sleep 2; kill -CONT {pid}) &"));
        check(emad_trainer_open(client, "net", tensors, 2, &(struct emad_trainer_options){{0}}, &trainer));
    """)


def test_the_example_resumes_and_starts_again() -> None:
    trainer = build(EXAMPLES / "trainer.c", Path.cwd())
    first, resumed, again = (output_of(trainer, *words).splitlines() for words in (["saved"], ["saved"], []))
    assert len(first) == 2 and resumed == first[1:] and again == first
    with emad.Client() as client, client.view("examples/c") as view:
        assert view.step == 100 and view["weight"].tolist() == pytest.approx([0, 1, 2, 3], abs=0.01)


@pytest.mark.parametrize("compiler", ["cc -std=c99 -Wextra", "c++ -std=c++20 -x c++"])
def test_the_examples_are_standard_c_and_cxx(compiler: str) -> None:
    flags = "-fsyntax-only", "-pedantic", "-Wall", WERROR, f"-I{ROOT}/client"
    assert output_of(*compiler.split(), *flags, EXAMPLES / "trainer.c", EXAMPLES / "evaluator.c") == ""


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """pkg-config sees no other package, as where only libemad-dev is installed."""
    for variable in ("MAKEFLAGS", "MFLAGS", "PKG_CONFIG_PATH"):
        monkeypatch.delenv(variable, raising=False)
    output_of("make", "-C", ROOT, "install", "PREFIX=/opt/emad", f"DESTDIR={tmp_path}")
    monkeypatch.setenv("PKG_CONFIG_SYSROOT_DIR", str(tmp_path))
    monkeypatch.setenv("PKG_CONFIG_LIBDIR", f"{tmp_path}/opt/emad/lib/pkgconfig")
    monkeypatch.setenv("LD_LIBRARY_PATH", f"{tmp_path}/opt/emad/lib")
    os.symlink("opt/emad/share/doc/emad/client", "client")


def test_the_examples_build_against_an_installed_tree(installed: None) -> None:
    blocks = dict(examples(GUIDE, "## Build"))
    assert missing_output(GUIDE, "## Build", output_of("sh", "-ec", blocks["sh"])) == []
    cmake = shutil.which("cmake", path=os.defpath) or pytest.skip("cmake is not installed")
    project = (
        "cmake_minimum_required(VERSION 3.13)\nproject(net C)\nadd_executable(trainer client/examples/trainer.c)\n"
    )
    Path("CMakeLists.txt").write_text(project + blocks["cmake"])
    output_of(cmake, "-B", "built")
    output_of(cmake, "--build", "built")
    assert "step 100" in output_of("built/trainer")
