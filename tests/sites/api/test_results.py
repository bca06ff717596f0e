"""`Gossip.every`, `Gossip.log_metrics`, and a mean that only some ranks ask for."""

import math
import shutil
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import numpy
import pytest
import torch
import torch.distributed as dist
from playwright.sync_api import Browser, expect

from grapevine import ClusterError, Gossip, register_state
from grapevine.launch.addresses import free_address, is_used
from grapevine.sites.api import ranks
from grapevine.sites.api.intervals import Intervals
from grapevine.sites.api.results import checked_metrics, usable_metrics
from grapevine.sites.daemon.loop_validations import validation_of
from tests.docker.monitoring.panel_queries import boards, queries, with_variables
from tests.docker.monitoring.prometheus import running, static
from tests.monitoring.web.test_browser import TIMEOUT_MS, browser  # noqa: F401
from tests.ports import free_block
from tests.sites.api.groups import PATIENCE_SECONDS, StartGroup, network, random_rows, rank, train_on, wait_for_state

NAME: Final = '<b id="x">f1 "\\ é'


@pytest.mark.parametrize(
    ("first", "steps", "due"),
    [
        (0, [*range(26)], [10, 20]),
        (0, [3, 12, 13, 47, 49, 50], [12, 47, 50]),
        (0, [9, 10, 10, 10, 11, 20, 20], [10, 20]),  # skipped float16 steps
        (30, [30, 31, 39, 41], [41]),
        (33, [34, 40], [40]),
    ],
)
def test_each_place_is_told_once_about_each_interval(first: int, steps: list[int], due: list[int]) -> None:
    intervals, found = Intervals(first), list[int]()
    for step in steps:
        intervals.is_due("here", 3, step)
        answers = {intervals.is_due(place, 10, step) for place in ("here", "here", "there")}
        found += [step] * answers.pop()
        assert not answers
        intervals.end_iteration()
    assert found == due


@pytest.mark.parametrize("length", [0, -1, 2.5, True, None])
def test_an_interval_is_a_positive_integer(length: Any) -> None:
    with pytest.raises(ValueError, match="positive integer"):
        Intervals(0).is_due("here", length, 5)


@pytest.mark.parametrize(
    "metrics",
    [{"a": "1"}, {"a": None}, {"a": 1j}, {"a": torch.ones(2)}, {"a": [1]}, {1: 1}, {"": 1}, {"a\n": 1}, {"é" * 51: 1}],
)
def test_a_bad_metric_is_an_error_but_a_callback_skips_it(metrics: dict[Any, Any]) -> None:
    good = {"b": torch.ones(1, requires_grad=True), NAME: numpy.float32(2), "c": math.inf}
    with pytest.raises((TypeError, ValueError), match="metric"):
        checked_metrics(metrics)
    assert usable_metrics(metrics | good) == checked_metrics(good) == {"b": 1, NAME: 2, "c": math.inf}


def test_the_number_of_metrics_has_a_bound() -> None:
    metrics = {str(each): each for each in range(65)}
    with pytest.raises(ValueError, match="at most 64"):
        checked_metrics(metrics)
    assert len(usable_metrics(metrics)) == 64


def test_usual_names_are_the_loss_and_the_accuracy_unless_that_is_a_percentage() -> None:
    seen = validation_of({"val_loss": 2, "val/acc": 0.5, "f1": 1}, 0, 7, is_mean=True)
    assert (seen.loss, seen.accuracy, seen.metrics, seen.is_valid(1)) == (2, 0.5, (("f1", 1),), True)
    seen = validation_of({"accuracy": 91}, 0, 7, is_mean=False)
    assert (math.isnan(seen.loss), seen.accuracy, seen.metrics) == (True, None, (("accuracy", 91),))


def _wait_for_file(name: str) -> None:
    until = time.monotonic() + PATIENCE_SECONDS
    while not Path(name).exists() and time.monotonic() < until:
        time.sleep(0.05)


def _reporting_site(address: str, port: int, offset: float, options: dict[str, Any]) -> None:
    """Report in each tenth step, and no training loss. Only the site with an offset reports the last step."""
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.1)
    with Gossip(model, optimizer, address, peers=2, closing="barrier", metrics_port=port, **options) as gossip:
        for step in gossip.steps(40):
            train_on(model, optimizer, random_rows(gossip.seed, step))
            if gossip.every(10) and (offset or gossip.step < 40):
                with gossip.mean():
                    gossip.log_metrics(loss=torch.tensor(math.nan if gossip.step == 20 else offset + 80 / gossip.step))
                    gossip.log_metrics({NAME: 0.25}, accuracy=0.5)
            time.sleep(0.04)
        print("waiting")  # noqa: T201
        _wait_for_file("seen")
        if offset:
            with gossip.mean():
                gossip.log_metrics(last=1)
                gossip.log_metrics(last=7)
    gossip.log_metrics(loss=0.0)


def _start_sites(group: StartGroup, port: int, **options: Any) -> list[Any]:
    first = group(0, _reporting_site, address := free_address(), port, 0.0, options)
    first.wait_until(lambda: is_used(address))
    sites = [first, group(0, _reporting_site, address, port + 1, 1.0, options)]
    for each in sites:
        each.wait_for("waiting\n")
    return sites


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="`prometheus` is not installed")
def test_the_metrics_reach_all_pages_and_the_panels(group: StartGroup, browser: Browser, tmp_path: Path) -> None:  # noqa: F811
    sites = _start_sites(group, port := free_block(3))
    for each in (port, port + 1):
        state = wait_for_state(each, lambda state: state["evaluation"] == {"loss": 3, "accuracy": 0.5, NAME: 0.25})
        assert state["evaluated"] == {"model": "mean", "peer": 1, "round": 40}
        assert 2 <= len(state["test_curve"]) <= 3  # one point for a step, and none for NaN

    page, errors = browser.new_page(), list[object]()
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    page.goto(f"http://127.0.0.1:{port}/")
    for text in (
        "test loss3.0000",
        "test accuracy50.0",
        f"test {NAME}0.25validation",
        "validation of the mean modelstep 40",
    ):
        expect(page.locator("#facts")).to_contain_text(text, timeout=TIMEOUT_MS)
    expect(page.locator("#loss path.test")).to_be_visible()
    assert not errors

    (folder := tmp_path / "prometheus").mkdir()
    variables = {"run": state["about"]["run"], "peers": ".*"}
    with running(folder, port + 2, static([port, port + 1])) as prometheus:
        prometheus.wait_until("count(grapevine_eval_loss) == 2", bool)
        for board in ("cluster.json", "script.json"):
            panels = {each.where.removeprefix(f"{board}: "): each.expr for each in queries(board, boards()[board])}
            for title, value in {"Test loss": "3", "Test accuracy": "0.5", "Metrics of the task": "0.25"}.items():
                (series,) = prometheus.instant(with_variables(panels[f"{title} (A)"], variables))
                assert series["value"][1] == value
            assert series["metric"] == {"model": "mean", "metric": NAME}

    (tmp_path / "seen").touch()
    assert all(each.results() and "has no effect" in each.output for each in sites)
    expect(page.locator("#facts")).to_contain_text("test last7", timeout=TIMEOUT_MS)


@pytest.mark.slow
@pytest.mark.processes
def test_private_sites_keep_their_metrics(group: StartGroup) -> None:
    _start_sites(group, port := free_block(2), partition="own")
    wait_for_state(port + 1, lambda state: state["evaluation"].get("loss") == 3)
    state = wait_for_state(port, lambda state: all(each["age"] < 2 for each in state["peers"]))
    assert state["evaluated"] == {"model": "mean", "peer": 0, "round": 30}


def _jumping_site(address: str, pause: float) -> list[int]:
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    register_state("due", due := {"steps": list[int]()})
    with Gossip(model, optimizer, address, scheduler=scheduler, peers=2, metrics_port=-1) as gossip:
        for step in gossip.steps(200):
            assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 * 0.99**step)
            train_on(model, optimizer, random_rows(gossip.seed, step))
            scheduler.step()
            due["steps"] += [gossip.step] * gossip.every(50)
            time.sleep(pause)
    return due["steps"]


@pytest.mark.slow
@pytest.mark.processes
def test_a_slow_site_with_registered_state_follows_the_schedule_and_sees_the_last_step(group: StartGroup) -> None:
    address = free_address()
    for site in [group(0, _jumping_site, address, pause) for pause in (0.02, 0.3)]:
        (steps,) = site.results()
        assert steps[-1] == 200
        assert len({each // 50 for each in steps}) == len(steps)


def _mean_on_rank_0(address: str, has_barrier: bool) -> None:
    vars(ranks)["MEETING"] = timedelta(seconds=1 if has_barrier else 2 * PATIENCE_SECONDS)
    optimizer = torch.optim.SGD((model := network("ddp")).parameters(), 0.1)
    try:
        with Gossip(model, optimizer, address, peers=2, min_peers=1, metrics_port=-1) as gossip:
            for step in gossip.steps(5):
                train_on(model, optimizer, random_rows(0, step))
                if not rank() and gossip.every(2):
                    with gossip.mean():
                        pytest.fail("the other rank has not entered")
                if has_barrier:
                    dist.barrier()
    except ClusterError as error:
        print(f"refused: {error}")  # noqa: T201
        raise


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("has_barrier", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_a_mean_on_only_one_rank_is_an_error(has_barrier: bool, group: StartGroup) -> None:
    site = group(2, _mean_on_rank_0, free_address(), has_barrier)
    site.wait_for("refused: only some ranks")
    site.wait_until(lambda: all(each.exitcode for each in site.processes))
