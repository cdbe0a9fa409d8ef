"""The measurement behind the warning about slow steps, and the choice behind every="auto"."""

import random

import pytest
import torch
from emad._push.every import auto_decay
from emad._push.pace import TRIAL_UPDATES, Cost, Pace, Trial, choose_every, error_of


@pytest.fixture
def pace_warning():
    """Here the warning is on."""


def cost_at(every, step, busy, copy):
    """Of a snapshot in a training whose copy and daemon need `busy` for one, and which always waits for `copy`."""
    return Cost(queue=max(0.0, busy - every * step), copy=copy)


def first_finding(step, every, cost_of, steps=20_000):
    """cost_of: of the snapshot with a number."""
    pace, now = Pace(), 0.0
    for update in range(1, steps):
        is_snapshot = update % every == 0
        cost = cost_of(update // every) if is_snapshot else Cost()
        now += step + sum(cost)
        found = pace.add(now, cost, is_snapshot, every)
        if found:
            return found
    return None


@pytest.mark.parametrize("cost", [Cost(queue=0.003), Cost(queue=0.3), Cost(copy=0.05), Cost(work=0.05)])
def test_half_a_minute_must_be_lost_first_whatever_the_cause(cost):
    assert first_finding(0.002, 1, lambda _: cost, steps=int(29 / sum(cost))) is None
    assert first_finding(0.002, 1, lambda _: cost, steps=int(40 / sum(cost))) is not None


@pytest.mark.parametrize(
    ("cost", "warns"), [(Cost(queue=0.005), False), (Cost(queue=0.006), True), (Cost(0.002, 0.002, 0.002), True)]
)
def test_the_warning_comes_above_five_percent(cost, warns):
    found = first_finding(0.1, 1, lambda _: cost, steps=6000)
    assert (found is not None) == warns
    if found:
        assert (found.step_seconds, *found.cost, found.share) == pytest.approx((0.1, *cost, 0.006 / 0.106))


def test_a_pause_now_and_then_and_a_toy_model_bring_no_warning():
    assert first_finding(0.1, 1, lambda number: Cost(queue=30.0 if number % 50 == 0 else 0.0), steps=1000) is None
    assert first_finding(0.001, 1, lambda _: Cost(work=0.0003)) is None


def test_the_advice_ends_the_warning():
    draw, warned = random.Random(0), 0
    for _ in range(40):
        step, every = 10 ** draw.uniform(-2, 0), draw.choice([1, 1, 4])
        busy, copy = step * draw.uniform(0, 12), step * draw.choice([0, draw.uniform(0, 0.5)])
        found = first_finding(step, every, lambda _: cost_at(every, step, busy, copy), steps=5000)  # noqa: B023
        if found:
            warned += 1
            cost = cost_at(found.every, step, busy, copy)
            assert first_finding(step, found.every, lambda _: cost, steps=5000) is None  # noqa: B023
            assert copy or found.every <= 1.25 * busy / step + 1
    assert warned > 20


def trial_of(cost_of, step_of=lambda _: 0.1):
    trial, now = Trial(), 0.0
    for update in range(1, TRIAL_UPDATES + 1):
        now += step_of(update) + sum(cost_of(update))
        assert trial.add(now, cost_of(update)) == (update == TRIAL_UPDATES)
    return trial.finding()


def test_the_trial_ignores_the_start_and_outliers_and_the_work_of_update():
    assert trial_of(lambda update: Cost(queue=5.0 if update in (1, 2, 3, 4, 9, 17) else 0.0, work=0.05)) is None


def test_the_trial_sees_a_daemon_that_holds_up_every_third_step_although_one_step_compiles():
    found = trial_of(
        lambda update: Cost(queue=0.3 if update % 3 == 0 else 0.0), lambda update: 60.0 if update == 7 else 0.1
    )
    assert found.every == 3


@pytest.mark.parametrize(
    ("needed", "decay", "chosen"),
    [
        (1, 0.9999, 1),
        (2, 0.9999, 2),
        (3, 0.9999, 4),
        (7, 0.999, 10),
        (12, 0.999, 12),
        (99, 0.9999, 16),
        (3, 0.992, 3),
        (9, 0.99, 2),
        (9, 0.98, 1),
    ],
)
def test_every_is_round_where_the_limits_allow(needed, decay, chosen):
    assert choose_every(needed, decay) == chosen


def test_the_choice_keeps_the_error_below_one_percent():
    for decay in (0, 0.5, 0.9, 0.98, 0.99, 0.995, 0.998, 0.9999, 1):
        for needed in range(1, 40):
            chosen = choose_every(needed, decay)
            assert 1 <= chosen <= 16
            assert error_of(chosen, decay) < 0.01


@pytest.mark.parametrize(
    ("profiles", "decay"),
    [
        (["ema=yolo"], 0.9999),
        (["ema=yolo", "fast=constant:decay=0.99"], 0.99),
        (["ema=constant:decay=0.999;copy=*.mean;average@0.9=head.*"], 0.9),
        (["ema=swa"], 0.99999),
        (["ema=yolo:precision=model"], 0),
        (["ema=constant:cadence=10"], 0),
    ],
)
def test_the_lowest_decay_of_all_profiles_limits_the_choice(profiles, decay):
    assert auto_decay(profiles) == pytest.approx(decay, abs=1e-7)


def test_deterministic_algorithms_get_each_snapshot():
    torch.use_deterministic_algorithms(True)
    try:
        assert choose_every(8, auto_decay(["ema=yolo"])) == 1
    finally:
        torch.use_deterministic_algorithms(False)
