"""A site fails and returns as a unit, and a run resumes with other layouts."""

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch

import grapevine
from grapevine import Gossip
from grapevine.launch.addresses import free_address, is_used
from tests.sites.api.groups import Group, StartGroup, X, flat, loss_of, network, random_rows, train_on, whole

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def _site(layout: str, address: str, num_own: int | None, options: dict[str, Any]) -> dict[str, Any]:
    """Make this many steps, or train until the others end. Return the state with which the site has begun, and its last model."""
    model = network(layout, seed=options.get("step", 0))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9999)
    with Gossip(model, optimizer, address, scheduler=scheduler, peers=2, metrics_port=-1, **options) as gossip:
        began = {"step": gossip.step, "lr": optimizer.param_groups[0]["lr"], "first": flat(model)}
        began["moments"] = [(int(each["step"]), whole(each["exp_avg_sq"])) for each in optimizer.state.values()]
        with torch.no_grad():
            began["loss"] = float(loss_of(model, torch.arange(len(X))))
        for count, step in enumerate(gossip.steps(10**6)):
            if count == num_own:
                gossip.end_run()
                break
            if count == 5:  # the mean of the next iteration then follows a jump
                time.sleep(1)
            if count == 6:
                with gossip.mean(60) as has_mean:
                    assert has_mean
            train_on(model, optimizer, random_rows(gossip.seed, step))
            scheduler.step()
            print(f"own step {count}.")  # noqa: T201
            time.sleep(0.02)
    return began | {"last": flat(model)}


def _wait_for_port(site: Group, address: str) -> None:
    site.wait_until(lambda: is_used(address))


def _check_trained_state(began: dict[str, Any]) -> None:
    assert began["step"] > 30
    assert began["lr"] == pytest.approx(0.01 * 0.9999 ** began["step"])
    assert began["loss"] < 0.5
    assert [(step > 20, bool(moment.any())) for step, moment in began["moments"]] == [(True, True)] * 4


def test_a_site_with_a_killed_rank_returns_with_the_state_of_another_layout(group: StartGroup) -> None:
    _wait_for_port(lab := group(2, _site, "fsdp", address := free_address(), None, {}), address)
    friend = group(0, _site, "plain", address, None, {})
    lab.wait_for("own step 40.")

    lab.processes[1].kill()
    lab.wait_until(lambda: not lab.processes[0].is_alive())  # without torchrun's signal
    friend.wait_for(f"own step {friend.output.count('own step') + 20}.")
    back = group(3, _site, "fsdp", address, 10, {}).results()

    for each in back:
        _check_trained_state(each)
        assert torch.equal(each["last"], friend.results()[0]["last"])


@pytest.mark.nightly
def test_a_run_resumes_with_other_layouts_in_the_other_order(group: StartGroup) -> None:
    def start(ranks: int, layout: str, address: str, num_own: int | None, folder: str) -> Group:
        site = group(ranks, _site, layout, address, num_own, {"checkpoint": folder})
        _wait_for_port(site, address)
        return site

    address = free_address()
    before = [start(0, "plain", address, None, "a"), start(2, "fsdp", address, 60, "b")]  # the slower one ends it
    assert all(site.results() for site in before)
    address = free_address()
    for site in [start(2, "ddp", address, 3, "b"), start(2, "fsdp", address, 3, "a")]:
        _check_trained_state(site.results()[-1])


def _counting_site(address: str, folder: str, num_own: int | None) -> tuple[int, int]:
    """Make this many steps and fall behind, or train until the others end. Return how many steps the loaded states have seen."""
    optimizer = torch.optim.AdamW((model := network()).parameters(), 0.01)
    grapevine.register_state("counts", counts := {"steps": 0})
    with Gossip(model, optimizer, address, peers=2, metrics_port=-1, checkpoint=folder) as gossip:
        loaded = counts["steps"], int(optimizer.state.get(next(model.parameters()), {}).get("step", 0))
        for count, step in enumerate(gossip.steps(10**6)):
            if count == num_own:
                time.sleep(0.2)
                gossip.end_run()
                break
            counts["steps"] += 1
            train_on(model, optimizer, random_rows(gossip.seed, step))
            time.sleep(0.02)
    return loaded


@pytest.mark.nightly
def test_the_last_checkpoint_of_a_site_that_ends_behind_the_run_has_its_last_state(group: StartGroup) -> None:
    """A periodic checkpoint during the end would get that state too. After the one of round 512, none is due for 128 rounds."""

    def run(num_own: int) -> tuple[int, int]:
        _wait_for_port(behind := group(0, _counting_site, address := free_address(), "a", num_own), address)
        assert group(0, _counting_site, address, "b", None).results()
        num_counted, num_optimized = behind.results()[0]
        return num_counted, num_optimized

    assert run(520) == (0, 0)
    assert run(1) == (520, 520)


def test_the_site_with_its_own_checkpoint_starts_the_run_although_it_comes_second(group: StartGroup) -> None:
    _wait_for_port(fresh := group(0, _site, "plain", address := free_address(), 2, {}), address)
    resumed = group(0, _site, "plain", address, 2, {"step": 500})

    for (began,) in (fresh.results(), resumed.results()):
        assert (began["step"], began["lr"]) == (500, pytest.approx(0.01 * 0.9999**500))
        assert torch.equal(began["first"], flat(network(seed=500)))


def _waiting_script(kind: str, addresses: list[str]) -> None:
    optimizer = torch.optim.SGD((model := network()).parameters())
    make: Any = Gossip if kind == "Gossip" else grapevine.join
    with make(model, optimizer, addresses, min_peers=2, metrics_port=-1):
        train_on(model, optimizer, torch.arange(8))


@pytest.mark.parametrize("kind", ["Gossip", pytest.param("join", marks=pytest.mark.nightly)])
def test_the_daemon_of_a_dead_script_exits(kind: str, group: StartGroup) -> None:
    _wait_for_port(site := group(0, _waiting_script, kind, [address := free_address()]), address)
    pid = site.processes[0].pid
    daemon = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())

    site.kill()
    until = time.monotonic() + 60
    while is_used(address):
        if time.monotonic() > until:
            os.kill(daemon, signal.SIGKILL)
            pytest.fail("the daemon has kept its port")
        time.sleep(0.1)
