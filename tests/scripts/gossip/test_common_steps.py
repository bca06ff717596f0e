"""Tests at which point of a step a script with all-reduced gradients saves its state."""

from typing import Any
from unittest.mock import MagicMock

import torch

from grapevine.scripts.gossip.hooks.common_steps import CommonSteps
from grapevine.scripts.gossip.hooks.skipped_state import Moment
from grapevine.sites.channel.gossip import MixedModel, StepsReport
from grapevine.sites.channel.messages import SaveState


def test_a_request_during_an_optimizer_step_gets_the_state_before_the_next_step() -> None:
    """With a state from after a step, a late peer would run that step's forward pass with the updated weights."""
    daemon, request, gradients, times, shared, reads, inventory = (MagicMock() for _ in range(7))
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    inventory.is_replaying, inventory.read.return_value = False, {}
    request.words = []
    inbox, points = [SaveState()], list[Any]()
    daemon.receive = lambda waits=True: inbox.pop() if inbox else MixedModel() if waits else None
    script: Any = CommonSteps(daemon, request, gradients, times, shared, reads, inventory)
    script.save = lambda: points.append(script.skipped.state(has_left_loop=False)["point"])

    script.before_step(optimizer, 1)
    script.after_step(optimizer)
    script.before_step(optimizer, 1)
    script.site.ask(StepsReport())

    assert points == [[2, 0, Moment.BEFORE_STEP]]
