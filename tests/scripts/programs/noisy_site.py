"""DP-SGD in several styles. Arguments: the style, the number of the site, its secret, and optionally "adam".

The secret sets the gradients. The "noise" replaces them by public values, so nothing that leaves the site may depend on the secret."""

import sys
from itertools import count

import torch
from torch import nn
from torch.optim import SGD, Adam, Optimizer
from torch.utils.data import DataLoader

calls = count()
#: A test can set this before it runs the file.
USES_ADAM = globals().get("USES_ADAM", "adam" in sys.argv[4:])


def plain(parameters, lr, momentum):
    return Adam(parameters, lr) if USES_ADAM else SGD(parameters, lr, momentum)


def public(parameter):
    return (torch.arange(parameter.numel()) + next(calls)).sin().view_as(parameter)


def add_noise(optimizer, *_):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad.copy_(public(parameter))


class Subclass(SGD):
    def step(self):
        add_noise(self)
        super().step()


class Wrapper(Optimizer):
    def __init__(self, parameters, lr, momentum):
        super().__init__(parameters, {"lr": lr})
        self.inner = plain(self.param_groups[0]["params"], lr, momentum)

    def step(self):
        add_noise(self)
        self.inner.step()


class OwnRule(Optimizer):
    def __init__(self, parameters, lr, momentum):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data -= 0.1 * public(parameter)


class NoiseAfterUpdate(SGD):
    def step(self):
        before = [each.data.clone() for each in self.param_groups[0]["params"]]
        super().step()
        for parameter, old in zip(self.param_groups[0]["params"], before, strict=True):
            parameter.data.copy_(old - self.param_groups[0]["lr"] * public(parameter))


def replace_weights(optimizer, *_):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.data.copy_(public(parameter))


class PlainWrapper:
    def __init__(self, *args):
        self.inner = plain(*args)
        self.zero_grad = self.inner.zero_grad

    def step(self):
        self.inner.step()
        replace_weights(self.inner)


CLASSES = {
    "subclass": Subclass,
    "wrapper": Wrapper,
    "own_rule": OwnRule,
    "after_update": NoiseAfterUpdate,
    "warm_up": NoiseAfterUpdate,
    "plain_wrapper": PlainWrapper,
}


def train(style, site, secret):
    global calls
    calls = count(100 * site)
    model = nn.Linear(80, 80, bias=False)
    nn.init.zeros_(model.weight)
    data = torch.randn(96 // (1 + site), 80, generator=torch.Generator().manual_seed(secret))
    loader = DataLoader(data, 16)
    optimizer = CLASSES.get(style, plain)(model.parameters(), 0.1, 0.5)
    scaler = torch.amp.GradScaler("cpu", enabled=style == "scaler")
    if style == "hook":
        optimizer.register_step_pre_hook(add_noise)
    if style == "post_hook":
        optimizer.register_step_post_hook(replace_weights)
    if style == "opacus":  # the sizes of its Poisson batches are secret too
        from opacus import PrivacyEngine

        torch.manual_seed(secret)
        model, optimizer, loader = PrivacyEngine().make_private(
            module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=1.0, max_grad_norm=1.0
        )
        optimizer.add_noise = lambda: add_noise(optimizer)
    for step, batch in enumerate(loader):
        if style == "warm_up":
            optimizer.param_groups[0]["lr"] = 0.1 * step
        for rows in batch.split(4) if style == "by_hand" else [batch]:
            optimizer.zero_grad()
            scaler.scale(model(rows).mean()).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        if style in ("by_hand", "scaler"):
            add_noise(optimizer)
        scaler.step(optimizer)
        scaler.update()
    return next(model.parameters()).detach()


if __name__ == "__main__":
    train(sys.argv[1], *map(int, sys.argv[2:4]))
