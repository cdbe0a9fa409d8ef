"""emactl watch and Client.watch, with trainers, evaluations and daemons that come and go."""

import json
import os
import select
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from conftest import WAIT_SECONDS

numpy = pytest.importorskip("numpy")
emad = pytest.importorskip("emad")

NO_INPUT = 66


class Trainer:
    """A model that is trained step by step."""

    def __init__(self, url, name, profiles=None):
        self.client = emad.Client(url)
        self.state = {"w": numpy.zeros(16, numpy.float32)}
        self.trainer = self.client.trainer(name, self.state, profiles=profiles or {"ema": "constant:decay=0.5"})

    def push(self, step):
        self.state["w"] = self.state["w"] + 1
        self.trainer.push(step, self.state, wait=True)

    def close(self):
        self.trainer.close()
        self.client.close()


@pytest.fixture
def trainer(daemon, name):
    opened = Trainer(daemon.url, name)
    yield opened
    opened.close()


class Watch:
    """emactl watch with its lines as they come."""

    def __init__(self, emactl, url, *arguments):
        self.process = subprocess.Popen(
            [emactl, "watch", "--socket", url, *map(str, arguments)], stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            bufsize=0, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        self.read = b""

    def line(self, seconds=WAIT_SECONDS):
        while b"\n" not in self.read:
            assert select.select([self.process.stdout], [], [], seconds)[0], "no line came"
            chunk = os.read(self.process.stdout.fileno(), 65536)
            assert chunk, f"it ended: {self.process.stderr.read()!r}"
            self.read += chunk
        line, self.read = self.read.split(b"\n", 1)
        return line.decode()

    def object(self):
        return json.loads(self.line())

    def end(self, number=None):
        if number is not None:
            self.process.send_signal(number)
        rest, errors = self.process.communicate(timeout=WAIT_SECONDS)
        return self.process.returncode, (self.read + rest).decode(), errors.decode()


@pytest.fixture
def watch(emactl, daemon):
    running = []

    def start(*arguments, url=daemon.url):
        running.append(Watch(emactl, url, *arguments))
        return running[-1]

    yield start
    for each in running:
        each.process.kill()
        each.process.communicate()


def test_each_version_is_a_line_as_it_comes(watch, trainer, name):
    trainer.push(1)
    seen = watch(name, "--json")
    assert seen.object()["step"] == 1
    for step in (2, 3, 7):
        trainer.push(step)
        line = seen.object()
        assert (line["event"], line["model"], line["profile"]) == ("version", name, "ema")
        assert (line["step"], line["decay"], line["missed"]) == (step, 0.5 ** (4 if step == 7 else 1), 0)
        assert line["lag"] == 0 and line["drift"] > 0
    code, rest, errors = seen.end(signal.SIGINT)
    assert (code, rest, errors) == (-signal.SIGINT, "", "")


def test_a_person_gets_a_table(watch, trainer, name):
    trainer.push(1)
    seen = watch(name, "--until-step", 2)
    assert seen.line().split() == ["STEP", "VERSION", "UPDATES", "DECAY", "DRIFT", "LAG", "MISSED"]
    assert seen.line().split()[:4] == ["1", "2", "1", "0.5"]
    trainer.push(2)
    assert seen.line().split()[0] == "2"
    assert seen.end() == (0, "", "")


@pytest.mark.parametrize("there", ["a daemon without the model", "nothing"])
def test_a_watch_may_be_started_before_the_training(emactl, own_daemon, there):
    """The name has a colon. Only when the model is there is it clear that no profile stands behind that."""
    name = "early:net"
    if there == "nothing":
        own_daemon.kill()
    seen = Watch(emactl, own_daemon.url, name, "--until-step", 1, "--json", "--quiet", "--timeout", WAIT_SECONDS)
    told = Watch(emactl, own_daemon.url, name, "--timeout", WAIT_SECONDS)
    try:
        assert b"; waiting for it" in told.process.stderr.readline()
        if there == "nothing":
            own_daemon.start()
        trainer = Trainer(own_daemon.url, name)
        trainer.push(1)
        assert seen.object()["model"] == name
        assert seen.end()[0] == 0
        trainer.close()
    finally:
        for process in (seen.process, told.process):
            process.kill()
            process.communicate()


@pytest.mark.long
def test_an_evaluator_waits_for_its_run_and_takes_the_last_version(watch, daemon, name, tmp_path):
    def told(words):  # A second note says that the run has no version yet, if the watch sees it so.
        return any(words in line.decode() for line in seen.process.stderr)

    seen = watch(name, "--every", 50, "--dir", tmp_path, "--exec", "true", "--until-step", 200)
    assert told("waiting for it to appear")
    training = Trainer(daemon.url, name)
    training.push(50)
    while not seen.line().startswith("step 50,"):  # step 0 may come first
        pass
    training.push(73)
    training.close()
    assert seen.line().startswith("step 73,") and told("has ended at step 73; waiting for it to resume")
    afterwards = watch(name, "--every", 50, "--json")
    assert afterwards.object()["step"] == 73
    training = Trainer(daemon.url, name)
    training.push(200)
    training.close()
    assert seen.line().startswith("step 200,") and seen.end()[0] == 0


def test_python_yields_the_last_version_once(client, trainer, name, caplog):
    trainer.push(73)
    trainer.close()
    views = client.watch(name, every=50, timeout=WAIT_SECONDS)
    assert next(views).step == 73
    with ThreadPoolExecutor() as pool:
        coming = pool.submit(lambda: next(views).step)
        while "has ended at step 73" not in caplog.text:
            assert not wait([coming], 0.05).done
        with client.trainer(name, trainer.state, profiles={"ema": "constant:decay=0.5"}) as resumed:
            resumed.push(100, trainer.state)
            assert coming.result() == 100


def crash(client, name, step):
    state = {"w": numpy.zeros(2, numpy.float32)}
    with pytest.raises(ZeroDivisionError), client.trainer(name, state) as trainer:
        trainer.push(step, state, wait=True)
        raise ZeroDivisionError


@pytest.mark.long
def test_a_killed_run_is_called_interrupted(watch, client, name, caplog):
    crash(client, name, 73)
    assert "had been interrupted" in watch(name, "--until-step", 73).end()[2]
    assert "was interrupted at step 73" in watch(name, "--every", 50).process.stderr.readline().decode()
    assert [view.step for view in client.watch(name, until_step=73)] == [73]
    with pytest.raises(emad.TimeoutError):
        list(client.watch(name, until_end=True, timeout=1.5))
    assert "had been interrupted" in caplog.text and "ended" not in caplog.text


@pytest.mark.long
def test_a_finished_run_is_not_called_interrupted_during_an_evaluation(watch, client, name, caplog):
    from ema_classes import Training

    with (training := Training("ModelEMA", client=client, name=name).train(3)).ema:
        state = training.saved()
    with Training("ModelEMA", client=client, name=name).ema as evaluated:
        evaluated.load_state_dict(state)
        evaluated.state_dict()
        assert [client.show(name)[key] for key in ("closed", "finished")] == [False, True]
        assert [view.step for view in client.watch(name, until_step=3)] == [3]
        for said in (caplog.text, watch(name, "--until-step", 3).end()[2]):
            assert "ended" in said and "interrupted" not in said.replace(name, "")


@pytest.mark.long
def test_it_names_the_step_from_which_training_has_resumed(watch, client, name):
    state = {"w": numpy.zeros(2, numpy.float32)}
    with client.trainer(name, state) as trainer:
        trainer.push(20, state, wait=True)
        client.checkpoint(name)
        trainer.push(90, state, wait=True)
        seen = watch(name, "--every", 90)
        assert [seen.line().split()[0] for _ in range(2)] == ["STEP", "90"]
        seen.process.send_signal(signal.SIGSTOP)
    with client.trainer(name, state, start_step=21, rewind="back") as trainer:
        trainer.push(35, state, wait=True)
        seen.process.send_signal(signal.SIGCONT)
        assert seen.process.stderr.readline().decode() == "training was rolled back to step 20\n"


@pytest.mark.long
@pytest.mark.parametrize("is_second_resume", [False, True])
def test_nothing_is_due_between_a_resume_and_its_first_update(watch, client, name, is_second_resume):
    state = {"w": numpy.zeros(2, numpy.float32)}
    if is_second_resume:
        with client.trainer(name, state) as trainer:
            trainer.push(5, state, wait=True)
            client.checkpoint(name)
            trainer.push(7, state, wait=True)
    with client.trainer(name, state, **({"start_step": 6, "rewind": "back"} if is_second_resume else {})) as trainer:
        trainer.push(25, state, wait=True)
        client.checkpoint(name)
        trainer.push(90, state, wait=True)
        seen = watch(name, "--every", 10, "--until-step", 100)
        assert [seen.line().split()[0] for _ in range(2)] == ["STEP", "90"]
        seen.process.send_signal(signal.SIGSTOP)
    with client.trainer(name, state, start_step=26, rewind="back") as trainer:
        assert client.show(name)["resuming"]
        seen.process.send_signal(signal.SIGCONT)
        assert seen.process.stderr.readline().decode() == "training was rolled back to step 25\n"
        trainer.push(30, state, wait=True)
        assert seen.line().split()[0] == "30" and client.show(name)["resuming"] is False


def test_a_warning_is_printed_once(watch, trainer, name, tmp_path):
    trainer.push(1)
    seen = watch(name, "--dir", tmp_path, "--exec", "true", "--score", "loss", "--until-step", 2)
    assert seen.line().startswith("step 1,")
    trainer.push(2)
    status, _, errors = seen.end()
    assert (status, errors.count("no number for loss")) == (0, 1)


def test_a_missing_name_is_not_compared_with_kept_versions(own_daemon, run):
    state = {"w": numpy.zeros(2, numpy.float32)}
    with emad.Client(own_daemon.url) as client, client.trainer("net", state) as trainer:
        trainer.push(1, state, wait=True)
        with client.view("net") as view:
            view.score(loss=1)
    assert own_daemon.stop() == 0
    own_daemon.start()
    errors = run("watch", "other", url=own_daemon.url).stderr
    assert "net" in errors and "net@" not in errors


def test_watching_what_is_not_there_is_refused_at_once(watch, trainer, name):
    code, _, errors = watch("no/such").end()
    assert code == NO_INPUT and "there is no model 'no/such'" in errors
    assert "has not started yet, pass --timeout SECONDS" in errors
    assert watch(f"{name}:nosuch").end()[0] == NO_INPUT
    code, _, errors = watch(name, "--exec", "true", "--dir", "/nonexistent").end()
    assert code == NO_INPUT and "/nonexistent is not a directory" in errors


def test_a_model_that_is_removed_ends_it(watch, trainer, name):
    trainer.push(1)
    seen = watch(name, "--json")
    seen.object()
    trainer.client.remove(name)
    code, _, errors = seen.end()
    assert code == NO_INPUT and "has been removed" in errors or "no-model" in errors


def test_evaluations_run_at_their_steps_with_a_file(watch, trainer, name, tmp_path):
    """Each evaluation gets a file with the average, and finds step and version in its environment."""
    trainer.push(1)
    record = tmp_path / "it's a record"
    command = f"printf '%s ' {{step}} {{version}} {{model}} {{profile}} \"$EMAD_STEP\" >>'{tmp_path}'/\"it's a record\"; ls {{file}}"
    directory = tmp_path / "$(touch oops) 'd"
    directory.mkdir()
    seen = watch(name, "--every", 10, "--exec", command, "--dir", directory, "--keep", 2, "--json", "-u", 35)
    for step in (9, 10, 11, 25, 40):
        if step in (10, 25, 40):
            trainer.push(step)
            line = seen.object()
            assert (line["event"], line["step"], line["exit"], line["signal"]) == ("run", step, 0, None)
            assert os.path.dirname(line["file"]) == str(directory) and line["elapsed_us"] > 0
        else:
            trainer.push(step)
    code, rest, errors = seen.end()
    assert (code, rest) == (0, "") and "3 runs" not in errors
    words = record.read_text().split()
    assert words[:5] == ["10", "4", name, "ema", "10"] and words[5::5] == ["25", "40"]
    assert sorted(os.listdir(directory)) == [f"{name}.ema.{step:020}.safetensors" for step in (25, 40)]
    assert sorted(os.listdir(tmp_path)) == sorted([record.name, directory.name])


def test_the_file_is_the_average_of_its_step(watch, trainer, name, tmp_path, run):
    trainer.push(1)
    seen = watch(name, "--exec", "true", "--dir", tmp_path, "--until-step", 1, "--json")
    path = seen.object()["file"]
    assert run("diff", path, name).returncode == 0
    document = json.loads(run("verify", path, "--json").stdout)
    assert document["is_good"] and document["metadata"]["emad.step"] == "1"


def test_never_two_at_once_and_the_newest_due_one_next(watch, trainer, name, tmp_path):
    """Each evaluation holds a lock. While the first is kept waiting, versions pass."""
    trainer.push(1)
    fifo = tmp_path / "go"
    os.mkfifo(fifo)
    command = f"mkdir '{tmp_path}/lock' || exit 9; echo begun; read x <'{fifo}'; rmdir '{tmp_path}/lock'"
    seen = watch(name, "--exec", command, "--dir", tmp_path, "--until-step", 6)
    assert seen.line() == "begun"
    for step in range(2, 7):
        trainer.push(step)
    fifo.write_text("go\n")
    assert seen.line().startswith("step 1, version 2: exit 0 after ")
    assert seen.line() == "begun"
    fifo.write_text("go\n")
    assert seen.line().startswith("step 6, version 7: exit 0 after ")
    assert seen.end()[0] == 0


def test_failures_are_told_and_do_not_stop_it(watch, trainer, name, tmp_path):
    trainer.push(1)
    seen = watch(name, "--exec", "kill -9 $$", "--dir", tmp_path, "--json", "--until-step", 2)
    line = seen.object()
    assert (line["exit"], line["signal"]) == (None, signal.SIGKILL)
    trainer.push(2)
    assert seen.object()["step"] == 2
    assert seen.end()[0] == 1
    seen = watch(name, "--exec", "exit 7", "--dir", tmp_path, "--stop-on-error")
    assert seen.line().startswith("step 2, version 3: exit 7 after ")
    code, _, errors = seen.end()
    assert code == 1 and "1 run, 1 failed" in errors


@pytest.mark.parametrize("times", [1, 2])
def test_an_interrupt_reaches_the_command_which_is_waited_for(watch, trainer, name, tmp_path, times):
    """A second interrupt kills a command that does not end."""
    trainer.push(1)
    trap = "trap 'echo told; exit 5' INT" if times == 1 else "trap 'echo told' INT"
    seen = watch(name, "--exec", f"{trap}; echo begun; while :; do sleep 0.1; done", "--dir", tmp_path)
    assert seen.line() == "begun"
    for _ in range(times - 1):
        seen.process.send_signal(signal.SIGINT)
        assert seen.line() == "told"  # waits, because two signals at once would count as one
    seen.process.send_signal(signal.SIGINT)
    code, rest, errors = seen.end()
    assert code == -signal.SIGINT
    expected = "told\nstep 1, version 2: exit 5 after " if times == 1 else "step 1, version 2: signal 9 (Killed) after "
    assert rest.startswith(expected), rest


def test_a_command_reads_nothing_and_its_pipes_end_it(watch, trainer, name, tmp_path):
    trainer.push(1)
    seen = watch(name, "--exec", "cat; yes | head -1", "--dir", tmp_path, "--until-step", 1)
    assert seen.line() == "y"
    assert seen.end()[0] == 0


def test_a_reader_that_goes_away_ends_it(watch, trainer, name):
    trainer.push(1)
    seen = watch(name)
    seen.line()
    seen.process.stdout.close()
    for step in (2, 3):
        trainer.push(step)
    assert seen.process.wait(WAIT_SECONDS) == 0


def test_a_watch_outlives_the_daemon(watch, own_daemon, name):
    """A restart, after which the trainer brings the model back."""
    training = Trainer(own_daemon.url, name)
    training.push(1)
    seen = watch(name, "--json", url=own_daemon.url)
    assert seen.object()["step"] == 1
    training.close()
    own_daemon.kill()
    own_daemon.start(state="")
    training = Trainer(own_daemon.url, name)
    for step in range(2, 4):
        training.push(step)
    lines = [seen.object()]
    while lines[-1]["step"] < 3:
        lines.append(seen.object())
    training.close()
    assert seen.end(signal.SIGTERM)[0] == -signal.SIGTERM


# ---- Python -------------------------------------------------------------------------------------------------------


def test_python_yields_views_of_what_is_due(daemon, trainer, name):
    trainer.push(1)
    with emad.Client(daemon.url) as client:
        seen = []
        views = client.watch(name, every=10, until_step=35)
        for step in (5, 10, 20, 35):
            trainer.push(step)
            if step >= 10:
                view = next(views)
                seen.append((view.step, float(view["w"][0])))
                view.check()
        assert [step for step, _ in seen] == [10, 20, 35]
        assert seen[0][1] < seen[1][1] < seen[2][1]
        with pytest.raises(StopIteration):
            next(views)


def test_python_may_watch_before_the_training_begins(daemon, name):
    with emad.Client(daemon.url) as client, emad.Client(daemon.url) as other:
        with pytest.raises(emad.NoModelError):
            next(client.watch(name))
        with pytest.raises(emad.NoModelError):
            next(client.watch(name, timeout=0.1))
        watched = client.watch(name, timeout=WAIT_SECONDS)
        with ThreadPoolExecutor() as pool:
            coming = pool.submit(next, watched)
            with other.trainer(name, {"w": numpy.zeros(2)}) as trainer:
                assert coming.result().step == 0
                trainer.push(1, {"w": numpy.ones(2)}, wait=True)
                assert next(watched).step == 1
                watched.close()


def test_python_closes_each_view(daemon, trainer, name):
    trainer.push(1)
    with emad.Client(daemon.url) as client:
        for view in client.watch(name, until_step=1):
            kept = view
        with pytest.raises(emad.ClosedError):
            kept.check()
        for view in client.watch(name):
            kept = view
            break
        del view
        with pytest.raises(emad.ClosedError):
            kept.check()


def test_python_waits_for_a_version_in_another_thread(daemon, trainer, name):
    trainer.push(1)
    with emad.Client(daemon.url) as client:
        views = client.watch(name)
        assert next(views).step == 1
        timer = threading.Timer(0.2, lambda: trainer.push(2))
        timer.start()
        assert next(views).step == 2
        timer.join()


def test_python_gives_up_when_it_is_told_to(daemon, trainer, name):
    trainer.push(1)
    with emad.Client(daemon.url) as client:
        with pytest.raises(emad.NoModelError):
            next(client.watch("no/such"))
        with pytest.raises(ValueError):
            client.watch(name, every=0)
        views = client.watch(name, timeout=0.3)
        next(views)
        with pytest.raises(emad.TimeoutError):
            next(views)


def test_python_outlives_the_daemon_and_tells_a_removal(own_daemon, name):
    training = Trainer(own_daemon.url, name)
    training.push(1)
    with emad.Client(own_daemon.url) as client:
        views = client.watch(name, timeout=WAIT_SECONDS)
        assert next(views).step == 1
        training.close()
        own_daemon.kill()
        own_daemon.start(state="")

        def train():
            again = Trainer(own_daemon.url, name)
            for step in range(2, 5):
                again.push(step)
            again.close()

        timer = threading.Timer(0.3, train)
        timer.start()
        while (view := next(views)).step < 4:
            pass
        timer.join()
        view.check()
        client.remove(name)
        with pytest.raises(emad.NoModelError):
            next(views)


def test_python_notices_that_training_went_back(daemon, trainer, name):
    trainer.push(10)
    trainer.push(20)
    with emad.Client(daemon.url) as client:
        views = client.watch(name)
        assert next(views).step == 20
        trainer.trainer.close()
        trainer.trainer = trainer.client.trainer(
            name, trainer.state, profiles={"ema": "constant:decay=0.5"}, start_step=11, rewind="continue"
        )
        trainer.push(12)
        assert next(views).step == 12


@pytest.mark.long
def test_python_goes_on_with_a_training_that_began_anew(daemon, trainer, name):
    trainer.push(1)
    with emad.Client(daemon.url) as client:
        views = client.watch(name, timeout=WAIT_SECONDS)
        assert next(views).step == 1

        def begin_anew():
            trainer.trainer.close()
            trainer.trainer = trainer.client.trainer(name, trainer.state, resume="never")
            trainer.push(2)

        timer = threading.Timer(0.3, begin_anew)
        timer.start()
        assert next(view.step for view in views if view.step > 0) == 2  # The new run's step 0 may come first.
        timer.join()
