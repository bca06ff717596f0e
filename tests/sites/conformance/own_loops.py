"""Recipes with `grapevine.Gossip`."""

import itertools
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, softplus
from torch.optim import SGD, Adam, Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, OneCycleLR
from torch.optim.swa_utils import AveragedModel

import grapevine
from grapevine.gossip.ending import GRACE_SECONDS
from tests.sites.api.groups import X, Y, flat, network
from tests.sites.conformance.optimizers import MasterSGD, ScheduleFreeSGD
from tests.sites.conformance.places import STEPS, Outcome, Place, accuracy


def _loss(place: Place, model: nn.Module) -> Tensor:
    x, y = place.draw()
    return cross_entropy(model(x.to(next(model.parameters()).dtype)).float(), y)


def _step(place: Place, model: nn.Module, *optimizers: Optimizer, slowdown: int = 1) -> None:
    place.compute(slowdown=slowdown)
    model.zero_grad()
    torch.autograd.backward(_loss(place, model))
    for each in optimizers:
        each.step()


def master_weights(place: Place) -> Outcome:
    optimizer = MasterSGD((model := network().bfloat16()).parameters(), 0.2)
    with place.gossip(model, optimizer) as gossip:
        for _ in gossip.steps(STEPS):
            _step(place, model, optimizer)
    return place.outcome(model)


def schedule_free(place: Place) -> Outcome:
    optimizer = ScheduleFreeSGD((model := network()).parameters())
    with place.gossip(model, optimizer) as gossip:
        for number, _ in enumerate(gossip.steps(STEPS)):
            _step(place, model, optimizer)
            if number == 20:
                with gossip.mean():
                    optimizer.eval()
                    accuracy(model)
                    optimizer.train()
    optimizer.eval()
    return place.outcome(model)


def ema(place: Place) -> Outcome:
    optimizer = Adam((model := network()).parameters(), 0.01)
    average = AveragedModel(model, avg_fn=lambda old, new, _: old.lerp(new, 0.1))
    grapevine.register_state("ema", average)
    with place.gossip(model, optimizer) as gossip:
        for _ in gossip.steps(STEPS):
            _step(place, model, optimizer)
            average.update_parameters(model)
    return place.outcome(average.module)


def two_schedules(place: Place) -> Outcome:
    first, _, last = (model := network()).children()
    optimizers = [Adam(first.parameters(), 0.01), SGD(last.parameters(), 0.1)]
    schedulers = [LinearLR(optimizers[0], 1.0, 0.0, STEPS), CosineAnnealingLR(optimizers[1], STEPS)]
    with place.gossip(model, optimizers, scheduler=schedulers) as gossip:
        for step in gossip.steps(STEPS):
            place.note_rates(step, *optimizers)
            _step(place, model, *optimizers, slowdown=2)
            for each in schedulers:
                each.step()
    return place.outcome(model)


def skipped_float16_steps(place: Place) -> Outcome:
    optimizer = Adam((model := network()).parameters())
    scheduler, scaler = OneCycleLR(optimizer, 0.02, total_steps=STEPS), torch.amp.GradScaler("cpu", 2.0**22)
    with place.gossip(model, optimizer, scheduler=scheduler) as gossip:
        for step in gossip.steps(STEPS):
            place.compute(slowdown=2)
            place.note_rates(step, optimizer)
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.float16):
                loss = _loss(place, model)
            torch.autograd.backward(scaler.scale(loss))
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
    return place.outcome(model, has_skipped=scaler.get_scale() < 2.0**22)


def gan(place: Place) -> Outcome:
    """The critic also classifies the real samples. The generator learns the mean of all classes, in every fifth step."""
    critic, generator = network(), nn.Linear(4, 16)
    nn.init.constant_(generator.bias, 2.0)
    optimizers = [Adam(critic.parameters(), 0.01), Adam(generator.parameters(), 0.05)]
    with place.gossip(nn.ModuleList([critic, generator]), optimizers) as gossip:
        for step in gossip.steps(2 * STEPS):
            place.compute()
            (x, y), fake = place.draw(), generator(torch.randn(place.batch_size, 4))
            critic.zero_grad()
            realness = softplus(-critic(x).logsumexp(1)) + softplus(critic(fake.detach()).logsumexp(1))
            torch.autograd.backward(cross_entropy(critic(x), y) + 0.1 * realness.mean())
            optimizers[0].step()
            if step % 5 == 0:
                generator.zero_grad()
                matching = (fake.mean(0) - x.mean(0)).square().mean()
                torch.autograd.backward(matching + 0.01 * softplus(-critic(fake).logsumexp(1)).mean())
                optimizers[1].step()
    error = (generator.bias - X.mean(0)).square().mean().sqrt()
    outcome = place.outcome(critic, has_learned_the_mean=bool(error < 1.0))
    return outcome._replace(weights=torch.cat([outcome.weights, flat(generator)]))


def unfrozen_backbone(place: Place) -> Outcome:
    """The backbone is too narrow for its random features to suffice."""
    torch.manual_seed(0)
    model = nn.Sequential(backbone := nn.Linear(16, 4).requires_grad_(False), head := nn.Linear(4, 6))
    optimizer = Adam(head.parameters(), 0.02)
    with place.gossip(model, optimizer) as gossip:
        for step in gossip.steps(2 * STEPS):
            if step >= STEPS // 4 and not backbone.weight.requires_grad:
                optimizer.add_param_group({"params": backbone.requires_grad_().parameters()})
            _step(place, model, optimizer)
    return place.outcome(model)


def stopped_early(place: Place, *, ends_run: bool) -> Outcome:
    """The second site stops. The weight decay makes the first one forget its classes within a second."""
    optimizer = Adam((model := network()).parameters(), 0.03, weight_decay=0.01)
    with place.gossip(model, optimizer) as gossip:
        for step in gossip.steps(10**6):
            if step == STEPS + 1:  # a busy computer may need this time to notice the end
                time.sleep(GRACE_SECONDS / 2)
            _step(place, model, optimizer)
            if step >= STEPS and place.site != 0:
                if ends_run and place.options:
                    gossip.end_run()
                break
            if Path("left").exists():
                break
    if place.site:
        Path("left").touch()
    return place.outcome(model)


def shorter_loop(place: Place) -> Outcome:
    """The second site leaves after a few steps, so the first one has all classes."""
    optimizer = SGD((model := network()).parameters(), 0.02)
    rows = place.rows if place.site else torch.arange(len(X))
    with place.gossip(model, optimizer):
        for _ in itertools.repeat(None, 5 if place.site else 3 * STEPS):
            place.compute()
            optimizer.zero_grad()
            batch = rows[torch.randint(len(rows), (16,))]
            torch.autograd.backward(cross_entropy(model(X[batch]), Y[batch]))
            optimizer.step()
    return place.outcome(model)
