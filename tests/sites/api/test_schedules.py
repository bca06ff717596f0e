"""Schedulers and optimizers follow the run. The loops here have the real hooks, and a leader that replays the records of a faster site."""

import inspect
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.optim import SGD, lr_scheduler

from grapevine import ClusterError
from grapevine.checkpoints.state_files import StateWriter
from grapevine.members.loop_progress import LoopProgress, packed_positions, positions_in
from grapevine.sites.api.loop_steps import LoopSteps
from grapevine.sites.api.position import Position
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.schedule import Schedule
from grapevine.sites.api.site_state import SiteState
from grapevine.sites.api.unfreezing_code import foreseen, names_in_block, names_in_hooks
from grapevine.sites.channel.gossip import MixedModel, SiteStanding
from grapevine.sites.protocol.site_standing import scheduled_ahead
from tests.sites.api.groups import network, train_on

TOTAL, EPOCH = 120, 20
type Records = dict[int, tuple[int, ...]]


class Site:
    """A rank without a daemon. The run makes `pace(step)` steps in each of its own, and has the `records` of another site.

    Attributes:
        records: What this site has published, by step.
        rates: The learning rate of each update of the first optimizer, by step.
    """

    def __init__(
        self,
        make: Callable[[list[SGD]], Sequence[Any]] = lambda _: (),
        records: Records | None = None,
        pace: Callable[[int], int] = lambda _: 1,
        *,
        first: int = 0,
        num_optimizers: int = 1,
        is_passed: bool = True,
    ) -> None:
        model = nn.ModuleList(nn.Linear(1, 1) for _ in range(num_optimizers))
        self.optimizers = [SGD(each.parameters(), 1.0) for each in model]
        self.schedulers, self.records, self.rates = (
            make(self.optimizers),
            dict[int, tuple[int, ...]](),
            dict[int, float](),
        )
        self._others, self._pace, self._run_step = records or {}, pace, first
        self.position = Position(0, Schedule(self.schedulers if is_passed else ()))
        self.position.schedule.complete(self.optimizers)
        self.position.begin(first, self._reply(), keeps_training=False)
        self._leader = Mock(after_step=self._after_step, before_step=self._before_step)
        replica = Replica(model, self.optimizers)
        own = Mock(ring=None, daemon=None, mixes_gradients=False, ranks=Ranks(), replica=replica, leader=self._leader)
        own.states.has_objects, own.signals.held = False, 0
        self.loop = LoopSteps(model, own, self.position, Mock(new_classes=tuple), Mock(), Mock())

    def _before_step(self, optimizer: SGD, number: int) -> None:
        if not number:
            self.rates[self.position.step] = optimizer.param_groups[0]["lr"]

    def _after_step(self, step: int, total: float) -> MixedModel:
        self.records[step] = self._leader.update_facts.call_args.kwargs["scheduled"]
        self._run_step = min(self._run_step + self._pace(self._run_step), TOTAL)
        return self._reply()

    def _reply(self) -> MixedModel:
        return MixedModel(standing=SiteStanding(self._run_step, scheduled=self._others.get(self._run_step, ())))

    def steps(self) -> Iterator[int]:
        self.position.set_total(TOTAL)
        return self.loop.iterate(TOTAL)

    def without_steps(self) -> Iterator[int]:
        self.position.set_total(TOTAL)
        while (step := self.position.read()) < TOTAL:
            yield step


def _cycle(length: int) -> Callable[[list[SGD]], list[Any]]:
    return lambda optimizers: [lr_scheduler.OneCycleLR(each, 1.0, total_steps=length) for each in optimizers]


def _halving(optimizers: list[SGD]) -> list[Any]:
    return [lr_scheduler.ExponentialLR(optimizers[0], 0.5)]


def _warm_up_and_halving(optimizers: list[SGD]) -> list[Any]:
    warm_up = [
        lr_scheduler.LinearLR(optimizers[0], 0.1, total_iters=50),
        lr_scheduler.ExponentialLR(optimizers[0], 0.99),
    ]
    return [*_halving(optimizers), lr_scheduler.ChainedScheduler(warm_up)]


def _in_epochs(site: Site) -> Site:
    """Step the first scheduler after each of the site's own epochs, and any other one after each step."""
    for number, _ in enumerate(site.without_steps(), 1):
        site.optimizers[0].step()
        for each in site.schedulers[number % EPOCH > 0 :]:
            each.step()
    return site


def _in_intervals(site: Site) -> Site:
    for _ in site.steps():
        site.optimizers[0].step()
        if site.position.intervals.is_due(None, EPOCH, site.position.step):
            site.schedulers[0].step()
        for each in site.schedulers[1:]:
            each.step()
    return site


def _check_rates(site: Site, alone: Site, lag: int = 1) -> None:
    for step, rate in site.rates.items():
        assert rate in [pytest.approx(alone.rates[max(step - each, 0)]) for each in range(lag + 1)], step


@pytest.mark.parametrize("first", [0, 50])
@pytest.mark.parametrize("pace", [2, 3, 10])
@pytest.mark.parametrize("make", [_halving, _cycle(TOTAL // EPOCH)], ids=["halving", "cycle"])
@pytest.mark.parametrize("train", [_in_epochs, _in_intervals])
def test_a_scheduler_that_counts_epochs_follows_the_fastest_site(train: Any, make: Any, pace: int, first: int) -> None:
    fast = train(Site(make))
    slow = train(Site(make, fast.records, lambda _: pace, first=first))
    assert len({*fast.rates.values()}) == TOTAL // EPOCH
    assert max(slow.rates) >= TOTAL - pace
    _check_rates(slow, fast)


@pytest.mark.parametrize("num_optimizers", [1, 2])
@pytest.mark.parametrize("loop", [Site.steps, Site.without_steps])
@pytest.mark.parametrize("interval", [1, EPOCH])
def test_a_jump_before_the_first_record_moves_only_a_scheduler_that_counts_steps(
    interval: int, loop: Any, num_optimizers: int
) -> None:
    site = Site(_halving, None, lambda _: 3, num_optimizers=num_optimizers)
    for number, _ in enumerate(itertools.islice(loop(site), 4), 1):
        for each in site.optimizers:
            each.step()
        if not number % interval:
            site.schedulers[0].step()
    assert site.rates == {step: 0.5 ** (step // interval) for step in site.rates}
    assert max(site.rates) > 3


def test_taking_back_one_scheduler_keeps_the_steps_of_another_one() -> None:
    fast = _in_epochs(Site(_warm_up_and_halving))
    _check_rates(_in_epochs(Site(_warm_up_and_halving, fast.records, lambda _: 4, first=5)), fast, lag=0)


def test_a_scheduler_that_the_script_has_left_out_follows_too() -> None:
    fast = _in_epochs(Site(_halving, is_passed=False))
    _check_rates(_in_epochs(Site(_halving, fast.records, lambda _: 3, is_passed=False)), fast)


@pytest.mark.parametrize("pace", [5, 10])
@pytest.mark.parametrize("lost_at", [50, 70, 90])
def test_a_slow_site_continues_the_schedule_of_a_lost_one(lost_at: int, pace: int) -> None:
    fast = _in_epochs(Site(_halving))
    records = {step: each for step, each in fast.records.items() if step <= lost_at}
    _check_rates(_in_epochs(Site(_halving, records, lambda step: pace if step < lost_at else 1)), fast, lag=EPOCH - 1)


def test_without_a_total_a_slow_site_stays_inside_its_schedule() -> None:
    make = _cycle(TOTAL // EPOCH)
    slow = Site(make, _in_epochs(Site(make)).records, lambda _: 4)
    for _ in range(TOTAL // EPOCH):
        for _ in range(EPOCH):
            slow.optimizers[0].step()
        slow.schedulers[0].step()
    assert slow.schedulers[0].last_epoch == TOTAL // EPOCH


def test_without_a_total_a_scheduler_that_counts_steps_is_refused() -> None:
    site = Site(_halving)
    for _ in range(3):
        site.optimizers[0].step()
        site.schedulers[0].step()
    with pytest.raises(ClusterError, match="set_total"):
        site.optimizers[0].step()


def test_a_slow_site_gets_the_reductions_of_a_plateau() -> None:
    def train(site: Site) -> Site:
        for number, _ in enumerate(site.steps(), 1):
            site.optimizers[0].step()
            if not number % EPOCH:
                site.schedulers[0].step(1.0)
        return site

    def make(optimizers: list[SGD]) -> list[Any]:
        return [lr_scheduler.ReduceLROnPlateau(optimizers[0], factor=0.5, patience=1)]

    fast = train(Site(make))
    assert fast.rates[TOTAL - 1] == 0.25
    _check_rates(train(Site(make, fast.records, lambda _: 7)), fast)


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("pace", [1, 3])
@pytest.mark.parametrize("loop", [Site.steps, Site.without_steps])
def test_steps_that_a_scaler_skips_count(loop: Any, pace: int) -> None:
    alone, site = (
        _in_epochs(Site(lambda each: [lr_scheduler.StepLR(each[0], TOTAL, 1.0), *_cycle(TOTAL)(each)])),
        Site(_cycle(TOTAL), None, lambda _: pace),
    )
    for number, step in enumerate(loop(site)):
        if number not in (0, 1, 2, 10) and step < TOTAL - 1:
            site.optimizers[0].step()
        site.schedulers[0].step()
    assert site.schedulers[0].last_epoch == TOTAL
    _check_rates(site, alone, lag=0)


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("pace", [1, 2, 5, 7])
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("loop", [Site.steps, Site.without_steps])
def test_a_generator_keeps_its_share_of_the_steps(loop: Any, order: Sequence[int], pace: int) -> None:
    site, runs = Site(_cycle(TOTAL), None, lambda _: pace, num_optimizers=2), [0, 0]
    for step in itertools.islice(loop(site), 2 * TOTAL):
        for number in (each for each in order if not each or step % 5 == 0):
            site.optimizers[number].step()
            runs[number] += 1
        for each in site.schedulers:
            each.step()
    assert site.position.read() == TOTAL
    assert runs[0] <= TOTAL / pace + 12
    assert abs(runs[1] - runs[0] / 5) <= 1.5
    assert [each.last_epoch for each in site.schedulers] == [TOTAL] * 2


@pytest.mark.parametrize("order", [(0, 0, 0, 1), (1, 0, 0, 0)])
@pytest.mark.parametrize("loop", [Site.steps, Site.without_steps])
def test_the_inner_loop_of_a_critic_is_one_step(loop: Any, order: Sequence[int]) -> None:
    site, num_iterations = Site(num_optimizers=2), 0
    for _ in loop(site):
        num_iterations += 1
        for number in order:
            site.optimizers[number].step()
    assert num_iterations == TOTAL


@pytest.mark.parametrize("loop", [Site.steps, Site.without_steps])
def test_an_optimizer_that_pauses_does_not_hold_a_slow_site(loop: Any) -> None:
    site = Site(pace=lambda _: 3, num_optimizers=2)
    for step in loop(site):
        for each in site.optimizers[: 1 + (step >= 90)]:
            each.step()
    assert len(site.records) <= math.ceil(TOTAL / 3) + 1


def test_only_sites_that_are_ahead_move_a_scheduler() -> None:
    others = [LoopProgress(steps=steps, scheduled=packed_positions({7: at})) for steps, at in ((4, 9), (5, 1), (8, 2))]
    assert positions_in(scheduled_ahead(LoopProgress(steps=5), others)) == {7: 2}


def test_a_restarted_site_keeps_the_state_of_a_backbone_until_it_unfreezes_it() -> None:
    def states_of(model: nn.Module, optimizer: Any) -> SiteState:
        return SiteState(Replica(model, [optimizer], next(model.children())), Ranks())

    train_on(model := network(), optimizer := torch.optim.Adam(model.parameters()), torch.arange(8))
    (saved := states_of(model, optimizer)).read_scheduled = lambda: (7,)
    backbone, _, head = (restarted := network()).children()
    backbone.requires_grad_(False)
    loaded = states_of(restarted, new := torch.optim.Adam(head.parameters()))
    loaded.restore(saved.read(StateWriter()))
    saved.close()
    loaded.close()

    assert (len(new.state_dict()["state"]), loaded.scheduled) == (2, (7,))
    new.add_param_group({"params": backbone.parameters()})
    loaded.complete(new)
    for ours, theirs in zip(restarted.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(new.state[ours], optimizer.state[theirs])


class Block:
    def __enter__(self) -> set[str]:
        return names_in_block((frame := inspect.currentframe()) and frame.f_back)

    def __exit__(self, *_: object) -> None:
        pass


def _unfreeze(model: nn.Module) -> None:
    for each in model.parameters():
        each.requires_grad = True


class Hooks:
    def on_fit_start(self, optimizer: SGD) -> None:
        optimizer.add_param_group({})

    def on_train_epoch_start(self, model: nn.Module) -> None:
        self._thaw(model)

    def _thaw(self, model: nn.Module) -> None:
        _unfreeze(model)


def _attack(model: nn.Module, x: Any) -> None:
    x.requires_grad = True
    model(x).sum().backward()
    x.grad.sign()


def _penalize(model: nn.Module, real: Any, fake: Any) -> None:
    mixed = (real + fake).to("cpu").requires_grad_()
    torch.autograd.grad(model(real.requires_grad_()).sum(), inputs=[real])
    model(mixed + fake.detach().requires_grad_(True))


def _unfreeze_and_read(model: nn.Module) -> None:
    for _, each in model.named_parameters():
        assert each.grad is None
        each.requires_grad_()


def test_the_gradient_of_an_input_is_no_unfreezing() -> None:
    (model := nn.Linear(9, 9)).weight.requires_grad_(False)
    with Block() as of_inputs:
        _attack(model, torch.ones(9))
        _penalize(model, torch.ones(9), torch.ones(9))
    with Block() as of_weights:
        _unfreeze_and_read(nn.Linear(1, 1))
    assert [bool(foreseen(model, [SGD(model.parameters())], each)) for each in (of_inputs, of_weights)] == [False, True]


@pytest.mark.parametrize("head", ["head", "lora_A"])
def test_frozen_weights_are_mixed_only_if_the_loop_can_unfreeze_them(head: str) -> None:
    model = nn.ModuleDict({"backbone": nn.Linear(9, 9).requires_grad_(False), head: nn.Linear(1, 1)})
    whole, of_head = SGD(model.parameters()), SGD(model[head].parameters())
    with Block() as reading:
        assert model[head].weight.requires_grad
        model["backbone"].requires_grad_(False)
    with Block() as unfreezing:
        _unfreeze(nn.Linear(1, 1))
    with Block() as adding:
        sgd = SGD(nn.Linear(1, 1).parameters())
        sgd.add_param_group({"params": nn.Linear(1, 1).parameters()})

    loops = reading, unfreezing, names_in_hooks([Hooks(), model]), adding
    found = [[bool(foreseen(model, [each], names)) for names in loops] for each in (whole, of_head)]
    assert found == ([[False, True, True, True], [False, False, False, True]] if head == "head" else [[False] * 4] * 2)
