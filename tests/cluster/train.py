"""A training job for nodes.py. Every weight equals the step, so nodes.expected() knows the EMA. Reports in lines of JSON."""

import json
import os
import signal
import time

import emad
import numpy


def report(**facts):
    print(json.dumps(facts) + "\n", end="", flush=True)


def train(name, steps=10**9, mib=0.02, pause=0.5, at=0):
    """SIGINT ends it in order. pause: seconds for a step. at: when to start."""

    def end(*_):
        nonlocal last
        last = step

    weights = {"w": numpy.full(int(mib * 2**18), 0, numpy.float32)}
    with emad.Client() as client:
        time.sleep(max(0, at - time.time()))
        began = time.monotonic()
        with client.trainer(name, weights, profiles={"ema": "constant:decay=0.99"}) as trainer:
            step = trainer.last_step if trainer.resumed else 0
            last = step + steps
            signal.signal(signal.SIGINT, end)
            report(resumed=step, waited=round(time.monotonic() - began, 1))
            while step < last:
                step += 1
                weights["w"].fill(step)
                began = time.monotonic()
                try:
                    trainer.push(step, weights)
                    report(step=step, took=round(time.monotonic() - began, 2))
                except emad.Error as error:
                    report(failed=f"step {step}, {time.monotonic() - began:.1f} s: {error!r}")
                time.sleep(pause)
            trainer.flush()


def push_and_score(trainer, client, steps):
    """Pushes steps of a model of 1 MiB. Each has a better score than all before."""
    for step in steps:
        trainer.push(step, {"w": numpy.full(2**18, step, numpy.float32)}, wait=True)
        with client.view(trainer.model) as view:
            view.score(accuracy=step)
        report(step=step)


def train_with_scores(name, first_steps, last_steps):
    """Stops itself between the two ranges of steps. SIGCONT lets it continue."""
    weights = {"w": numpy.zeros(2**18, numpy.float32)}
    with emad.Client() as client, client.trainer(name, weights, profiles={"ema": "constant:decay=0.99"}) as trainer:
        push_and_score(trainer, client, first_steps)
        os.kill(os.getpid(), signal.SIGSTOP)
        push_and_score(trainer, client, last_steps)


def make_runs(count, folder):
    os.environ["EMAD_STATE_DIR"] = folder
    weights = {"w": numpy.zeros(4, numpy.float32)}
    with emad.Client() as client:
        for i in range(count):
            with client.trainer(f"sweep/{i}", weights) as trainer:
                trainer.push(1, weights)
