"""The page in a real browser: it shows what there is, whatever it is called, and breaks none of its own rules."""

import contextlib
import html
import os
import re
import shutil
import signal
import subprocess
import time

import numpy
import pytest

import emad
from conftest import WAIT_SECONDS, DaemonProcess, Web
from ports import free_port


def is_snap(program: str) -> bool:
    """Ubuntu's chromium-browser only starts a snap, which may be missing, and cannot see the tests' /tmp."""
    with open(program, "rb") as file:
        return os.path.realpath(program).endswith("/snap") or b"/snap/bin/" in file.read(4096)


INSTALLED = filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome")))
BROWSER = next((program for program in INSTALLED if not is_snap(program)), None)
PROFILES = {"ema": "constant:decay=0.5", "slow": "constant:decay=0.9"}
HOSTILE = "<img src=x onerror=document.title='owned'>\"'</script><script>document.title='owned'</script>"

pytestmark = pytest.mark.skipif(not BROWSER, reason="no chromium is installed, or only Ubuntu's snap of it")


def dump(url: str, folder, options) -> tuple:
    """The page after some rounds as markup, all that Chromium said, and its exit status."""
    command = [
        BROWSER, "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run",
        f"--user-data-dir={folder}", "--enable-logging=stderr", "--virtual-time-budget=9000", *options, "--dump-dom", url,
    ]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env={**os.environ, "HOME": str(folder)},
        start_new_session=True,
    ) as browser:
        try:
            return *browser.communicate(timeout=WAIT_SECONDS), browser.returncode
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(browser.pid, signal.SIGKILL)  # the browser's other processes go on without the first one


def browse(web: Web, tmp_path, *options: str, fragment: str = "") -> tuple:
    """The page as markup, and what the browser had to say."""
    url = f"http://127.0.0.1:{web.port}/{fragment}"
    try:
        page, log, status = dump(url, tmp_path / "browser", options)
    except subprocess.TimeoutExpired:  # Chromium without a window never ends now and then, whatever the page is
        page, log, status = dump(url, tmp_path / "another", options)
    if status != 0 or "<html" not in page:
        pytest.skip(f"the browser does not run here: {log[-500:]}")
    return page, [line for line in log.splitlines() if ":CONSOLE" in line]


@pytest.fixture
def models(served, name):
    tensors = {HOSTILE: numpy.ones(1000, "float32"), "plain": numpy.ones(10, "float32")}
    with emad.Client(served.url) as client:
        trainers = [
            client.trainer(f"{name}/{part}", tensors, profiles=PROFILES, attributes={"note": HOSTILE})
            for part in ("first", "second")
        ]
        for step in range(1, 4):
            for trainer in trainers:
                trainer.push(step, {key: value * step for key, value in tensors.items()}, metadata={"note": HOSTILE})
                trainer.flush()
        yield
        for trainer in trainers:
            trainer.close()
        for part in ("first", "second"):
            client.remove(f"{name}/{part}")


@pytest.mark.long
def test_the_page_shows_models_averages_and_versions(web, models, name, tmp_path):
    page, console = browse(web, tmp_path, fragment=f"#{name}%2Fsecond")
    assert not console, console
    body = page.split("</head>", 1)[1]
    assert re.search(r'id="state"[^>]*>live<', body)
    assert f"{name}/first" in body and re.search(rf'id="h-one"[^>]*>{re.escape(name)}/second<', body)
    assert f'href="/v1/models/{name}%2Fsecond/slow.safetensors"' in body
    assert "constant:decay=0.5" in body
    # Plots that are not empty, and words for people who do not see them.
    assert len(re.findall(r'<path d="M[^"]*L', body)) >= 3
    assert re.search(r'id="drift-now"[^>]*>ema [0-9.]+ %, slow [0-9.]+ %<', body)


@pytest.mark.long
def test_charts_begin_before_the_page_was_opened(web, served, name, tmp_path):
    tensors = {"weight": numpy.ones(1000, "float32")}
    step, deadline = 0, time.monotonic() + WAIT_SECONDS
    with emad.Client(served.url) as client, client.trainer(f"{name}/past", tensors, profiles=PROFILES) as trainer:
        while len(web.json(f"/v1/recent/{name}%2Fpast")["age_ms"]) < 6:
            assert time.monotonic() < deadline, "the daemon notes nothing"
            step += 1
            trainer.push(step, {"weight": tensors["weight"] * step})
            trainer.flush()
        # In a second the page asks only once: all points but the last come from the daemon's memory.
        page, console = browse(web, tmp_path, "--virtual-time-budget=1000", fragment=f"#{name}%2Fpast")
    with emad.Client(served.url) as client:
        client.remove(f"{name}/past")
    assert not console, console
    for chart, lines in (("drift", 2), ("lag", 1)):
        paths = re.findall(r'<path d="([^"]*)" class="s', page.split(f'<svg id="{chart}"', 1)[1].split("</svg>", 1)[0])
        assert len(paths) == lines and all(path.count("L") >= 5 for path in paths), (chart, paths)


@pytest.mark.long
def test_the_page_draws_scores_and_marks_the_best(web, served, models, name, tmp_path):
    with emad.Client(served.url) as client:
        for profile, value in (("ema", 0.25), ("slow", 0.75)):
            with client.view(f"{name}/first", profile) as view:
                view.score(accuracy=value)
    page, console = browse(web, tmp_path, fragment=f"#{name}%2Ffirst")
    assert not console, console
    scores = page.split('id="scores"', 1)[1].split("</section>", 1)[0]
    assert "Best: 0.75, slow at step 3" in scores and scores.count('class="best"') == 1
    assert f'href="/v1/models/{name}%2Ffirst%403/slow.safetensors"' in scores
    assert '>0.2<' in scores and '>ema<' in scores
    metrics = web.request("/metrics").text.decode()
    assert f'\nemad_score{{model="{name}/first",profile="ema",score="accuracy"}} 0.25\n' in metrics
    assert f'\nemad_best_score{{model="{name}/first",profile="slow",score="accuracy"}} 0.75\n' in metrics


@pytest.mark.long
def test_the_gain_over_raw_is_visible_and_labels_have_room(web, served, name, tmp_path):
    tensors = {"weight": numpy.ones(10, "float32")}
    with emad.Client(served.url) as client:
        with client.trainer(name, tensors, profiles={"ema": "constant:decay=0.5", "raw": "raw"}) as trainer:
            for step in range(1, 6):
                trainer.push(step, {"weight": tensors["weight"] * (1 + step * 1e-6)}, wait=True)
                for profile, factor in (("ema", 1), ("raw", 3)):
                    with client.view(name, profile) as view:
                        view.score(loss=factor * 10.0**-step)
            page, console = browse(web, tmp_path, fragment=f"#{name}")
        client.remove(name)
    assert not console, console
    scores = page.split('id="scores"', 1)[1].split("</section>", 1)[0]
    ema, raw = map(float, re.findall(r'<path d="M[^"]*L[^"]* ([0-9.]+)"', scores))
    assert ema - raw > 10 and "66.7 % better" in scores
    labels = re.findall(r'<text [^>]*x="([0-9]+)">(0\.000[0-9]* %)<', page)
    assert not re.search(r"e-\d+ %<", page)
    assert labels and all(int(x) >= 5.5 * len(text) for x, text in labels)


@pytest.mark.long
@pytest.mark.parametrize("has_current_run", [True, False])
def test_the_page_lists_archived_runs(web, served, name, tmp_path, has_current_run):
    tensors = {"weight": numpy.ones(10, "float32")}
    with emad.Client(served.url) as client:
        for step in (1234, 7):
            with client.trainer(name, tensors, resume="never") as trainer:
                trainer.push(step, tensors, wait=True)
                with client.view(name) as view:
                    view.score(accuracy=0.875)
                if step == 1234:
                    client.keep_checkpoint(name, client.checkpoint(name))
        if not has_current_run:
            client.remove(name)
        (archived,) = client.history(name)["archived"]
        page, console = browse(web, tmp_path, fragment=f"#{name}")
        client.remove(name)
    assert not console, console
    assert re.search(r'id="state"[^>]*>live<', page)
    assert ("hidden" not in re.search(r'<div id="one"[^>]*>', page)[0]) == has_current_run
    assert "hidden" not in re.search(r'<section[^>]*id="archived-box"[^>]*>', page)[0]
    cells = dict(re.findall(r'data-label="([^"]*)"[^>]*>([^<]*)<', page.split('id="archived"', 1)[1].split("</tbody>", 1)[0]))
    assert (cells["Run"], cells["Step"]) == (archived["id"], "1,234")
    assert time.strftime("%Y", time.localtime(archived["written_us"] / 1e6)) in cells["Written"] and cells["Size"].endswith("KiB")
    assert "0.875" in cells["Best scores"] or not has_current_run


@pytest.mark.long
def test_a_checkpoint_that_fails_and_a_refusal_are_said(web, served, models, name, tmp_path):
    place = served.directory / "state" / "checkpoints"
    place.mkdir(exist_ok=True)
    away = place.rename(tmp_path / "away")
    place.touch()
    with emad.Client(served.url) as client:
        with pytest.raises(emad.Error):
            client.checkpoint(f"{name}/first")
        tensors = {HOSTILE: numpy.ones(1000, "float32"), "plain": numpy.full(10, numpy.nan, "float32")}
        with client.trainer(f"{name}/first", tensors, profiles=PROFILES, start_step=3) as trainer:
            trainer.push(4, tensors)
            with pytest.raises(emad.RefusedError):
                trainer.flush()
        page, console = browse(web, tmp_path, fragment=f"#{name}%2Ffirst")
    place.unlink()
    away.rename(place)
    assert not console, console
    trouble = re.search(r'<p[^>]*id="trouble"([^>]*)>(.*?)</p>', page)
    assert 'role="alert"' in trouble.group(0) and "hidden" not in trouble.group(1)
    assert f"{name}/first cannot be written to disk: " in trouble.group(2)
    assert "NaN or infinity in " in page.split('id="ranks"', 1)[1].split("</tbody>", 1)[0]


@pytest.mark.long
def test_tables_stay_tables_to_a_screen_reader_however_they_are_laid_out(web, models, name, tmp_path):
    page, console = browse(web, tmp_path, "--window-size=390,844", fragment=f"#{name}%2Fsecond")
    assert not console, console
    assert page.count('role="table"') == page.count("<table") >= 5
    for row in re.findall(r"<tr.*?</tr>", page.split('id="profiles"', 1)[1].split("</tbody>", 1)[0], re.S):
        assert row.startswith('<tr role="row"')
        # What names a number is beside it where the head of the table is out of sight.
        assert re.findall(r'<th [^>]*role="rowheader"[^>]*data-label="Profile"', row)
        assert re.findall(r'<td [^>]*role="cell"[^>]*data-label="Drift"', row)


@pytest.mark.long
def test_names_become_text_and_nothing_else(web, models, name, tmp_path):
    page, console = browse(web, tmp_path, fragment=f"#{name}%2Ffirst")
    assert not console, console
    assert "<title>emad</title>" in page and "owned</title>" not in page
    assert "<img" not in page
    movers = page.split('id="movers"', 1)[1].split("</tbody>", 1)[0]
    cell = re.search(r"<th[^>]*>(.*?)</th>", movers, re.S).group(1)
    assert html.unescape(cell) == HOSTILE


@pytest.mark.long
def test_a_fragment_that_names_no_model_shows_another(web, models, tmp_path):
    page, console = browse(web, tmp_path, fragment="#%3Cscript%3Ealert(1)%3C/script%3E")
    assert not console, console
    assert "alert(1)" not in page.split("<main", 1)[1].split("</main", 1)[0]


def contrast(one: str, other: str) -> float:
    """WCAG 2.2's ratio of two colours."""

    def luminance(colour: str) -> float:
        parts = [int(colour[i : i + 2], 16) / 255 for i in (1, 3, 5)]
        parts = [part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]
        return 0.2126 * parts[0] + 0.7152 * parts[1] + 0.0722 * parts[2]

    light, dark = sorted((luminance(one), luminance(other)), reverse=True)
    return (light + 0.05) / (dark + 0.05)


def test_colours_can_be_told_from_their_ground(web):
    page = web.request("/").text.decode()
    themes = [dict(re.findall(r"--(\w+): (#[0-9a-f]{6})", block)) for block in re.findall(r":root \{(.*?)\}", page, re.S)]
    assert len(themes) == 2 and themes[0].keys() == themes[1].keys()
    for theme in themes:
        for ground in ("card", "ground", "hover", "chosen"):
            for ink in ("ink", "quiet", "mark", "bad"):
                assert contrast(theme[ink], theme[ground]) >= 4.5, (ink, ground)
        for line in range(6):
            assert contrast(theme[f"s{line}"], theme["card"]) >= 3


@pytest.fixture
def restartable(tmp_path_factory):
    process = DaemonProcess(tmp_path_factory.mktemp("page"), f"[http]\nhttp-listen=127.0.0.1:{free_port()}\n")
    process.start()
    yield process
    process.kill()


@pytest.mark.long
def test_the_page_opens_on_the_newest_active_run_and_loads_no_other(restartable, run, tmp_path):
    tensors = {"weight": numpy.ones(10, "float32")}
    with emad.Client(restartable.url) as client, client.trainer("a-ended", tensors) as trainer:
        trainer.push(1, tensors, wait=True)
        with client.view("a-ended") as view:
            view.score(accuracy=0.625)
    restartable.kill()
    restartable.start()
    with emad.Client(restartable.url) as client, client.trainer("b-older", tensors) as older, client.trainer("c-newer", tensors) as newer:
        for trainer in (older, newer):
            trainer.push(1, tensors, wait=True)
        page, console = browse(Web(restartable), tmp_path)
        states = {row["model"]: row["state"] for row in client.list()["models"]}
        assert re.search(rf"^models +{len(states)}$", run("status", url=restartable.url).stdout, re.MULTILINE)
    assert not console and states["a-ended"] == "disk"
    assert re.search(r'id="h-one"[^>]*>c-newer<', page) and re.search(rf'id="t-models"[^>]*>{len(states)}, 2 active<', page)
    table = page.split('id="models"', 1)[1]
    assert table.index("c-newer") < table.index("a-ended") < table.index("accuracy 0.625")


@pytest.mark.long
@pytest.mark.parametrize(("chosen", "state"), [("done", "Finished"), ("failed", "Interrupted"), ("going", "Training")])
def test_a_sweep_begins_with_its_runs_and_how_each_has_ended(restartable, tmp_path, chosen, state):
    tensors, profiles = {"weight": numpy.ones(10, "float32")}, {"ema": "constant:decay=0.5", "raw": "raw"}
    with emad.Client(restartable.url) as client:
        with client.trainer("done", tensors, profiles=profiles) as trainer:
            trainer.push(1, tensors, wait=True)
            with client.view("done", "raw") as view:
                view.score(accuracy=0.5)
        with contextlib.suppress(KeyboardInterrupt), client.trainer("failed", tensors) as trainer:
            trainer.push(1, tensors, wait=True)
            raise KeyboardInterrupt
        with client.trainer("going", tensors) as trainer:
            trainer.push(1, tensors, wait=True)
            page, console = browse(Web(restartable), tmp_path, fragment=f"#{chosen}")
    assert not console, console
    table, one = page.split('id="models"', 1)[1].split('id="one"', 1)
    states = re.findall(r'>(\w+)</button></th><td[^>]*data-label="State"[^>]*>(\w+)<', table)
    assert dict(states) == {"done": "finished", "failed": "interrupted", "going": "training"}
    assert "accuracy 0.5 (raw)" in table
    assert re.search(rf'id="s-one"[^>]*>{state}, step 1', one)
    assert ("hidden" in re.search(r'<div[^>]*id="charts"[^>]*>', one)[0]) == (chosen != "going")
