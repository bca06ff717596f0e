"""Trains sites with different layouts together, with real daemons."""

import re
import time
import urllib.request
from pathlib import Path
from statistics import median
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import grapevine
from grapevine import ClusterError, Gossip
from grapevine.launch.addresses import free_address
from grapevine.system.exit_codes import ExitCode
from tests.scripts.machines import Start
from tests.sites.api.equality import check_equality
from tests.sites.api.groups import (
    StartGroup,
    X,
    Y,
    flat,
    loss_of,
    network,
    random_rows,
    rank,
    train_on,
    wrapped,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_ddp_and_fsdp_sites_equal_one_process(group: StartGroup) -> None:
    check_equality(group, [("ddp", 2), ("fsdp", 3)], "cpu", tolerance=1e-5)


def _unusual_site(number: int, layout: str, address: str, options: dict[str, Any]) -> dict[str, Any]:
    """Train in bfloat16, with a frozen layer that differs between the sites, with BatchNorm, and with two optimizers."""
    torch.manual_seed(number)
    inner = nn.Sequential(nn.Linear(16, 37).requires_grad_(False), nn.BatchNorm1d(37), nn.ReLU(), nn.Linear(37, 6))
    model = wrapped(inner.bfloat16(), layout)
    optimizers = [torch.optim.AdamW(inner[3].parameters(), 0.02), torch.optim.SGD(inner[1].parameters(), 0.05)]
    compiled: Any = torch.compile(model, backend="eager") if layout == "ddp" else model
    shown: dict[str, Any] = {}

    def output() -> Any:
        with torch.no_grad():
            return model.eval()(X.bfloat16()).float()

    with Gossip(compiled, optimizers, address, peers=2, closing="barrier", metrics_port=-1, **options) as gossip:
        for step in gossip.steps(40):
            compiled.train().zero_grad()
            torch.autograd.backward(loss_of(compiled, random_rows(gossip.seed, step, 16)))
            for each in optimizers:
                each.step()
            if step == 21:
                shown["own"] = output()
                with gossip.mean() as has_mean:
                    shown |= {"has_mean": has_mean, "mean": output()}
                shown["restored"] = output()
        output()  # FSDP2 now holds an unsharded copy
    return shown | {"output": output()}


@pytest.mark.parametrize(
    "options",
    [{"local_steps": 4}, pytest.param({"algorithm": "matcha"}, marks=pytest.mark.nightly)],
    ids=["local steps", "matcha"],
)
def test_sites_share_an_unusual_model(options: dict[str, Any], group: StartGroup) -> None:
    address = free_address()
    sites = [group(2, _unusual_site, number, layout, address, options) for number, layout in enumerate(("ddp", "fsdp"))]
    ranks, output = [each for site in sites for each in site.results()], "".join(site.output for site in sites)

    assert all(torch.equal(each["output"], ranks[0]["output"]) for each in ranks)
    assert (ranks[0]["output"].argmax(1) == Y).float().mean() > 0.85
    assert all(each["has_mean"] for each in ranks)
    assert all(torch.equal(site[0]["own"], site[0]["restored"]) for site in (ranks[:2], ranks[2:]))
    assert "local_steps" not in options or not torch.equal(ranks[0]["own"], ranks[0]["mean"])
    assert re.findall("warning: (.{14})", output) == ["frozen weights"]


def _careless_site(number: int, address: str, page: str, stop: Path) -> None:
    """Draw the same batches at all sites, on purpose. Only one site has a schedule."""
    model = network("ddp" if number else "plain")
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99 if number else 1.0)
    port = int(page.rpartition(":")[2]) if number else -1
    with Gossip(
        model, optimizer, address, scheduler=scheduler, same_batches=True, peers=2, metrics_port=port
    ) as gossip:
        for step in gossip.steps(10**6):
            gossip.log_loss(1.0 + rank())
            train_on(model, optimizer, random_rows(0, step))
            scheduler.step()
            time.sleep(0.02)
            if not number and stop.exists():
                gossip.end_run()


def test_a_site_shows_its_ranks_and_loss_and_warns_about_its_setup(group: StartGroup, tmp_path: Path) -> None:
    address, page, stop = free_address(), free_address(), tmp_path / "stop"
    small, large = (group(2 * number, _careless_site, number, address, page, stop) for number in range(2))

    for site in (small, large):
        site.wait_for("warning: the sites have different learning rates")
    with urllib.request.urlopen(f"http://{page}/metrics", timeout=30) as reply:
        metrics = reply.read().decode()
    stop.touch()

    assert re.search(r"^grapevine_script_ranks\S* 2.0$", metrics, re.MULTILINE)
    assert re.search(r"^grapevine_train_loss\S* 1.5$", metrics, re.MULTILINE)
    assert small.results() + large.results() == [None] * 3
    assert "the other sites have ended the run" in large.output


def _rates_of_site(batch_size: int, address: str) -> tuple[list[float], float]:
    """Return the learning rate during each step, and the one that the loop sees afterwards."""
    optimizer, used = torch.optim.SGD((model := network()).parameters(), 0.01), []
    optimizer.register_step_post_hook(lambda *_: used.append(optimizer.param_groups[0]["lr"]))
    with Gossip(model, optimizer, address, peers=2, metrics_port=-1) as gossip:
        for step in gossip.steps(80):
            time.sleep(0.02)
            train_on(model, optimizer, random_rows(gossip.seed, step, batch_size))
    return used, optimizer.param_groups[0]["lr"]


def test_the_rate_during_a_step_follows_the_measured_batch_size(group: StartGroup) -> None:
    address = free_address()
    sites = [group(0, _rates_of_site, size, address) for size in (4, 64)]
    (small, afterwards), (large, _) = (site.results()[0] for site in sites)
    assert 0 < median(small) < median(large) / 2
    assert afterwards == 0.01


def _private_site(number: int, address: str) -> Tensor:
    """Train on half of the classes. The second site uses `grapevine.join`."""
    model, own = network("plain" if number else "fsdp"), (Y % 2).eq(number).nonzero()[:, 0]
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    make: Any = grapevine.join if number else Gossip
    with make(model, optimizer, address, algorithm="dpsgd", partition="own", peers=2, metrics_port=-1):
        for step in range(60):
            train_on(model, optimizer, own[random_rows(0, step) % len(own)])
    return flat(model)


def test_a_private_site_mixes_gradients_and_moments_with_an_unchanged_script(group: StartGroup) -> None:
    address, model = free_address(), network()
    sites = [group(2 - 2 * number, _private_site, number, address) for number in range(2)]
    weights = [each for site in sites for each in site.results()]

    assert all(torch.equal(each, weights[0]) for each in weights)
    assert re.search("plan: .*mixed moments.*fast edges: mixed gradients", sites[0].output)
    nn.utils.vector_to_parameters(weights[0], model.parameters())
    assert (model(X).argmax(1) == Y).float().mean() > 0.9


def _mistakes(address: str) -> list[str]:
    def without_ddp(gossip: Gossip) -> None:
        train_on(model, optimizer, random_rows(0, 0))

    def with_new_parameters(gossip: Gossip) -> None:
        optimizer.add_param_group({"params": [*model.parameters()][2:]})
        train_on(model, optimizer, torch.arange(8))

    def with_another_optimizer(gossip: Gossip) -> None:
        train_on(model, torch.optim.SGD(model.parameters()), torch.arange(8))

    errors = []
    for mistake in (without_ddp, with_new_parameters, with_another_optimizer):
        optimizer = torch.optim.SGD([*(model := network()).parameters()][:2])
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
        try:
            with Gossip(
                model, optimizer, address, scheduler=scheduler, unfreezes=[], peers=2, min_peers=1, metrics_port=-1
            ) as gossip:
                gossip.set_total(3)
                mistake(gossip)
        except ClusterError as error:
            errors.append(str(error))
    return errors


@pytest.mark.nightly
def test_a_loop_that_would_lose_its_steps_fails_on_all_ranks(group: StartGroup) -> None:
    first, second = group(2, _mistakes, free_address()).results()
    assert first == second
    expected = ["different gradients", "now trains 2.weight", "has made no step"]
    assert [text for text, error in zip(expected, first, strict=True) if text in error] == expected


def _loop_of_its_own(address: str) -> None:
    optimizer = torch.optim.SGD((model := network()).parameters(), 0.1)
    scheduler, compiled = torch.optim.lr_scheduler.LinearLR(optimizer), torch.compile(loss_of, backend="eager")
    with Gossip(model, optimizer, address, scheduler=scheduler, peers=2, min_peers=1, metrics_port=-1) as gossip:
        gossip.set_total(6)
        for _ in range(7):
            torch.autograd.backward(compiled(model, torch.arange(8)))
            optimizer.step()
            scheduler.step()


def test_a_loop_can_not_pass_its_schedule_and_an_unknown_batch_is_reported(group: StartGroup) -> None:
    site = group(0, _loop_of_its_own, free_address())
    site.wait_for("warning: this site can't measure its batch size")
    site.wait_for("could pass the end of its schedule")


def test_a_site_under_grapevine_run_is_refused(machine: Start, tmp_path: Path) -> None:
    """Two engines would otherwise change one model."""
    (tmp_path / "site.py").write_text(
        "import torch, grapevine\nmodel = torch.nn.Linear(1, 1)\n"
        "grapevine.Gossip(model, torch.optim.SGD(model.parameters()), '127.0.0.1:7000')"
    )
    output = machine("grapevine", "run", "--local", "1", "site.py").finish(ExitCode.CONFIG)
    assert "start it with python or torchrun" in output


def _site_with_batch_norm(number: int, address: str, offset: float) -> str:
    """Return the error that has ended the training, or ""."""
    model = nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 6))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options: dict[str, Any] = {"peers": 2, "partition": "own", "closing": "barrier", "metrics_port": -1}
    try:
        with Gossip(model, optimizer, address, **options) as gossip:
            for step in gossip.steps(220):
                rows = random_rows(gossip.seed, step, 16)
                optimizer.zero_grad()
                torch.autograd.backward(nn.functional.cross_entropy(model(X[rows] + offset * number), Y[rows]))
                optimizer.step()
    except ClusterError as error:
        return f"{ExitCode(error.code).name}: {error}"
    return ""


@pytest.mark.parametrize("offset", [5.0, pytest.param(0.0, marks=pytest.mark.nightly)])
def test_batch_norm_stops_private_sites_only_if_their_data_differ(offset: float, group: StartGroup) -> None:
    address = free_address()
    sites = [group(1, _site_with_batch_norm, number, address, offset) for number in range(2)]
    errors = [each for site in sites for each in site.results()]
    assert [each.startswith("CONFIG") and "GroupNorm" in each for each in errors] == [bool(offset)] * 2, errors
    assert offset or not any(errors)
