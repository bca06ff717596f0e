"""Tests what `grapevine peer` does if the evaluation of its model for `--target-loss` fails."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import ClassVar

import pytest
import torch
from rich.console import Console
from torch import nn

from grapevine.cli import standalone
from grapevine.cluster.console import Reporter
from grapevine.cluster.results import Results
from grapevine.cluster.start import Slot
from grapevine.config import validated
from grapevine.exit_codes import ExitCode
from grapevine.keyring import new_keyring
from tests.daemon.tasks import Linear


class Failing(Linear):
    """A task whose loss function raises an error. built_in: the threads that have created its model."""

    built_in: ClassVar[set[threading.Thread]] = set()

    def model(self) -> nn.Module:
        self.built_in.add(threading.current_thread())
        return super().model()

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        raise ArithmeticError("the flux capacitor is empty")


class Host:
    """Takes the place of a peer that trains. It ends only after a call of `request_stop`."""

    state = "training"
    has_reached_limit = False
    task = Failing()

    def __init__(self) -> None:
        self.peer = 0
        self.on_start: list[object] = []
        self.stopped = asyncio.Event()

    async def run(self, *_: object) -> object:
        await self.stopped.wait()
        return SimpleNamespace(as_dict=lambda: {"peer": 0, "rounds": 1, "samples": 1, "stop_reason": ""})

    def final_model(self) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        return torch.zeros(7), {}

    def seconds(self) -> float:
        return 1.0

    async def snapshot(self) -> tuple[int, torch.Tensor]:
        return 1, torch.zeros(7)

    def request_stop(self, reason: str, *, has_failed: bool) -> None:
        assert has_failed
        self.stopped.set()


async def test_a_failed_evaluation_of_the_target_ends_the_peer_with_a_report(monkeypatch: pytest.MonkeyPatch) -> None:
    @asynccontextmanager
    async def open_peer(*_: object) -> AsyncIterator[Host]:
        yield Host()

    monkeypatch.setattr(standalone, "open_peer", open_peer)
    config = validated({"target_loss": 0.1, "eval_every": 0.001, "save": "none"})
    slot, reporter = Slot(0, config, new_keyring(), {}), Reporter(Console(quiet=True))
    with Results(config, reporter) as results:
        async with asyncio.timeout(20):
            report = await standalone._run(slot, reporter, results, lambda: None)
    assert results.fatal is not None
    assert results.fatal.code is ExitCode.TASK
    assert "the flux capacitor is empty" in results.fatal.sentence
    assert report["error"] == report["stop_reason"] == results.fatal.sentence
    assert Failing.built_in
    assert threading.current_thread() not in Failing.built_in, "creating the evaluator must not block the event loop"
