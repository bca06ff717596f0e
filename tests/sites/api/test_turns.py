"""Schedulers that count epochs, optimizers that take turns, and unfrozen backbones, with real daemons."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, lr_scheduler

from grapevine import ClusterError, Gossip, register_state
from grapevine.launch.addresses import free_address
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.unfreezing import UnfrozenGradients
from tests.sites.api.groups import (
    PATIENCE_SECONDS,
    StartGroup,
    flat,
    loss_of,
    network,
    random_rows,
    rank,
    train_on,
    wrapped,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TOTAL, EPOCH = 100, 20
TWO: Final[dict[str, Any]] = {"peers": 2, "metrics_port": -1}
RING: Final[dict[str, Any]] = {"algorithm": "ring-all-reduce"}


def _slowly(step: int) -> None:
    Path(f"slow-{step}").touch()
    time.sleep(0.2)


def _quickly(step: int) -> None:
    """Stay within an epoch of the slow site, which a busy host could delay until the run has ended."""
    time.sleep(0.02)
    until = time.monotonic() + PATIENCE_SECONDS
    while step >= EPOCH + max((int(each.name[5:]) for each in Path().glob("slow-*")), default=0):
        assert time.monotonic() < until
        time.sleep(0.02)


def _in_epochs(
    address: str, before_step: Callable[[int], None], options: dict[str, Any], total: int = TOTAL
) -> dict[int, int]:
    """Return the position of the scheduler in each step."""
    optimizer, positions = SGD((model := network()).parameters(), 0.1), dict[int, int]()
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
    used: list[int] = []
    optimizer.register_step_post_hook(lambda *_: used.append(scheduler.last_epoch))
    with Gossip(model, optimizer, address, scheduler=scheduler, **TWO | options) as gossip:
        gossip.set_total(total)
        while (step := gossip.step) < total and not gossip.is_over:
            before_step(step)
            train_on(model, optimizer, random_rows(gossip.seed, step))
            positions[gossip.step - 1] = used[-1]
            if not len(positions) % EPOCH:
                scheduler.step()
    return positions


@pytest.mark.parametrize("options", [{}, pytest.param(RING, marks=pytest.mark.nightly)], ids=["dpsgd", "ring"])
def test_a_slow_site_reaches_the_last_epochs_of_its_schedule(options: dict[str, Any], group: StartGroup) -> None:
    address = free_address()
    sites = [group(0, _in_epochs, address, pace, options) for pace in (_quickly, _slowly)]
    fast, slow = (site.results()[0] for site in sites)
    assert len(slow) < 2 * EPOCH
    assert all(position <= step // EPOCH for site in (fast, slow) for step, position in site.items())
    assert slow[max(slow)] >= max(slow) // EPOCH - 1 >= 2
    assert "warning" not in "".join(site.output for site in sites)


def _resumed(address: str, options: dict[str, Any]) -> list[dict[int, int]]:
    options = options | {"min_peers": 1, "checkpoint": "saved"}
    return [_in_epochs(address, lambda step: None, options, total) for total in (50, 55)]


@pytest.mark.nightly
@pytest.mark.parametrize("options", [{}, RING], ids=["dpsgd", "ring"])
def test_a_checkpoint_has_the_epoch_of_a_schedule(options: dict[str, Any], group: StartGroup) -> None:
    ((_, resumed),) = group(0, _resumed, free_address(), options).results()
    assert resumed == dict.fromkeys(range(50, 55), 2)


def _gan(
    address: str, seconds: float, order: list[int], phase: int | None, options: dict[str, Any]
) -> tuple[Tensor, list[float], int]:
    """Return the weights, the updates of each optimizer, and the iterations. With a `phase`, the loop counts these itself."""
    first, _, last = (model := network()).children()
    optimizers, count = [Adam(each.parameters(), 0.01) for each in (first, last)], 0
    with Gossip(model, optimizers, address, **TWO | options) as gossip:
        for count, step in enumerate(gossip.steps(TOTAL), 1):
            time.sleep(seconds)
            model.zero_grad()
            torch.autograd.backward(loss_of(model, random_rows(gossip.seed, step)))
            for number in order:
                if not (number and (step if phase is None else count + phase) % 5):
                    optimizers[number].step()
    return flat(model), [float(next(iter(each.state.values()))["step"]) for each in optimizers], count


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("seconds", "order", "phases", "options"),
    [
        (0.05, [0, 1], (None, None), {}),
        (0.05, [1, 0], (None, None), {"compress": True}),
        (0.01, [1, 0], (0, 2), {"closing": "barrier"}),
        (0.01, [0, 1], (0, 2), {"partition": "own"}),
    ],
    ids=["slow", "generator first", "other phases", "private"],
)
def test_a_ring_steps_a_generator_as_often_as_one_process(
    seconds: float, order: list[int], phases: tuple[Any, Any], options: dict[str, Any], group: StartGroup
) -> None:
    address = free_address()
    sites = [
        group(0, _gan, address, each, order, phase, RING | options)
        for each, phase in zip((0.01, seconds), phases, strict=True)
    ]
    (weights, (critic, generator), _), (others, *_) = (site.results()[0] for site in sites)
    assert torch.equal(weights, others)
    assert critic == pytest.approx(TOTAL, abs=3)
    assert generator == pytest.approx(TOTAL / 5, abs=3)
    assert "differed" not in "".join(site.output for site in sites)


def _finetuned(address: str, layout: str, unfrozen_at: int, options: dict[str, Any]) -> tuple[Tensor, bool]:
    """Also return whether the backbone has changed."""
    backbone, _, head = (inner := network()).children()
    before, model = flat(backbone.requires_grad_(False)), wrapped(inner, layout)
    optimizer = Adam((model if options == RING else head).parameters(), 0.01)
    named = backbone if "partition" in options else None
    with Gossip(model, optimizer, address, closing="barrier", unfreezes=named, **TWO | options) as gossip:
        for step in gossip.steps(30):
            backbone.requires_grad_(step >= unfrozen_at)
            if step == unfrozen_at and options != RING:
                optimizer.add_param_group({"params": backbone.parameters()})
            train_on(model, optimizer, random_rows(gossip.seed + rank(), step))
    return flat(model), not torch.allclose(flat(backbone), before, atol=0.01)


@pytest.mark.nightly
@pytest.mark.parametrize("options", [{}, RING, {"partition": "own"}], ids=["dpsgd", "ring", "private"])
def test_sites_unfreeze_a_backbone_at_different_steps(options: dict[str, Any], group: StartGroup) -> None:
    address = free_address()
    sites = [group(2, _finetuned, address, *each, options) for each in (("ddp", 5), ("fsdp", 15))]
    ranks = [each for site in sites for each in site.results()]
    assert all(has_changed and torch.equal(weights, ranks[0][0]) for weights, has_changed in ranks)
    assert "differed" not in "".join(site.output for site in sites)


def _restarted(address: str) -> list[float]:
    """Resume a run after its backbone was unfrozen. Return the number of updates in the state of each parameter."""
    for total in (10, 12):
        backbone, _, head = (model := network()).children()
        optimizer, options = Adam(head.parameters()), dict[str, Any](TWO, min_peers=1, checkpoint="saved")
        backbone.requires_grad_(False)
        with Gossip(model, optimizer, address, **options) as gossip:
            for step in gossip.steps(total):
                if step >= 4 and not backbone.weight.requires_grad:
                    optimizer.add_param_group({"params": backbone.requires_grad_().parameters()})
                train_on(model, optimizer, random_rows(0, step))
    return [float(optimizer.state[each]["step"]) for each in model.parameters()]


@pytest.mark.nightly
def test_an_unfrozen_backbone_resumes_with_its_state(group: StartGroup) -> None:
    assert group(0, _restarted, free_address()).results() == [[8, 8, 12, 12]]


def _unfrozen_unseen(
    address: str, layout: str, options: dict[str, Any], is_named: bool, shift: float = 0.0
) -> str | tuple[int, Tensor, list[float]]:
    """Unfreeze a backbone in step 4, unseen by the search. Return the error, or the first step, the weights and their updates."""
    backbone, _, head = (inner := network()).children()
    backbone.requires_grad_(False).get_parameter("weight").add_(shift)
    model = wrapped(inner, layout)
    optimizer = Adam(head.parameters(), 0.01)
    register_state("counts", {})  # the exchange then follows `zero_grad`
    add_group = partial(optimizer.add_param_group, {"params": backbone.parameters()})
    calls: list[Callable[[], object]] = [backbone.requires_grad_, add_group]
    if "algorithm" in options:
        calls.pop()()
    options = TWO | options | {"checkpoint": "saved", "unfreezes": backbone if is_named else None}
    try:
        with Gossip(model, optimizer, address, **options) as gossip:
            first = gossip.step
            for step in gossip.steps(10):
                while step >= 4 and calls:
                    calls.pop()()
                torch.autograd.backward(loss_of(model, torch.arange(8) + 8 * step + 100 * gossip.site))
                optimizer.step()
                optimizer.zero_grad()
    except ClusterError as error:
        return str(error)
    return first, flat(model), [float(optimizer.state[each]["step"]) for each in model.parameters()]


@pytest.mark.parametrize(
    ("ranks", "layout", "options"),
    [
        (0, "plain", {}),
        pytest.param(2, "fsdp", {}, marks=pytest.mark.nightly),
        pytest.param(2, "ddp", RING, marks=pytest.mark.nightly),
    ],
    ids=["plain", "fsdp", "ring"],
)
def test_a_run_that_stops_for_unnamed_weights_continues_with_them(
    ranks: int, layout: str, options: dict[str, Any], group: StartGroup
) -> None:
    start = partial(group, ranks, _unfrozen_unseen, free_address(), layout, options | {"min_peers": 1})
    assert all("now trains 0.weight" in each for each in start(False).results())
    if ranks:  # this start has moved the checkpoints, but writes none
        assert "other values in the frozen weight Sequential.0.weight" in start(True, 1.0).results()[0]
    first, weights, updates = start(True).results()[0]

    backbone = next((alone := network()).children())
    optimizer = Adam(alone.parameters(), 0.01)
    for step in range(10):
        backbone.requires_grad_(step > 4)  # the stop discards its first update
        train_on(alone, optimizer, torch.arange(8) + 8 * step)
    assert (first, updates) == (5, [5, 5, 10, 10])
    torch.testing.assert_close(weights, flat(alone))


@pytest.mark.nightly
@pytest.mark.parametrize(
    "options", [{}, RING, {"partition": "own"}, {"algorithm": "ring-all-reduce", "partition": "own"}], ids=str
)
def test_two_sites_continue_after_the_stop_for_unnamed_weights(options: dict[str, Any], group: StartGroup) -> None:
    start = partial(group, 0, _unfrozen_unseen, free_address(), "plain", options | {"closing": "barrier"})
    assert all("now trains 0.weight" in site.results()[0] for site in [start(False), start(False)])
    (first, weights, _), (_, others, _) = (site.results()[0] for site in [start(True), start(True)])
    assert first == 5
    assert torch.equal(weights, others)
    assert not torch.allclose(weights[:16], flat(network())[:16], atol=1e-3)


def _refusal(address: str) -> str:
    backbone, _, head = (model := network()).children()
    try:
        with Gossip(model, SGD(head.parameters()), address, unfreezes=backbone, **TWO | RING):
            return ""
    except ClusterError as error:
        return str(error)


@pytest.mark.nightly
def test_a_ring_refuses_a_later_parameter_group_before_the_training(group: StartGroup) -> None:
    assert "the optimizer needs 0.weight from the start" in group(0, _refusal, free_address()).results()[0]


def _with_input_gradients(address: str, **options: Any) -> str:
    """Train only a bias, in a block that seems to unfreeze weights. Return the first step, or the error."""
    optimizer = SGD((model := network().requires_grad_(False)).parameters(), 0.1)
    [*model.parameters()][-1].requires_grad_()
    try:
        with Gossip(model, optimizer, address, checkpoint="saved", min_peers=1, **TWO | options) as gossip:
            first = gossip.step
            for _ in gossip.steps(3):
                x = torch.ones(1, 16)
                model(x.requires_grad_()).sum().backward()
                optimizer.step()
    except ClusterError as error:
        return str(error)
    return str(first)


def _resumed_after_a_false_alarm(address: str) -> list[str]:
    return [_with_input_gradients(address, unfreezes=each) for each in ((), None)]


@pytest.mark.nightly
def test_a_checkpoint_without_the_frozen_weights_resumes_after_a_false_alarm(group: StartGroup) -> None:
    site = group(0, _resumed_after_a_false_alarm, free_address())
    assert site.results() == [["0", "3"]]
    assert "without the frozen weights" in site.output


def _with_personal_head(address: str) -> bool:
    """Return whether the site sends its head."""
    backbone, _, head = (model := network()).children()
    optimizer, personal = SGD(backbone.parameters()), SGD([next(head.parameters())])
    with Gossip(model, optimizer, address, partition="own", min_peers=1, **TWO) as gossip:
        personal.add_param_group({"params": head.bias})
        return gossip._own.leader.model.message.num_params > len(flat(backbone))


@pytest.mark.nightly
def test_a_private_site_does_not_mix_a_personal_head(group: StartGroup) -> None:
    site = group(0, _with_personal_head, free_address())
    assert site.results() == [False]
    assert "sends only those that you name" in site.output


def _clipped_gradients() -> None:
    """Compare the gradients after each backward pass with those of the whole batch."""
    backbone = next((inner := network()).children()).requires_grad_(False)
    model, alone = nn.parallel.DistributedDataParallel(inner), network()
    unfrozen = UnfrozenGradients(Ranks(), inner, [*backbone.parameters()])
    assert not any(each.requires_grad for each in backbone.parameters())
    backbone.requires_grad_()
    for rows in torch.arange(32).view(2, 2, 2, 4):  # steps, micro-batches, ranks
        with model.no_sync():
            torch.autograd.backward(loss_of(model, rows[0, rank()]))
        torch.autograd.backward(loss_of(model, rows[1, rank()]))
        torch.autograd.backward(2 * loss_of(alone, rows.flatten()))
        for each in (model, alone):
            torch.nn.utils.clip_grad_norm_(each.parameters(), 0.1)
        unfrozen.before_update([*model.parameters()])
        torch.testing.assert_close(*([each.grad for each in one.parameters()] for one in (model, alone)))
        for each in (model, alone):
            each.zero_grad()


def test_the_ranks_of_ddp_clip_the_mean_gradient_of_unfrozen_weights(group: StartGroup) -> None:
    assert group(2, _clipped_gradients).results() == [None, None]
