"""Tests that the steps of a machine alone are recorded in the same way if the hooks only count them."""

from __future__ import annotations

import json
import math
from collections import deque
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader

from grapevine.script.split import quick_steps, shared_loop
from grapevine.script.split.shared_loop import Cluster
from grapevine.sharing import channel
from grapevine.sharing.contribution import Sum
from grapevine.sharing.parts import Part, Share
from grapevine.state.snapshot import unpack_tree

BATCH, NUM_BATCHES, JOINS_AFTER = 4, 60, 90
STEP_SECONDS = 1 / 1024


class Daemon:
    """Lets the loop train alone. After some steps another machine joins, whose gradients change nothing."""

    def __init__(self) -> None:
        self.answers: deque[channel.Message] = deque([channel.Joined(0, 0, 0, "", "")])
        self.steps: list[channel.Step] = []
        self.states: list[Any] = []

    def send(self, _: object, message: channel.Message) -> None:
        match message:
            case channel.Ready():
                self.answers.append(channel.Start(Share(), False))
            case channel.Memory(_, path):
                Path(path).unlink()
            case channel.Saved(path):
                state = unpack_tree(Path(path).read_bytes())
                self.states.append((json.loads(state["batches"]), state["counts"]))
                Path(path).unlink()
            case channel.Finish():
                self.answers.append(channel.Left())
            case channel.Step(about=about):
                self.steps.append(message)
                total = Sum(about.weight, about.present, True, about.settings)
                if sum(1 + step.alone.num_steps for step in self.steps) < JOINS_AFTER:
                    self.answers.append(channel.Summed(total, None, 0, False, 19.5 * STEP_SECONDS))
                else:
                    share = None if self.states else Share(Part(0.0, 0.5), message.num_fetched, 1.0, 2)
                    self.answers.append(channel.Summed(total, share, 0, not self.states))


class Nested:
    """A data set that reads another loader."""

    def __init__(self, data: torch.Tensor) -> None:
        self._data = data

    def __len__(self) -> int:
        return len(self._data)

    def __getitem__(self, index: int) -> Any:
        return next(iter(DataLoader(cast(Any, self._data[index:]))))[0]


def train(monkeypatch: pytest.MonkeyPatch, kind: str, *, is_quick: bool) -> tuple[list[object], int]:
    """Return everything that the script and the daemon see, and the number of steps that were only counted."""
    daemon, clock = Daemon(), [1.0]
    monkeypatch.setattr(channel, "send", daemon.send)
    monkeypatch.setattr(channel, "receive", lambda _: daemon.answers.popleft())
    for module in (shared_loop, quick_steps):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(shared_loop, "MIN_QUICK_STEPS", 8 if is_quick else math.inf)
    torch.manual_seed(0)
    data, model = torch.rand(BATCH * NUM_BATCHES - 1, 3), torch.nn.Linear(3, 1)
    loader = DataLoader(
        cast(Any, Nested(data) if kind == "nested" else data), BATCH, shuffle=True, num_workers=2 * (kind == "workers")
    )
    seen: list[object] = []
    num_quick = 0
    with Cluster(Mock()) as cluster:
        cluster.activate()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        scaler = torch.amp.GradScaler("cpu", enabled=kind == "scaler")
        for epoch in range(1 if kind == "break" else 3):
            for number, batch in enumerate(loader):
                is_odd = number in (10, 30) and not epoch
                loss = (model(batch) - 1).square().mean() * (math.inf if is_odd and kind == "scaler" else 1)
                if kind == "by hand":
                    if model.weight.grad is None:
                        model.weight.grad = torch.zeros_like(model.weight)
                    model.weight.grad.copy_(torch.autograd.grad(loss, model.weight)[0])
                else:
                    scaler.scale(loss).backward()
                if is_odd and kind == "accumulation":
                    continue
                scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                if number == 40 and kind == "scaler":
                    with torch.no_grad():
                        seen.append([len(each) for each in DataLoader(cast(Any, data), 100)])
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad(set_to_none=kind != "by hand")
                clock[0] += STEP_SECONDS
                num_quick += cluster.batches.quick.num_steps > 0
                seen.append((batch.tolist(), cluster.steps, cluster.batches.digest if daemon.states else 0))
                if is_odd and kind == "evaluation":
                    with torch.no_grad():
                        seen.append([len(each) for each in loader])
                if number == 15 and kind == "break":
                    break
    assert len(daemon.states) == (kind != "break")
    steps = [(step.alone.num_steps, step.samples, step.num_fetched) for step in daemon.steps]
    totals = cluster.pace.num_steps, [*map(float, cluster.gradients.whole_loss)], model.weight.tolist()
    return [*steps, *seen, *daemon.states, *totals], num_quick


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize(
    "kind", ["plain", "workers", "evaluation", "break", "accumulation", "scaler", "nested", "by hand"]
)
def test_quick_steps_change_nothing(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected, num_quick = train(monkeypatch, kind, is_quick=False)
    assert num_quick == 0
    found, num_quick = train(monkeypatch, kind, is_quick=True)
    assert num_quick == 0 if kind == "by hand" else num_quick >= (10 if kind == "break" else JOINS_AFTER / 2)
    assert found == expected
