"""Tests that neighbours average the gradients of their scripts before the optimizer: with common data before clipping, else after it."""

import math
import runpy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim import LBFGS, SGD, AdamW

from grapevine.allreduce.pending import ABSENT, PRESENT
from grapevine.assembly.parts import make_schedule
from grapevine.gossip.mixing.neighbor_gradients import KEPT_ROUNDS, NeighborGradients
from grapevine.options.config import validated
from grapevine.options.scripts import read_options
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.gradient_mixing import exchanges_gradients
from grapevine.system.exit_codes import ConfigError
from grapevine.wire.compression import FP32, wire_format
from grapevine.wire.wire_dtype import WireDtype
from tests.scripts.gossip.runs import run_local
from tests.scripts.machines import Start
from tests.sites.daemon.allocations import Allocations

STEPS = 12
#: Each machine has other data, and another scale of its GradScaler.
SCRIPT = f"""
import sys

import torch

def make():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 1))
    return model, torch.optim.AdamW(model.parameters(), 0.02)

def loss(model, site, step):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(100 * site + step))
    return (model(x)[:, 0] - x[:, site]).square().mean()

if __name__ == "__main__":
    site, (model, optimizer) = int(sys.argv[1].removeprefix("site=")), make()
    scaler = torch.amp.GradScaler("cpu", 4.0**site)
    for step in range({STEPS}):
        optimizer.zero_grad()
        scaler.scale(loss(model, site, step)).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
    torch.save(torch.nn.utils.parameters_to_vector(model.parameters()).detach(), "model.pt")
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        ("dpsgd", "--partition own --no-mix-moments"),
        pytest.param("matcha", "--weighting peers --mix-gradients", marks=pytest.mark.nightly),
        pytest.param("dpsgd", "--partition own --no-mix-gradients --mixing-order mix-first", marks=pytest.mark.nightly),
    ],
)
def test_a_barrier_gives_the_closed_form(algorithm: str, options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    script = runpy.run_path(str(tmp_path / "script.py"))
    schedule = make_schedule(validated({"algorithm": algorithm, "peers": 4, "seed": 3}))
    models, optimizers = zip(*(script["make"]() for _ in range(4)), strict=True)
    first = parameters_to_vector(models[0].parameters()).detach()
    x = first.repeat(4, 1)
    for model, row in zip(models, x, strict=True):
        vector_to_parameters(row, model.parameters())
    for step in range(STEPS):
        own = [
            torch.autograd.grad(script["loss"](each, i, step), [*each.parameters()]) for i, each in enumerate(models)
        ]
        if "--partition own" in options:
            own = [tuple(part * min(0.5 / parameters_to_vector(each).norm(), 1) for part in each) for each in own]
        before = x.clone()
        for i, model in enumerate(models):
            plan = schedule.plan(step, i)
            edges = dict(zip(plan.neighbors, plan.weights, strict=True))
            most = 0 if "--no-mix-gradients" in options else 1 / (1 + len(edges))
            for k, parameter in enumerate(model.parameters()):
                parameter.grad = own[i][k] + sum(min(w, most) * (own[j][k] - own[i][k]) for j, w in edges.items())
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizers[i].step()
            x[i] += sum(w * (before[j] - before[i]) for j, w in edges.items())

    run_local(machine, tmp_path, 4, f"--algorithm {algorithm} --closing barrier --seed 3 {options}", script="script.py")
    assert (torch.load(tmp_path / "model.pt") - x.mean(0)).norm() < 1e-4 * (x.mean(0) - first).norm()


#: Only site 0 has gradients that are not 0. Site 1 has an overflow.
TWO_OPTIMIZERS = """
import sys
import time

import torch

site, weights = int(sys.argv[1].removeprefix("site=")), [torch.nn.Parameter(torch.zeros(3)) for _ in range(2)]
optimizers, scaler = [torch.optim.Adam([each], 0.01) for each in weights], torch.amp.GradScaler("cpu")
for step in range(40):
    for weight, optimizer, slope in zip(weights, optimizers, (1.0, -1.0)):
        time.sleep(0.01)
        optimizer.zero_grad()
        scaler.scale(weight.sum() * (slope if site == 0 else float("inf") if step == 9 else 0.0)).backward()
        scaler.step(optimizer)
    scaler.update()
print("signs", *(int(optimizer.state[each]["exp_avg"][0].sign()) for each, optimizer in zip(weights, optimizers)))
"""


@pytest.mark.processes
@pytest.mark.scripts
@pytest.mark.parametrize(
    "options",
    [
        "--partition own",
        pytest.param("--closing barrier --mix-gradients", marks=pytest.mark.nightly),
        pytest.param("--mix-gradients --wire-dtype int8", marks=pytest.mark.nightly),
    ],
)
def test_each_optimizer_gets_its_gradients(options: str, machine: Start, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(TWO_OPTIMIZERS)
    for output in run_local(machine, tmp_path, 2, f"--algorithm dpsgd {options}", script="script.py"):
        assert "signs 1 -1" in output


def payload(value: float, weight: float) -> torch.Tensor:
    sender = NeighborGradients([1, 1], FP32, reuses=False)
    sender.add([torch.tensor([value])] * 2, [PRESENT, 0.0], weight)
    return sender.exchange(0, [0]).send[0]


def mixed(gradients: NeighborGradients) -> tuple[list[float], list[float]]:
    own, flags = torch.tensor([0.0, 5.0]), [ABSENT, PRESENT]
    gradients.mix_([own[:1], own[1:]], flags, 1.0)
    return own.tolist(), flags


OWN, MEAN = ([0.0, 5.0], [ABSENT, PRESENT]), ([6.0, 5.0], [PRESENT, PRESENT])


@pytest.mark.parametrize("reuses", [False, True])
def test_only_sites_use_a_gradient_again_and_only_for_some_rounds(reuses: bool) -> None:
    gradients = NeighborGradients([1, 1], FP32, reuses=reuses)
    assert gradients.receive(0, 1, 0.5, payload(8.0, 3.0))
    assert mixed(gradients) == MEAN
    gradients.exchange(KEPT_ROUNDS - 1, [])
    assert mixed(gradients) == (MEAN if reuses else OWN)
    gradients.exchange(KEPT_ROUNDS, [])
    assert mixed(gradients) == OWN


@pytest.mark.parametrize(("value", "weight"), [(math.nan, 1.0), (1.0, -1.0), (1.0, math.inf)])
def test_an_invalid_gradient_is_refused(value: float, weight: float) -> None:
    gradients = NeighborGradients([1, 1], FP32, reuses=False)
    assert not gradients.receive(0, 1, 0.5, payload(value, weight))
    assert mixed(gradients) == OWN


def deliver(gradients: NeighborGradients, round: int, neighbor: int, sent: torch.Tensor | None = None) -> bool:
    """Write a payload into the buffer of an exchange, as the transport does, and receive it. By default, it is the own payload."""
    exchange = gradients.exchange(round, [neighbor])
    inbox = exchange.buffers[neighbor].copy_(exchange.send[neighbor] if sent is None else sent)
    return gradients.receive(round, neighbor, 0.5, inbox)


@pytest.mark.parametrize("wire", ["fp32", "bf16"])
def test_a_stored_gradient_survives_later_payloads_that_are_invalid_or_lack_its_slot(wire: str) -> None:
    sender, gradients = (NeighborGradients([1, 1], wire_format(WireDtype(wire)), reuses=True) for _ in range(2))
    sent = [(8.0, [PRESENT, 0.0]), (math.nan, [PRESENT, PRESENT]), (1.0, [0.0, PRESENT])]
    for round, (value, flags) in enumerate(sent):
        sender.add([torch.tensor([value])] * 2, flags, 3.0)
        assert deliver(gradients, round, 1, sender.exchange(round, [0]).send[0]) == math.isfinite(value)
    assert mixed(gradients) == ([6.0, 2.0], [PRESENT, PRESENT])


def test_gradients_that_are_added_during_an_exchange_are_averaged_for_the_next_one() -> None:
    gradients = NeighborGradients([1], FP32, reuses=False)
    gradients.add([torch.tensor([1.0])], [PRESENT], 2.0)
    first = gradients.exchange(0, [0]).send[0]
    gradients.add([torch.tensor([4.0])], [PRESENT], 1.0)
    gradients.add([torch.tensor([8.0])], [PRESENT], 3.0)
    assert first.view(torch.float32).tolist() == [2, 1, 1]
    assert gradients.exchange(1, [0]).send[0].view(torch.float32).tolist() == [4, 1, 7]
    assert gradients.exchange(2, [0]).send[0].view(torch.float32).tolist() == [0, 0, 0]


def test_a_finite_gradient_whose_norm_overflows_is_left_to_the_screening() -> None:
    gradients = NeighborGradients([1, 1], FP32, reuses=False)
    assert deliver(gradients, 0, 1, payload(1e30, 1.0))
    gradients.screen(0, 0, 2)
    assert mixed(gradients) == OWN


@pytest.mark.parametrize("wire", ["fp32", "bf16"])
def test_rounds_with_changing_neighbors_allocate_no_gradient(wire: str) -> None:
    gradients = NeighborGradients([1000], wire_format(WireDtype(wire)), reuses=False)
    own, counts = torch.zeros(1000), []
    for round in range(5):
        with (allocations := Allocations(own.nbytes)):
            gradients.add([own.fill_(round)], [PRESENT], 1.0)
            assert deliver(gradients, round, round)
            gradients.mix_([own.zero_()], [PRESENT], 1.0)
        assert set(own.tolist()) == {round / 2}
        counts.append(len(allocations.functions))
    assert counts == [1, 0, 0, 0, 0]


def decision(kind: Any, **options: object) -> bool:
    request = read_options({"algorithm": "dpsgd", **options}).request(["127.0.0.1:1"], total=4)
    optimizer = kind([torch.nn.Parameter(torch.zeros(1))])
    return exchanges_gradients(request, [optimizer], "LBFGS" if kind is LBFGS else None)


def test_the_default_depends_on_optimizer_data_and_link() -> None:
    shards = partial(decision, split="loader")
    assert shards(torch.optim.RMSprop)
    assert decision(torch.optim.RMSprop, closing="barrier")
    assert not decision(torch.optim.RMSprop)
    assert decision(AdamW, algorithm="matcha", wire_dtype="int8", partition="own")
    assert decision(SGD, mix_gradients=True)
    assert not any(map(shards, (SGD, LBFGS, AdamW)))
    assert not shards(torch.optim.RMSprop, algorithm="matcha")
    off = {"wire_dtype": "int8", "preset": "wan", "local_steps": 2, "algorithm": "al-dsgd", "mix_gradients": False}
    for name, value in off.items():
        assert not shards(torch.optim.RMSprop, **{name: value})


def test_the_option_is_refused_where_it_has_no_effect() -> None:
    with pytest.raises(ClusterError, match="LBFGS"):
        decision(LBFGS, mix_gradients=True)
    for name, value in {"local_steps": 2, "algorithm": "shared-batch"}.items():
        with pytest.raises(ConfigError, match="--mix-gradients: only dpsgd and matcha"):
            decision(AdamW, mix_gradients=True, **{name: value})
