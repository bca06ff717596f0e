"""Sites that all-reduce their gradients, with real daemons."""

import os
import re
import signal
import sys
import time
import zlib
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.nn.utils import clip_grad_norm_

from grapevine import ClusterError, Gossip
from grapevine.launch.addresses import free_address
from grapevine.sites.daemon.gradient_log import MAX_SUMS
from tests.sites.api.groups import Group, StartGroup, X, Y, flat, loss_of, network, random_rows, rank, whole

pytestmark = [pytest.mark.slow, pytest.mark.processes]

RING: Final[dict[str, Any]] = {"algorithm": "ring-all-reduce", "metrics_port": -1}
STEPS, NUM_CHUNKS, MAX_NORM = 12, 2, 0.3
#: The layout, the ranks, the samples in one chunk of one rank, and the loss scale.
SITES: Final = (("plain", 0, 5, 4.0), ("ddp", 2, 2, 1024.0), ("fsdp", 2, 7, 0.0))
OVERFLOW: Final = 4  # the step in which the first site overflows


def _rows(step: int, chunk: int, site: int, rank: int) -> Tensor:
    return torch.arange(SITES[site][2]) + 8 * (12 * step + 6 * chunk + 2 * site + rank)


def _recipe(model: nn.Module, *, fused: bool = False) -> tuple[list[Any], list[Any]]:
    matrices, vectors = ([each for each in model.parameters() if each.dim() == dim] for dim in (2, 1))
    optimizers = [torch.optim.AdamW(matrices, 0.03, eps=1e-4, fused=fused), torch.optim.SGD(vectors, 0.1, momentum=0.9)]
    return optimizers, [torch.optim.lr_scheduler.LinearLR(each, 1.0, 0.2, STEPS) for each in optimizers]


def _exact_site(site: int, address: str, uses_chunks: bool) -> tuple[Tensor, float]:
    layout, _, _, scale = SITES[site]
    model, scaler = network(layout), GradScaler("cpu", scale or 1.0, enabled=scale > 0)
    optimizers, schedulers = _recipe(model, fused=layout == "ddp")
    with Gossip(model, optimizers, address, scheduler=schedulers, closing="barrier", peers=3, **RING) as gossip:
        for step in gossip.steps(STEPS):
            model.zero_grad()
            for chunk in gossip.chunks(NUM_CHUNKS) if uses_chunks else range(NUM_CHUNKS):
                loss = loss_of(model, _rows(step, chunk, site, rank())) / NUM_CHUNKS
                torch.autograd.backward(scaler.scale(loss * (torch.inf if (site, step) == (0, OVERFLOW) else 1)))
            if uses_chunks:
                for each in optimizers:
                    scaler.unscale_(each)
                clip_grad_norm_(model.parameters(), MAX_NORM)
            for each in optimizers:
                scaler.step(each)
            scaler.update()
            for each in schedulers:
                each.step()
    return flat(model), scaler.get_scale()


@pytest.mark.parametrize("uses_chunks", [True, False], ids=["chunks and clipping", "before the optimizers"])
def test_a_barrier_equals_one_process_with_the_summed_batch(uses_chunks: bool, group: StartGroup) -> None:
    address = free_address()
    started = [group(ranks, _exact_site, site, address, uses_chunks) for site, (_, ranks, _, _) in enumerate(SITES)]
    found = [each for site in started for each in site.results()]

    model = network()
    first, (optimizers, schedulers) = flat(model), _recipe(model)
    for step in range(STEPS):
        model.zero_grad()
        ranks = [(site, each) for site in range(step == OVERFLOW, 3) for each in range(SITES[site][1] or 1)]
        rows = [_rows(step, chunk, *each) for each in ranks for chunk in range(NUM_CHUNKS)]
        torch.autograd.backward(loss_of(model, torch.cat(rows)))
        if uses_chunks:
            assert clip_grad_norm_(model.parameters(), MAX_NORM) > MAX_NORM or step > 5
        for each in (*optimizers, *schedulers):
            each.step()
    assert (flat(model) - first).abs().max() > 0.15
    assert all(torch.equal(weights, found[0][0]) for weights, _ in found)
    assert (found[0][0] - flat(model)).abs().max() < 1e-5
    assert [scale for _, scale in found] == [2.0, 1024.0, 1024.0, 1.0, 1.0]
    assert "warning" not in "".join(site.output for site in started)


class Unusual(nn.Module):
    """Has buffers, a sparse gradient, a parameter that never gets a gradient, and one that gets it at only one site."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(16, 37), nn.BatchNorm1d(37), nn.ReLU(), nn.Linear(37, 6))
        self.table, self.unused = nn.Embedding(2, 6, sparse=True), nn.Parameter(torch.ones(3))
        self.rare, self.uses_rare = nn.Parameter(torch.zeros(6)), False

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.layers(x) + 0.1 * self.table((x[:, 0] > 0).long())
        return result + self.rare if self.uses_rare else result


def _free_site(address: str, seconds: float, uses_chunks: bool, total: int, options: dict[str, Any]) -> dict[Any, Any]:
    """Return the floats of the model and of the optimizer after each step, and the number of chunks that the site has computed."""
    model = Unusual()
    model.uses_rare, dense = seconds < 0.015, [model.unused, model.rare, *model.layers.parameters()]
    adamw = torch.optim.AdamW(dense, 0.02)
    optimizers = [adamw, torch.optim.SparseAdam([model.table.weight], 0.01)]
    scheduler, found = torch.optim.lr_scheduler.LinearLR(adamw, 1.0, 0.1, total), dict[Any, Any]({"chunks": 0})
    with Gossip(model, optimizers, address, scheduler=scheduler, **RING, **options) as gossip:
        for step in gossip.steps(total):
            model.zero_grad()
            for chunk in gossip.chunks(4) if uses_chunks else range(4):
                torch.autograd.backward(loss_of(model, random_rows(gossip.seed + chunk, step)) / 4)
                time.sleep(seconds)
                found["chunks"] += 1
            clip_grad_norm_(model.layers.parameters(), MAX_NORM)
            for each in optimizers:
                each.step()
            scheduler.step()
            with gossip.mean() as has_mean:
                assert has_mean
            floats = [each for each in model.state_dict().values() if each.is_floating_point()]
            moments = [each["exp_avg_sq"] for each in map(adamw.state.get, dense) if each]
            found[gossip.step] = torch.cat([each.flatten() for each in (*floats, *moments)])
            sys.stdout.write(f"step {gossip.step}: {zlib.crc32(found[gossip.step].numpy().data)}\n")
    assert model.unused.grad is None
    accuracy = (model.eval()(X).argmax(1) == Y).float().mean()
    return found | {"final": torch.cat([each.flatten() for each in model.parameters()]).detach(), "accuracy": accuracy}


def _check_equal(one: dict[Any, Any], other: dict[Any, Any], least: int) -> None:
    steps = [each for each in one.keys() & other.keys() if isinstance(each, int)]
    assert len(steps) >= least
    # The last step of a site can follow the end of the run.
    assert [step for step in sorted(steps)[:-1] if not torch.equal(one[step], other[step])] == []
    assert torch.equal(one["final"], other["final"])
    assert one["accuracy"] > 0.85


@pytest.mark.parametrize(
    ("uses_chunks", "seconds", "options"),
    [(True, 0.04, {"compress": True}), (False, 0.04, {}), pytest.param(True, 0.2, {}, marks=pytest.mark.nightly)],
    ids=["chunks and compression", "no chunks", "chunks that are too long"],
)
def test_a_slow_site_keeps_the_weights_and_moments_of_the_fast_one(
    uses_chunks: bool, seconds: float, options: dict[str, Any], group: StartGroup
) -> None:
    address = free_address()
    sites = [group(0, _free_site, address, each, uses_chunks, 60, options | {"peers": 2}) for each in (0.01, seconds)]
    fast, slow = (site.results()[0] for site in sites)

    _check_equal(fast, slow, 40 if uses_chunks else 5)
    assert slow["chunks"] < 4 * 60 * 0.8
    assert "warning: this peer's weights" not in "".join(site.output for site in sites)


def _checksums(site: Group) -> dict[int, str]:
    return {int(step): checksum for step, checksum in re.findall(r"step (\d+): (\d+)\n", site.output)}


def _check_follows(late: Group, first: Group, after: int) -> None:
    late.wait_until(lambda: sum(step > after for step in _checksums(late).keys() & _checksums(first).keys()) >= 10)
    ours, theirs = _checksums(late), _checksums(first)
    assert min(ours) > 10
    assert all(theirs.get(step, checksum) == checksum for step, checksum in ours.items())
    assert "warning" not in late.output


def _join(group: StartGroup, first: Group, *arguments: object) -> Group:
    """Start another site, and check that it gets the state of the first one."""
    _check_follows(late := group(0, _free_site, *arguments), first, 0)
    return late


@pytest.mark.parametrize(
    "uses_chunks", [pytest.param(True, marks=pytest.mark.nightly), False], ids=["chunks", "no chunks"]
)
def test_a_site_joins_returns_and_catches_up_and_a_killed_run_resumes(uses_chunks: bool, group: StartGroup) -> None:
    def arguments(folder: str) -> tuple[object, ...]:
        options = {"peers": 2, "min_peers": 1, "checkpoint": folder, "checkpoint_every": 1}
        return address, 0.03, uses_chunks, 10**5, options

    address = free_address()
    (first := group(0, _free_site, *arguments("first"))).wait_for("step 11:")
    _join(group, first, *arguments("late")).kill()
    late = _join(group, first, *arguments("late"))
    pid = late.processes[0].pid
    assert pid
    os.kill(pid, signal.SIGSTOP)  # its daemon continues, but can't keep all reduced gradients
    paused_at = max(_checksums(first))
    first.wait_for(f"step {(missed := paused_at + MAX_SUMS + 8)}:")
    os.kill(pid, signal.SIGCONT)
    _check_follows(late, first, missed)
    late.kill()
    first.kill()

    address = free_address()
    (resumed := group(0, _free_site, *arguments("first"))).wait_until(lambda: _checksums(resumed))
    step, checksum = min(_checksums(resumed).items())
    assert step > 10
    # The checkpoint has a gradient that the site was about to apply.
    assert _checksums(first).get(step, checksum) == checksum


def _mixed_site(address: str, uses_chunks: bool) -> str:
    try:
        _free_site(address, 0.0, uses_chunks, 5, {"peers": 2, "closing": "barrier", "round_timeout": 5})
    except ClusterError as error:
        return str(error)
    return ""


@pytest.mark.nightly
def test_sites_with_and_without_chunks_are_refused(group: StartGroup) -> None:
    address = free_address()
    sites = [group(0, _mixed_site, address, uses_chunks) for uses_chunks in (True, False)]
    assert sum("either all sites use gossip.chunks or none" in site.results()[0] for site in sites) == 1


def _private_site(number: int, address: str) -> tuple[Tensor, list[Tensor]]:
    model, seen = network(), []
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with Gossip(model, optimizer, address, peers=2, partition="own", **RING) as gossip:
        for step in gossip.steps(5):
            model.zero_grad()
            for _ in gossip.chunks(1):
                torch.autograd.backward(loss_of(model, random_rows(number, step)))
            seen.append(clip_grad_norm_(model.parameters(), MAX_NORM))
            optimizer.step()
    return flat(model), seen


def test_private_gradients_leave_a_site_only_after_its_clipping(group: StartGroup) -> None:
    address = free_address()
    sites = [group(0, _private_site, number, address) for number in range(2)]
    found, model = [site.results()[0] for site in sites], network()
    for step in range(5):
        gradients = []
        for number in range(2):
            model.zero_grad()
            torch.autograd.backward(loss_of(model, random_rows(number, step)))
            assert clip_grad_norm_(model.parameters(), MAX_NORM).allclose(found[number][1][step])
            gradients.append([each.grad for each in model.parameters()])
        for parameter, *parts in zip(model.parameters(), *gradients, strict=True):
            parameter.data -= 0.1 * sum(parts) / 2
    assert all(weights.allclose(flat(model), atol=1e-6) for weights, _ in found)


def _local_site(address: str) -> Tensor:
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    with Gossip(model, optimizer, address, peers=2, local_steps=4, **RING) as gossip:
        for step in gossip.steps(40):
            model.zero_grad()
            torch.autograd.backward(loss_of(model, random_rows(gossip.seed, step)))
            optimizer.step()
    return whole(model(X))


def test_local_steps_average_the_models(group: StartGroup) -> None:
    address = free_address()
    sites = [group(0, _local_site, address) for _ in range(2)]
    (one,), (other,) = (site.results() for site in sites)
    assert torch.equal(one, other)
    assert (one.argmax(1) == Y).float().mean() > 0.85
