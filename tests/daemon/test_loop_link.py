"""Tests how the daemon answers a training loop that waits for the next step of the other machines."""

from __future__ import annotations

import asyncio
from contextlib import closing
from multiprocessing import Pipe
from unittest.mock import Mock

import pytest
import torch

from grapevine.daemon.loop_link import LoopLink
from grapevine.sharing import channel
from grapevine.sharing.contribution import Sum
from grapevine.sharing.messages import Done, Hello, Origin, Plan, Welcome
from grapevine.sharing.parts import EMPTY, WHOLE, Part
from grapevine.sharing.steps import Steps


@pytest.mark.parametrize(
    ("part", "seconds", "ends_epoch"),
    [(EMPTY, 60.0, True), (EMPTY, 60.0, False), (EMPTY, 0.05, None), (Part(0.5, 1.0), 1000.0, None)],
    ids=["the epoch ends", "it continues", "no step in time", "the step needs this machine"],
)
async def test_the_loop_learns_whether_the_next_step_ends_an_epoch(
    part: Part, seconds: float, ends_epoch: bool | None
) -> None:
    steps = Steps(1)
    steps.link_up(0, 0.0)
    steps.receive(0, Hello(1, 0, 0), 0.0)
    steps.begin(0.0, origin=Origin())
    steps.receive(0, Welcome(Origin(), None, Plan({0: WHOLE, 1: part}, 0)), 0.0)
    own, other = Pipe()
    with own, closing(LoopLink(1, other, lambda _: None)) as link:
        link.stepping = Mock(steps=steps)
        link.run()
        channel.send(own, channel.AskNext(seconds))
        if ends_epoch is not None:
            await asyncio.sleep(0.05)
            assert not own.poll()
            total = Sum(1.0, 1, True, "", ends_epoch=ends_epoch)
            steps.receive(0, Done(Origin(), Origin(1), total, None, (), torch.ones(1)), 1.0)
        assert await asyncio.to_thread(own.poll, 30.0)
        assert channel.receive(own) == channel.NextStep(bool(ends_epoch))
