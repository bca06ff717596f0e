"""Two sites with different classes get the result of one process."""

from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import pytest
import torch

from grapevine.launch.addresses import free_address
from tests.nightly import nightly_except
from tests.sites.api.groups import groups
from tests.sites.conformance import lightning_modules, own_loops, trainers
from tests.sites.conformance.places import Outcome, Place, Recipe

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: The accuracy may be this much lower than that of one process. A site alone would lose 0.5.
MARGIN: Final = 0.08
#: A site's learning rate may be that of a step which is this far from the run's.
LAG: Final = 2
OWN_LOOPS: Final = (
    "master_weights",
    "schedule_free",
    "ema",
    "two_schedules",
    "skipped_float16_steps",
    "gan",
    "unfrozen_backbone",
)
TRAINERS: Final = ("master_weights", "schedule_free")
LIGHTNING: Final = (
    "master_weights",
    "ema",
    "swa",
    "schedule_by_epochs",
    "two_schedules",
    "skipped_float16_steps",
    "unfrozen_backbone",
)
ALGORITHMS: Final = nightly_except(["dpsgd", "ring-all-reduce"], "dpsgd")


def _run(recipe: Recipe, folder: Path, **options: Any) -> tuple[Outcome, list[Outcome]]:
    """Return the outcomes of one process and of the two sites."""
    options |= {"address": free_address(), "peers": 2, "metrics_port": -1}
    with groups(folder) as start:
        started = [start(0, recipe, each) for each in (Place(), Place(0, options), Place(1, options))]
        alone, *sites = (each.results()[0] for each in started)
    return alone, sites


def _check_rates(site: Outcome, alone: Outcome) -> None:
    for step in site.rates.keys() & alone.rates.keys():
        near = [alone.rates[each] for each in range(step - LAG, step + LAG + 1) if each in alone.rates]
        for rate, expected in zip(site.rates[step], zip(*near, strict=True), strict=True):
            assert rate in [pytest.approx(each) for each in expected], step


def _lost_accuracy(recipe: Recipe, folder: Path, **options: Any) -> float:
    """Return how much less accurate the sites are than one process, and check that everything else is equal."""
    alone, sites = _run(recipe, folder, **options)
    assert alone.accuracy > 0.85
    assert all(alone.facts.values())
    assert torch.equal(sites[0].weights, sites[1].weights)
    for each in sites:
        assert each.facts == alone.facts
        _check_rates(each, alone)
    return alone.accuracy - sites[0].accuracy


def _check(recipe: Recipe, folder: Path, algorithm: str) -> None:
    if recipe.__name__ == "unfrozen_backbone" and algorithm != "dpsgd":
        with pytest.raises(AssertionError, match=r"ClusterError: .*ring"):  # it needs all parameters at once
            _run(recipe, folder, algorithm=algorithm)
        return
    assert _lost_accuracy(recipe, folder, algorithm=algorithm) < MARGIN


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize(
    "name", nightly_except(OWN_LOOPS, "master_weights", "schedule_free", "ema", "gan", "unfrozen_backbone")
)
def test_an_own_loop_gets_the_result_of_one_process(name: str, algorithm: str, tmp_path: Path) -> None:
    _check(getattr(own_loops, name), tmp_path, algorithm)


def test_a_shorter_loop_leaves_the_run(tmp_path: Path) -> None:
    alone, (longer, _) = _run(own_loops.shorter_loop, tmp_path)
    assert longer.accuracy > alone.accuracy - MARGIN / 4


@pytest.mark.nightly
@pytest.mark.parametrize("ends_run", [False, True])
def test_a_site_that_stops_early_gets_the_mean_of_that_moment(ends_run: bool, tmp_path: Path) -> None:
    alone, (other, stopped) = _run(partial(own_loops.stopped_early, ends_run=ends_run), tmp_path, closing="barrier")
    assert stopped.accuracy > alone.accuracy - 2 * MARGIN
    assert torch.equal(stopped.weights, other.weights) == ends_run


@pytest.mark.nightly
@pytest.mark.scripts
@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("name", TRAINERS)
def test_a_trainer_gets_the_result_of_one_process(name: str, algorithm: str, tmp_path: Path) -> None:
    _check(getattr(trainers, name), tmp_path, algorithm)


@pytest.mark.scripts
@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_with_mean_gradients_the_best_checkpoint_is_as_good_as_that_of_one_process(
    algorithm: str, tmp_path: Path
) -> None:
    options = {"mix_gradients": True} if algorithm == "dpsgd" else {}
    assert _lost_accuracy(trainers.best_checkpoint, tmp_path, algorithm=algorithm, **options) < MARGIN


@pytest.mark.scripts
@pytest.mark.usefixtures("frameworks")
def test_with_default_options_the_sites_agree_on_a_good_checkpoint(tmp_path: Path) -> None:
    """Each Adam sees other classes, so the loss falls later, to a plateau. There, timing decides which checkpoint is the best."""
    assert _lost_accuracy(trainers.best_checkpoint, tmp_path) < 2 * MARGIN


@pytest.mark.nightly
@pytest.mark.scripts
@pytest.mark.usefixtures("frameworks")
def test_the_best_checkpoint_knows_the_classes_of_a_much_slower_site(tmp_path: Path) -> None:
    assert _lost_accuracy(partial(trainers.best_checkpoint, slowdown=8, patience=15), tmp_path) < 2 * MARGIN


@pytest.mark.nightly
@pytest.mark.scripts
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("frameworks")
def test_with_default_options_the_best_checkpoint_is_within_the_margin_on_average(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    lost = [_lost_accuracy(trainers.best_checkpoint, tmp_path_factory.mktemp("run")) for _ in range(5)]
    assert fmean(lost) < MARGIN, lost


@pytest.mark.scripts
@pytest.mark.usefixtures("frameworks")
def test_a_trainer_with_a_time_limit_leaves_the_run(tmp_path: Path) -> None:
    alone, (longer, _) = _run(trainers.time_limit, tmp_path)
    assert max(longer.rates) == max(alone.rates)
    _check_rates(longer, alone)


@pytest.mark.scripts
@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("name", nightly_except(LIGHTNING, *LIGHTNING[1:]))
def test_lightning_gets_the_result_of_one_process(name: str, algorithm: str, tmp_path: Path) -> None:
    _check(getattr(lightning_modules, name), tmp_path, algorithm)
