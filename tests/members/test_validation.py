"""Tests the rule for the best model and early stopping, and validations in membership records."""

import math
import random

import pytest

from grapevine.members.records import Member, State
from grapevine.members.validation import MAX_HISTORY, MAX_METRICS, Best, History, Monitor, Validation
from grapevine.transport.records import from_wire, to_wire


def seen(round: int = 0, **changes: object) -> Validation:
    return Validation(1, 0, "mean", round, 10 * round, 1.5, 0.5, None)._replace(**changes)  # type: ignore[arg-type]


def train(monitor: Monitor, values: list[float], delay: float = 0.0) -> tuple[int, int | None]:
    """Validate after each epoch. Return the number of epochs, and the best one."""
    best = None
    for epoch, value in enumerate(values, 1):
        best = monitor.improved(best, seen(epoch), value) or best
        if monitor.should_stop(best, seen(epoch), lambda round, samples: round + delay):
            break
    return epoch, best and best.round


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
def test_early_stopping_equals_counting_the_epochs_without_an_improvement(seed: int) -> None:
    rng = random.Random(seed)
    sign, patience, threshold = rng.choice([1, -1]), rng.randint(1, 4), rng.choice([0.0, 0.15])
    values = [round(sign * (rng.random() - epoch / 20), 1) for epoch in range(30)]
    reference, waited, num_epochs = math.inf, 0, 0
    for value in values:
        num_epochs += 1
        reference, waited = (sign * value, 0) if sign * value < reference - threshold else (reference, waited + 1)
        if waited == patience:
            break
    best = 1 + min(range(num_epochs), key=lambda epoch: sign * values[epoch])
    assert train(Monitor(sign, patience, threshold), values, delay=rng.uniform(0, 0.4)) == (num_epochs, best)


def test_a_value_that_is_not_finite_is_never_the_best() -> None:
    assert train(Monitor(1, 2), [math.nan, 3.0, -math.inf, math.nan, 1.0]) == (4, 2)
    assert train(Monitor(1, 2), [math.nan] * 5) == (2, None)
    assert train(Monitor(1), [1.0, 2.0, 3.0]) == (3, 1)


def test_all_peers_choose_the_same_best_model() -> None:
    candidates = [Best(2.0, 1, 5, 0, 2.0, 0, 0), Best(2.0, 0, 9, 0, 2.0, 0, 0), Best(1.0, 0, 1, 0, 1.0, 0, 0), None]
    assert Monitor(-1).choose(*candidates) == Monitor(-1).choose(*reversed(candidates)) == candidates[0]


@pytest.mark.parametrize("accuracy", [None, 0.0])
def test_a_record_carries_a_validation_and_the_best_model(accuracy: float | None) -> None:
    metrics = (("x" * 101, 0.0), *((f"recall@{k}", k / 2) for k in range(200)))
    short = seen(accuracy=accuracy, metrics=metrics).shortened()
    assert short.metrics == metrics[1 : 1 + MAX_METRICS]
    member = Member(0, state=State.TRAINING, validation=short, best=Best(0.5, 1, 2, 3, 0.6, 1, 2))
    (received,) = from_wire(to_wire([member]), 2)
    assert (received.validation, received.best) == (member.validation, member.best)


@pytest.mark.parametrize(
    "changes",
    [
        {"validation": seen(peer=2)},
        {"validation": seen(model="other")},
        {"validation": seen(seconds=math.nan)},
        {"validation": seen(metrics=(("x" * 101, 0.0),))},
        {"best": Best(math.nan, 0, 0, 0, 0.0, 0, 0)},
        {"best": Best(0.0, 0, 0, 0, math.inf, 0, 0)},
    ],
)
def test_a_record_with_an_invalid_validation_is_ignored(changes: dict[str, object]) -> None:
    assert from_wire(to_wire([Member(0)._replace(**changes)]), 2) == []  # type: ignore[arg-type]


def test_a_history_is_bounded_and_keeps_both_ends() -> None:
    history = History()
    for round in range(3 * MAX_HISTORY):
        history.add(seen(round))
    assert len(history) <= MAX_HISTORY
    assert (history[0].round, history[-1].round) == (0, 3 * MAX_HISTORY - 1)
