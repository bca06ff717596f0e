"""Ends the loop of one site early, with real daemons."""

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine import ClusterError, Gossip
from grapevine.launch.addresses import free_address
from grapevine.sites.api.gossip import FrameworkGossip
from tests.sites.api.groups import PATIENCE_SECONDS, StartGroup, flat, network, random_rows, train_on

pytestmark = [pytest.mark.slow, pytest.mark.processes]

nightly = pytest.mark.nightly
ENGINES = {
    "dpsgd": {},
    "ring": {"algorithm": "ring-all-reduce"},
    "barrier": {"closing": "barrier"},
    "private": {"partition": "own"},
}
TOTAL = 10**6


def _site(number: int, address: str, options: dict[str, Any], losses: list[float]) -> tuple[bool, int, Tensor]:
    """The first site validates in each step, and breaks after the last of `losses`. The second one ends when it has exited."""
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.02)
    num_alone = 0
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with Gossip(model, optimizer, address, peers=2, metrics_port=-1, **options) as gossip:
        for count, step in enumerate(gossip.steps(TOTAL if number else 20)):
            train_on(model, optimizer, random_rows(gossip.seed, step))
            time.sleep(0.02)
            Path(f"stepped-{os.getpid()}").touch()
            if not number:
                with gossip.mean():
                    gossip.log_metrics(loss=losses[count])
            num_alone += Path("gone").exists()
            if num_alone == 10 or (not number and count == len(losses) - 1):
                break
    return gossip.has_final_model, num_alone, flat(model)


@pytest.mark.parametrize("engine", ["dpsgd", *(pytest.param(each, marks=nightly) for each in [*ENGINES][1:])])
def test_a_time_limit_after_a_validation_leaves_the_run(engine: str, group: StartGroup, tmp_path: Path) -> None:
    address = free_address()
    leaver, other = (group(0, _site, number, address, ENGINES[engine], [3.0, 2.0, 2.1]) for number in range(2))
    ((is_final, _, _),) = leaver.results()
    (tmp_path / "gone").touch()

    assert not is_final
    assert f"the run has {TOTAL} steps" in leaver.output
    assert "not the final model" in leaver.output
    assert other.results()[0][:2] == (True, 10)
    assert not any(each in other.output for each in ("lost", "different models", "exit code"))


@nightly
@pytest.mark.parametrize("engine", ENGINES)
def test_early_stopping_ends_the_run(engine: str, group: StartGroup) -> None:
    address = free_address()
    sites = [group(0, _site, number, address, ENGINES[engine], [3.0, 2.0, 2.5, 2.5, 2.5]) for number in range(2)]
    (first,), (second,) = (each.results() for each in sites)

    assert first[0]
    assert second[0]
    assert torch.equal(first[2], second[2])


@nightly
@pytest.mark.parametrize("engine", ["dpsgd", "ring", "private"])
def test_a_site_that_has_left_can_return(engine: str, group: StartGroup) -> None:
    address, options = free_address(), ENGINES[engine]
    leaver, other = (group(0, _site, number, address, options, [3.0, 2.0]) for number in range(2))
    assert not leaver.results()[0][0]
    (back,) = group(0, _site, 0, address, options, [3.0, 2.0, 1.0, 1.5, 1.5, 1.5]).results()

    assert back[0]
    assert torch.equal(back[2], other.results()[0][2])


def _with_average(address: str, is_late: bool, has_agreed: bool) -> Tensor:
    """The first site stays in the run, before or after its agreement, until the late one has the final mean."""

    def stay() -> None:
        Path("ended").touch()
        until = time.monotonic() + PATIENCE_SECONDS
        while not (is_late or Path("returned").exists()) and time.monotonic() < until:
            time.sleep(0.05)

    optimizer = torch.optim.SGD((model := network()).parameters(), 0.02)
    with FrameworkGossip(model, optimizer, address, peers=2, min_peers=1, metrics_port=-1) as gossip:
        for step in gossip.steps(5):
            train_on(model, optimizer, random_rows(gossip.seed, step))
        gossip.end_training()
        agreement = gossip.agreement()
        assert agreement is not None
        if is_late:
            Path("returned").touch()
        else:
            next(model.parameters()).detach().mul_(0.5)
        if not has_agreed:
            stay()
        agreement.average(1, 5 * (not is_late))
        stay()
    return flat(model)


@nightly
@pytest.mark.parametrize("has_agreed", [False, True])
def test_a_site_that_starts_after_the_final_mean_gets_the_average_or_fails(
    has_agreed: bool, group: StartGroup, tmp_path: Path
) -> None:
    first = group(0, _with_average, address := free_address(), False, has_agreed)
    first.wait_until((tmp_path / "ended").exists)
    late = group(0, _with_average, address, True, has_agreed)
    (weights,) = first.results()

    assert "different models" not in first.output
    if has_agreed:
        with pytest.raises(AssertionError, match=r"ClusterError: .*while this site was away"):
            late.results()
    else:
        assert torch.equal(late.results()[0], weights)


def _scheduled_site(address: str, total: int) -> str | int:
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total)
    try:
        with Gossip(model, optimizer, address, scheduler=scheduler, peers=2, metrics_port=-1) as gossip:
            for step in gossip.steps(total):
                train_on(model, optimizer, random_rows(gossip.seed, step))
                scheduler.step()
    except ClusterError as error:
        return f"{gossip.step}: {error}"
    return gossip.step


@nightly
def test_a_site_with_a_schedule_for_another_total_is_refused(group: StartGroup) -> None:
    address = free_address()
    short, long = (group(0, _scheduled_site, address, total) for total in (20, 60))
    assert short.results()[0].startswith("0: the run has 60 steps, but this site has 20")
    assert long.results() == [60]


def _stopped_site(address: str, options: dict[str, Any], layout: str, sign: int) -> tuple[int, bool]:
    """Send the signal in step 8. Return the first step, and whether the optimizer had a state then."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    optimizer = torch.optim.AdamW((model := network(layout)).parameters(), 0.01)
    options |= {"peers": 2, "min_peers": 1, "checkpoint": "saved", "metrics_port": -1}
    with Gossip(model, optimizer, address, **options) as gossip:
        began = gossip.step, {int(each["step"]) for each in optimizer.state.values()} == {gossip.step}
        for step in gossip.steps(12):
            if step == 7:
                os.kill(os.getpid(), sign)
            train_on(model, optimizer, random_rows(gossip.seed, step))
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    return began


@pytest.mark.parametrize(
    ("engine", "ranks", "sign"),
    [
        ("dpsgd", 0, signal.SIGTERM),
        pytest.param("dpsgd", 2, signal.SIGINT, marks=nightly),
        pytest.param("ring", 0, signal.SIGTERM, marks=nightly),
    ],
)
def test_a_signal_writes_a_checkpoint_of_the_last_step(engine: str, ranks: int, sign: int, group: StartGroup) -> None:
    arguments = free_address(), ENGINES[engine], "ddp" if ranks else "plain", sign
    stopped = group(ranks, _stopped_site, *arguments)
    stopped.wait_until(lambda: not any(each.is_alive() for each in stopped.processes))

    assert {each.exitcode for each in stopped.processes} == {-sign if sign == signal.SIGTERM else 1}, stopped.output
    assert group(ranks, _stopped_site, *arguments).results()[0] == (8, True)


@nightly
def test_a_signal_at_a_private_site_is_no_failure_of_the_others(group: StartGroup, tmp_path: Path) -> None:
    other = group(0, _site, 1, address := free_address(), ENGINES["private"], [])
    stopped = group(0, _site, 1, address, ENGINES["private"], [])
    stopped.wait_until((tmp_path / f"stepped-{stopped.processes[0].pid}").exists)
    stopped.processes[0].terminate()
    stopped.wait_until(lambda: stopped.processes[0].exitcode == -signal.SIGTERM)
    (tmp_path / "gone").touch()

    assert other.results()[0][:2] == (True, 10)
    assert not any(each in other.output for each in ("lost", "exit code"))
