"""Tests the transitions of a gossip script's life cycle, with prepared replies in place of a daemon."""

from unittest.mock import MagicMock

import pytest
import torch

from grapevine.scripts.gossip.hooks.common_steps import CommonSteps
from grapevine.scripts.gossip.hooks.life_cycle import LifeCycle
from grapevine.sites.channel.gossip import MeanReport, MixedModel, StepsReport

pytestmark = pytest.mark.slow

REPLIES = {
    "behind": MixedModel(position=2),
    "over": MixedModel(has_model=True, is_over=True),
    "mean": MixedModel(has_model=True, position=7, averaged=MeanReport(began=7)),
    "later_mean": MixedModel(has_model=True, position=7, averaged=MeanReport(is_premature=True, began=7)),
    "no_mean": MixedModel(),
}


@pytest.mark.parametrize(
    ("events", "state", "skips", "steps"),
    [
        ("behind step", LifeCycle.TRAINING, True, 1),
        ("behind step step", LifeCycle.TRAINING, False, 2),
        ("over step", LifeCycle.OVERTAKEN, True, 1),
        ("over mean", LifeCycle.AVERAGED, False, 7),
        ("over no_mean", LifeCycle.TRAINING, False, 0),
        ("over lose_daemon", LifeCycle.TRAINING, False, 0),
        ("mean step", LifeCycle.TRAINING, False, 8),
        ("mean over step", LifeCycle.OVERTAKEN, True, 8),
        ("later_mean", LifeCycle.PREMATURE, True, 0),
        ("later_mean step", LifeCycle.TRAINING, True, 1),
        ("mean stop", LifeCycle.STOPPED, True, 7),
        ("mean stop end_stopped_loop", LifeCycle.AVERAGED, False, 7),
        ("mean stop lose_daemon", LifeCycle.STOPPED_WITHOUT_MEAN, True, 7),
        ("no_mean stop", LifeCycle.STOPPED_WITHOUT_MEAN, True, 0),
        ("no_mean stop end_stopped_loop", LifeCycle.TRAINING, False, 0),
    ],
)
def test_events_lead_to_the_documented_state(events: str, state: LifeCycle, skips: bool, steps: int) -> None:
    daemon, request, gradients, times, shared, reads, inventory = (MagicMock() for _ in range(7))
    gradients.is_between_steps = False
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    script = CommonSteps(daemon, request, gradients, times, shared, reads, inventory)
    script.skipped, script.provenance = MagicMock(), MagicMock()

    for event in events.split():
        daemon.receive.return_value = REPLIES.get(event)
        if event == "step":
            script.before_step(optimizer, 1)
            script.after_step(optimizer)
        elif event.endswith("mean"):
            script.end_loop()
        elif event in REPLIES:
            script.site.ask(StepsReport())
        else:
            getattr(script, event)()

    assert (script.life_cycle, script.skips, script.count.steps) == (state, skips, steps)
