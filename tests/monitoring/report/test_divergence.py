"""A run fails if its loss has exploded, but not because a healthy loss is unusual."""

import asyncio
import math
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from rich.console import Console

from grapevine.cli.simulate import run_simulation
from grapevine.members.outcome import Outcome
from grapevine.monitoring.report.divergence import Lowest, divergence, has_collapsed
from grapevine.options.config import validated
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.conclusion import Conclusion
from grapevine.tasks.results import Results
from grapevine.training.evaluate import Evaluator
from grapevine.training.model.replica import Replica
from tests.daemon.rig import TASK, config
from tests.daemon.tasks import Linear


@pytest.mark.parametrize(("first", "last"), [(2.3, 5e25), (2.3, math.nan), (-4.0, 1e5), (0.0, -math.inf)])
def test_an_exploded_loss_is_an_error(first: float, last: float) -> None:
    assert divergence(last, lambda: first)


@pytest.mark.parametrize(
    ("first", "last"), [(1.0, -1e7), (1e-9, 0.5), (0.0, 300.0), (1e10, 3e10), (math.nan, math.nan)]
)
def test_an_unusual_loss_is_no_error(first: float, last: float) -> None:
    assert divergence(last, lambda: first) is None


def test_a_simulation_that_diverges_fails() -> None:
    options = validated({"task": TASK, "algorithm": "dpsgd", "peers": 2, "lr": 3.0, "max_rounds": 6})
    with pytest.raises(Fatal, match="the training has diverged") as error:
        run_simulation(options, Console(quiet=True), exact=False, num_parameters=0)
    assert error.value.code is ExitCode.NONFINITE


@pytest.mark.parametrize(("weight", "fails"), [(1e4, True), (1.0, False)])
def test_a_peer_evaluates_the_final_model_after_a_large_batch_loss(weight: float, fails: bool, tmp_path: Path) -> None:
    host = Mock(
        replica=Replica(Linear()), outcome=Outcome(batch_loss=1e8), final_model=lambda: (torch.full((7,), weight), {})
    )
    host.config, host.make_evaluator = config(), lambda: Evaluator(host.replica)
    with Results(config(save=tmp_path / "model"), Mock()) as results:
        asyncio.run(Conclusion(host, results)._check_loss(is_needed=False))
    assert (results.fatal is not None and results.fatal.code is ExitCode.NONFINITE) == fails


@pytest.mark.parametrize(
    ("first", "lowest", "test", "train", "accuracy", "expected"),
    [
        (2.3, 0.4, 2.0, 2.0, 0.3, True),
        (2.3, 0.4, math.nan, math.nan, None, True),
        (-1.0, -9.0, -2.0, -2.0, None, True),
        pytest.param(2.3, 0.4, 5.0, 0.01, 0.3, False, id="overfitting"),
        pytest.param(2.3, 0.4, 1.2, 1.2, 0.3, False, id="half of the gain is left"),
        pytest.param(2.3, 0.4, 2.0, 2.0, 0.85, False, id="only the loss has changed"),
        pytest.param(2.3, 2.2, 2.6, 2.6, None, False, id="no gain"),
        pytest.param(math.nan, 0.4, 2.0, 2.0, None, False, id="unknown start"),
    ],
)
def test_a_collapse(
    first: float, lowest: float, test: float, train: float, accuracy: float | None, expected: bool
) -> None:
    best = Lowest(lowest, accuracy and 0.85, 10, 0)
    assert has_collapsed(best, (test, accuracy), lambda: train, lambda: first) == expected


def test_a_healthy_run_needs_no_further_evaluation() -> None:
    never = Mock(side_effect=AssertionError)
    assert not has_collapsed(Lowest(0.4, None, 10, 0), (0.43, None), never, never)
