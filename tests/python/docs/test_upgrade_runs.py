"""The changelog's upgrade steps for stored runs, files, settings and C work, with the code that the page prints."""

import ast
import json
import os
import shutil
import subprocess
import time

import emad.torch
import numpy as np
import pytest
import torch
from c_ranks import build
from conftest import HTTP_SETTINGS, PACKAGE, ROOT, WAIT_SECONDS, DaemonProcess
from pages import upgrade_step, upgrade_steps
from test_private_runs import HTTP_TOKEN, host  # noqa: F401
from test_upgrade_training import call, given
from users import ALICE, BOB, CAROL, needs_root
from warm_python import warm_python

safetensors = pytest.importorskip("safetensors.torch")
load_file, save_file = safetensors.load_file, safetensors.save_file
pytestmark = pytest.mark.filterwarnings("ignore::emad.EmadWarning")
# These steps only install other releases. tests/python/release and `make check-versions` test the supported ones.
INSTALLATIONS = (
    "The package requires Python",
    "Running clients and daemons of 0.8.0",
    "The Python package needs Python",
    "needs the `libemad` of its own release",
    "Clients and daemons from before 0.8.0",
)


def test_each_step_has_a_test():
    sources = [path.read_text() for path in (ROOT / "tests/python").rglob("test_*.py")]
    trees = [ast.parse(source) for source in sources if "upgrade_step(" in source]
    taken = [*INSTALLATIONS]
    for test in (node for tree in trees for node in tree.body if isinstance(node, ast.FunctionDef)):
        calls = [node for node in ast.walk(test) if getattr(getattr(node, "func", None), "id", "") == "upgrade_step"]
        taken += [node.args[0].value for node in calls if isinstance(node.args[0], ast.Constant)]
    assert len(upgrade_steps()) > 80
    assert [change for change in upgrade_steps() if not any(words in change for words in taken)] == []
    assert [words for words in taken if sum(words in change for change in upgrade_steps()) != 1] == []


class Site:
    """A daemon, a client and a shell in an empty directory."""

    def __init__(self, directory, emactl):
        (directory / "daemon").mkdir()
        self.daemon = DaemonProcess(directory / "daemon")
        self.daemon.start()
        self.client = emad.Client(self.daemon.url)
        self.environment = os.environ | {
            "PATH": f"{emactl.parent}:{os.environ['PATH']}",
            "EMAD_SOCKET": self.daemon.url,
            "EMAD_PYTHON": warm_python(),
            "PYTHONPATH": str(PACKAGE),
        }

    def restart(self, settings=""):
        assert self.daemon.stop() == 0
        self.daemon.configuration.write_text(settings)
        self.daemon.start()

    def run(self, line):
        options = {"env": self.environment, "capture_output": True, "text": True, "timeout": WAIT_SECONDS}
        return subprocess.run(line, shell=True, stdin=subprocess.DEVNULL, check=False, **options)

    def check(self, line):
        done = self.run(line)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    def refuses(self, line):
        assert self.run(line).returncode not in (0, 127), line

    def trainer(self, name="net", **options):
        options = {"profiles": {"ema": "constant:decay=0"}, "resume": "never", **options}
        return self.client.trainer(name, filled(0), **options)

    def train(self, steps, name="net", then=lambda step: None, **options):
        """The EMA of each step equals its number."""
        with self.trainer(name, **options) as trainer:
            for step in steps:
                trainer.push(step, filled(step), wait=True)
                then(step)
        self.client.checkpoint(name)

    def value(self, name="net", **options):
        with self.client.view(name, **options) as view:
            return next(iter(view.values())).flat[0]


def filled(value, keys=("w",)):
    return {key: torch.full((2,), float(value)) for key in keys}


@pytest.fixture
def site(tmp_path, emactl, monkeypatch):
    monkeypatch.chdir(tmp_path)
    made = Site(tmp_path, emactl)
    with made.client:
        yield made
    made.daemon.kill()


@pytest.mark.parametrize(("index", "value", "archived"), [(0, 3, 1), (1, 3, None), (2, 4, 0)])
def test_a_trainer_starts_at_a_step_that_the_run_has(site, index, value, archived):
    options = {"resume": None, **given(upgrade_step("The first push of `Client.trainer`")[index])}
    site.train(range(1, 5), then=lambda step: step == 2 and site.client.checkpoint("net"))
    with pytest.raises(emad.ExistsError):
        site.train([3], resume=None)
    site.train([3], **options)
    assert site.value() == value
    assert archived in (None, len(site.client.history("net")["archived"]))


def test_a_metric_gets_its_direction(site):
    lowest, highest, score, best, keyword, lower, tune = upgrade_step("A metric's direction is inferred")
    profiles = {"ema": "constant:decay=0", **{f"p{n}": f"power:std=0.{n},snapshot=2" for n in ("05", "1")}}
    site.train(range(1, 9), profiles=profiles, then=lambda step: site.client.view("net").score(odd=step))
    site.refuses(f"emactl export net {best} odd -o best.safetensors")
    for metric, step in (lowest.replace("NAME", "odd"), 1), (highest.replace("NAME", "odd"), 8):
        site.check(f"emactl export net ema {best} {metric} -o best.safetensors")
        assert load_file("best.safetensors")["w"][0] == site.value(**given(keyword + repr(metric))) == step
    site.check(f"emactl watch net --until-end {score} {lowest.replace('NAME', 'new')} --exec 'echo new: 3'")
    assert site.client.scores("net")["new"]["lower"]
    code = tune.removeprefix("Client.").replace("()", f"('net', lambda state: state['w'][0].item(), {lower}True)")
    assert call(site.client, code).lower


def test_a_run_is_removed_after_its_job(site):
    assert not upgrade_step("refuse a run that another client is training")
    site.train([1], then=lambda step: site.refuses("emactl remove net"))
    site.check("emactl remove net")
    assert not site.client.list()["models"]


def test_a_worse_step_is_written(site):
    (checkpoint,) = upgrade_step("A worse score no longer leaves")
    model = torch.nn.Linear(2, 1)
    with emad.torch.ModelEMA(model, name="net", client=site.client) as ema:
        for loss in (1, 2):
            ema.update(model)
            ema.score(loss=loss)
        call(site.client, checkpoint.removeprefix("Client."))
        assert site.client.show("net")["checkpoint"]["step"] == 2


@pytest.mark.parametrize("is_marked", [False, True])
def test_an_archived_run_keeps_an_older_checkpoint(site, is_marked):
    mark, setting = upgrade_step("keeps only its newest periodic checkpoint")
    if not is_marked:
        site.restart(f"[checkpoint]\n{setting}=5\n")
    site.train(
        [1, 2, 3], then=lambda step: site.check(f"{mark} net" if is_marked and step == 1 else "emactl checkpoint")
    )
    site.train([7])
    site.restart(site.daemon.configuration.read_text())
    values = {load_file(path)["w"][0].item() for path in site.daemon.directory.glob("state/**/ema.safetensors")}
    assert 1 in values


@pytest.mark.parametrize("index", [0, 1, 2])
def test_archived_runs_are_freed(site, index):
    prune, remove, setting = upgrade_step("no longer delete archived runs")
    site.train([1, 2, 3], then=lambda step: site.client.view("net").score(accuracy=step))
    site.train([4])
    (before,) = site.client.history("net")["archived"]
    if index == 2:  # The limit has room for the current run alone.
        site.restart(f"[checkpoint]\n{setting}={before['bytes'] // 2}\n")
        due = time.monotonic() + WAIT_SECONDS
        while site.client.history("net")["archived"] and time.monotonic() < due:
            time.sleep(0.01)
    else:
        site.check([prune, remove][index].replace("NAME", "net").replace("ID", before["id"]))
    left = [run["bytes"] < before["bytes"] for run in site.client.history("net")["archived"]]
    assert left == [True] * (index == 0) and site.value() == 4


def test_a_run_takes_another_name_than_a_version(site):
    assert not upgrade_step("cannot take the name of a stored version")
    site.train([384], "vit", then=lambda step: site.client.view("vit").score(loss=1))
    with pytest.raises(emad.Error):
        site.train([1], "vit@384")
    site.train([1], "vit-384")
    assert (site.value("vit@384"), site.value("vit-384")) == (384, 1)


def test_an_unmarked_copy_is_removed_by_its_name(site):
    assert not upgrade_step("for a DDP node's copy only if")
    for name in ("net", "net+rank1"):
        site.train([1], name)
    site.check("emactl remove net && emactl remove net+rank1")
    assert not site.client.list()["models"]


def test_a_script_reads_the_list(site):
    (as_json,), (closed, same) = upgrade_step("as its last columns"), upgrade_step("call a finished run `diverged`")
    with site.trainer() as trainer:
        for step, value in enumerate((1, float("nan")), 1):
            trainer.push(step, filled(value), wait=True)
    name, *columns = site.check("emactl list").splitlines()[-1].split()
    assert name == "net" and "diverged" in columns
    for option in (as_json, same):
        assert json.loads(site.check(f"emactl list {option}"))[closed] is True


def test_a_missing_best_version_is_restored_or_removed(site):
    assert not upgrade_step("also checks archived runs")
    site.train([1, 2], then=lambda step: site.client.view("net").score(loss=step))
    state = site.daemon.directory / "state"
    (best,) = state.glob("checkpoints/net@1/*/ema.safetensors")
    best.rename("backup")
    site.refuses(f"emactl verify {state}")
    shutil.copy("backup", best)
    site.check(f"emactl verify {state}")
    best.unlink()
    site.train([1], "other")
    site.check(f"emactl remove net && emactl verify {state}")


def test_a_slow_evaluator_scores_its_version(site):
    (watch,) = upgrade_step("A client's first `View.score()`")
    with site.trainer() as trainer, emad.Client(site.daemon.url) as reader:
        trainer.push(1, filled(1), wait=True)
        view = next(views := call(reader, watch.replace("...", "'net'")))
        for step in range(2, 12):
            trainer.push(step, filled(step), wait=True)
        view.score(loss=1)
        views.close()
    assert site.value(best="loss") == 1


def test_a_step_of_unknown_origin_is_read_by_its_name(site):
    pattern, directories = upgrade_step("whose origin is unknown")
    site.train([1, 2], then=lambda step: site.client.view("net").score(loss=step))
    with site.trainer(resume=None, start_step=9, rewind="restore") as trainer:
        trainer.seed("ema", filled(9), 9, step=9)
        trainer.push(10, filled(10), wait=True)
    version = pattern.replace("MODEL", "net").replace("STEP", "1")
    with pytest.raises(emad.NoVersionError, match=version):
        site.value(best="loss")
    assert site.value(version) == 1
    site.client.checkpoint("net")
    missing = site.run(f"emactl export net {directories} daemon/state --best loss -o best.safetensors")
    assert missing.returncode and version in missing.stderr


def test_a_module_with_further_entries_is_loaded(site):
    save, strict = upgrade_step("has entries that the run lacks")
    model, other = (torch.nn.Sequential(torch.nn.Linear(2, 1), torch.ao.quantization.MinMaxObserver()) for _ in "ab")
    model(torch.eye(2))
    with emad.torch.ModelEMA(model, name="net", client=site.client) as ema:
        ema.update(model)
        exec(save.replace("()", "('ema.safetensors')"), {"ema": ema})  # noqa: S102
    with site.client.view("net") as view:
        with pytest.raises(emad.ManifestError):
            view.load_into(other)
        view.load_into(other, **given(strict))
    torch.testing.assert_close(other[0].weight, model[0].weight)
    other.load_state_dict(load_file("ema.safetensors"))
    assert other[1].max_val == model[1].max_val


def test_a_base_without_a_place_for_a_tensor(site):
    (skip,) = upgrade_step("refuse a base that has no place")
    site.client.trainer("net", filled(1, ["body.w"]) | filled(2, ["head.w"])).close()
    for base, keys in ("base", ["body.w"]), ("checkpoint", ["body.w", "head.w"]):
        os.mkdir(base)
        save_file(filled(0, keys), f"{base}/model.safetensors")
        site.check(f"echo {{}} >{base}/config.json")
    site.refuses("emactl export net --like base -o out")
    site.check(f"emactl export net --like base {skip.replace('PATTERN', 'head.w')} -o out")
    site.check("emactl export net --like checkpoint -o whole")
    assert [len(load_file(f"{one}/model.safetensors")) for one in ("out", "whole")] == [1, 2]


def test_a_score_has_its_full_name(site):
    prefixed, row, named, bare = upgrade_step("stores no guess")
    site.train([1])
    watch = "emactl watch net --until-end --stop-on-error --score {} --exec \"printf '{}'\"".format
    table = r"Class  Images  mAP50\n  all       2    0.3\n  cat       1    0.1\n"
    for wrong, right in [
        (("loss", f"{prefixed}: 0.3"), (prefixed, f"{prefixed}: 0.3")),
        (("mAP50", table), (row, table)),
        (("loss", bare), ("loss", named)),
    ]:
        site.refuses(watch(*wrong))
        site.check(watch(*right))
        assert site.client.scores("net")[right[0]]["best"]["value"] == 0.3


def test_the_files_of_an_earlier_watch_are_deleted(site):
    (watch,) = upgrade_step("deletes only the files that it has written")
    site.train([1])
    line = f"emactl {watch} net --until-end --exec 'echo {{file}} >seen' >/dev/null && cat seen"
    first = site.check(line)
    assert site.check(line) != first
    os.unlink(first.strip())
    assert site.check(line) == first


def test_a_copy_is_merged_by_weights(site):
    (weights,) = upgrade_step("refuses a copy of another input")
    for stem, value in ("a", 0), ("b", 3), ("last", 3):
        save_file(filled(value), f"{stem}.safetensors")
    site.refuses("emactl merge *.safetensors -o mean.safetensors")
    site.check(f"emactl merge *.safetensors {weights} 1,1,1 -o mean.safetensors")
    site.check("emactl merge [ab].safetensors -o other.safetensors")
    assert [load_file(f"{stem}.safetensors")["w"][0].item() for stem in ("mean", "other")] == pytest.approx([2, 1.5])


@pytest.mark.long
def test_a_part_that_cannot_be_averaged_is_left_out(site):
    _, key = upgrade_step("refuses LoRA adapters of different seeds")
    for value in (1, 3):
        torch.save({"model": filled(value), "ema": filled(float("nan") if value == 1 else 0)}, f"{value}.pt")
    site.refuses("emactl merge 1.pt 3.pt -o mean.pt")
    site.check(f"emactl merge 1.pt 3.pt {key} model -o mean.pt")
    assert torch.load("mean.pt")["model"]["w"][0] == 2


def test_an_output_gets_a_format_and_a_dtype_that_fit(site):
    (suffix,), (dtype,) = upgrade_step("Outputs called `.tar`"), upgrade_step("too large for the dtype")
    site.train([1 << 20])
    for wrong in ("-o ema.onnx", f"-o ema{suffix} --dtype f16"):
        site.refuses(f"emactl export net {wrong}")
    site.check(f"emactl export net -o ema{suffix} --dtype {dtype}")
    assert load_file(f"ema{suffix}")["w"][0] == 1 << 20


def test_a_layer_called_module_needs_no_renaming(site):
    drop, layer = upgrade_step("a layer that is called `module`")
    model = torch.nn.ModuleDict({"head": torch.nn.ModuleDict({layer: torch.nn.Linear(2, 1)})})
    with emad.torch.ModelEMA(model, schedule=f"swa;{drop}head.bias", name="net", client=site.client) as ema:
        ema.update(model)
    with site.client.view("net") as view:
        assert list(view) == [f"head.{layer}.weight"]


@pytest.mark.long
def test_an_import_is_told_where_the_ema_is(site):
    (key,) = upgrade_step("An import refuses an average that has not begun")
    torch.save({"model": filled(1), "swa": {"n_averaged": torch.tensor(0), "module.w": torch.zeros(2)}}, "last.pt")
    site.refuses("emactl import net last.pt")
    site.check(f"emactl import net last.pt {key} model")
    assert site.value() == 1


@pytest.mark.long
def test_an_import_is_repeated_until_it_fits(site):
    replace, key, strip, updates = upgrade_step("an imported EMA does not fit its model")
    model, average = torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)
    torch.save({"a": {f"net.{name}": one for name, one in average.state_dict().items()}, "b": filled(0)}, "last.pt")
    options = {"name": "net", "client": site.client, "resume": "adapt"}
    site.check(f"emactl import net last.pt {key} b")
    with pytest.raises(emad.Error), emad.torch.ModelEMA(model, 0.9, **options) as ema:
        ema.update(model)
    site.check(f"emactl import net last.pt {replace} {key} a {strip} net. {updates.replace('N', '100000')}")
    with emad.torch.ModelEMA(model, 0.9, **options) as ema:
        ema.update(model)
        torch.testing.assert_close(ema.ema.weight, average.weight.lerp(model.weight, 0.1))


def test_settings_are_corrected(site):
    (comment, check), () = upgrade_step("a `;` after a list"), upgrade_step("only ASCII blanks and quotes")
    (chmod,) = upgrade_step("must not be writable by everybody")
    site.check(f"echo {HTTP_TOKEN} >token; chmod 666 token")
    path = site.daemon.configuration
    for wrong, right in ("root ; ours", f"root {comment} ours"), ("root\N{NO-BREAK SPACE}0", "root 0"):
        path.write_text(f"[access]\nread-users={wrong}\n")
        site.refuses(f"{check} --config {path}")
        path.write_text(f"[access]\nread-users={right}\n")
        site.check(f"{check} --config {path}")
    with pytest.raises(RuntimeError, match="token"):
        site.restart(f"{HTTP_SETTINGS}http-token-file={os.getcwd()}/token\n")
    site.check(f"{chmod} token")
    site.daemon.start()


@needs_root
def test_runs_are_shared_again(host):  # noqa: F811
    read, section, push, mode, scraper = upgrade_step("a user's runs are private")
    users, token = upgrade_step("HTTP gives a local peer")
    host.start(read)
    settings = host.daemon.configuration.read_text()
    assert section in settings and mode in settings
    host.train(ALICE, "net")
    assert b'"net"' in host.get(BOB, "/metrics").text and b'"net"' not in host.get(CAROL, "/metrics").text
    host.start("\n".join([read, push, scraper.replace("prometheus", str(CAROL))]), has_token=True)
    host.train(ALICE, "live")
    assert scraper.startswith(users) and token in host.daemon.configuration.read_text()
    assert b'"live"' in host.get(CAROL, "/metrics").text
    assert b'"live"' in host.get(2999, "/metrics", Authorization=f"Bearer {HTTP_TOKEN}").text
    weights = {"w": np.ones(4, np.float32)}
    with host.client(BOB) as bob, bob.trainer("net", weights) as trainer:
        assert trainer.push(3, weights, wait=True).outcome == "applied" and trainer.resumed


C_PROGRAM = """
#include <assert.h>
#include <emad.h>
#include <err.h>

#define check(code) if (code) errx(1, "%s", emad_error())
static float w[1 << 15];
static void *data[] = {w};
static const uint64_t shape[] = {1 << 15};
static const struct emad_tensor tensors[] = {{.name = "w", .dtype = EMAD_F32, .dimension_count = 1, .shape = shape}};
static const char *const profiles[] = {"ema=constant:decay=0"};
static struct emad_client *client;
static struct emad_trainer *trainer;
static struct emad_watch *watch;
static struct emad_view *view;
static struct emad_view_info info;
static struct emad_ema *ema;

#define OPEN(...) check(emad_trainer_open(client, "net", tensors, 1, \\
        &(struct emad_trainer_options){.profiles = profiles, .profile_count = 1, __VA_ARGS__}, &trainer))
#define PUSH(step) (w[0] = step, emad_push(trainer, step, (const void **)data, EMAD_PUSH_WAIT, -1, 0))

int main(void)
{
        check(emad_client_open(0, 240000, &client));
        BODY
        emad_client_close(client);
}
"""


def run_c(site, tmp_path, body):
    (tmp_path / "main.c").write_text(C_PROGRAM.replace("BODY", body))
    site.check(str(build(tmp_path / "main.c", tmp_path, "-Wno-unused")))


def test_c_pushes_and_changes_frozen_weights(site, tmp_path):
    (push, update), freeze = upgrade_step("listed for 0.1.0 are gone"), upgrade_step("frozen weights on a CPU")[-1]
    body = f"""
        check(emad_ema_open("ema", tensors, 1, data, &(struct emad_ema_options){{.schedule = "raw"}}, &ema));
        w[0] = 5;
        check({update}(ema, data, 0));
        check(emad_ema_close(ema, 0));
        OPEN();
        for (uint64_t step = 1; step <= 9; step++) {{
                const uint64_t version = 1 + (step == 9);
                w[0] = version;
                check({freeze}(trainer, &version));
                check({push}(trainer, step, (const void **)data, EMAD_PUSH_WAIT, -1, 0));
        }}
        emad_trainer_close(trainer);"""
    run_c(site, tmp_path, body)
    assert (site.value("ema"), site.value()) == (5, 2)


def test_c_undoes_a_load(site, tmp_path):
    undo, begin = upgrade_step("`emad_trainer_fallback` and")
    run_c(site, tmp_path, "OPEN(); check(PUSH(4)); emad_trainer_close(trainer); ")
    body = f"""
        check({undo}(client, "net", {begin}, 0, -1, 0, 0));
        OPEN(.start_step = 2, .rewind = EMAD_REWIND_RESTORE);
        w[0] = 2;
        check(emad_seed(trainer, &(struct emad_seed_options){{"ema", 2, 2}}, (const void **)data, -1, 0));
        emad_trainer_close(trainer);
        check({undo}(client, "net", EMAD_UNDO_RELEASE, 0, -1, 0, 0));"""
    run_c(site, tmp_path, body)
    assert site.value() == 4


@pytest.mark.parametrize(("index", "value"), [(0, 3), (1, 3), (2, 4)])
def test_c_starts_at_a_step_that_the_run_has(site, tmp_path, index, value):
    never, rewind, replay = upgrade_step("a first push that the stored run would ignore")
    option = [f"resume = {never}", f"{rewind} = EMAD_REWIND_BACK", f"resume = {replay}"][index]
    body = f"""
        OPEN(); check(PUSH(2)); check(emad_checkpoint(client, "net", -1, 0)); check(PUSH(4));
        emad_trainer_close(trainer);
        OPEN(); assert(PUSH(3) == EMAD_EEXISTS); emad_trainer_close(trainer);
        OPEN(.{option}); check(PUSH(3)); emad_trainer_close(trainer);"""
    run_c(site, tmp_path, body)
    assert site.value() == value


def test_c_skips_step_0_and_scores_with_a_direction(site, tmp_path):
    higher, lower, highest = upgrade_step("`emad_view_open_best` refuses")
    assert not upgrade_step("a watch begins at the first multiple")
    body = f"""
        OPEN();
        check(emad_watch_open(client, "net", 1, 0, &watch));
        for (int step = 0; step < 3; step++) {{
                check(PUSH(step));
                check(emad_watch_next(watch, -1, &view));
                check(emad_view_info(view, &info));
                if (info.step == 0)
                        continue;
                check(emad_watch_score(watch, "a", step, {higher}, 0));
                check(emad_watch_score(watch, "b", step, {lower}, 0));
                check(emad_watch_score(watch, "c", step, EMAD_SCORE_BY_NAME, 0));
        }}
        assert(emad_view_open_best(client, "net", "c", -1, &view));
        check(emad_view_open_best(client, "net", "{highest.replace("NAME", "c")}", -1, &view));
        check(emad_view_info(view, &info));
        assert(info.step == 2);
        emad_view_close(view);
        emad_watch_close(watch);
        emad_trainer_close(trainer);"""
    run_c(site, tmp_path, body)
    assert [site.value(best=metric) for metric in "ab"] == [2, 1]
