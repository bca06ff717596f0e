"""Which of its own updates a script's peer withholds, while the sizes of the others arrive late."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch

from grapevine.protocols.gossip.algorithms.dpsgd import DPSGD
from grapevine.protocols.gossip.effects import Accumulated
from grapevine.protocols.gossip.screening import Screening, Witnesses
from tests.protocols.gossip.lockstep import LockstepHost
from tests.protocols.gossip.test_contract import params, schedule_of


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [((0.01, 0.0), (0.01, 0.1), False), ((0.01, 0.0), (0.01, 1e4), True), ((0.0, 0.0), (0.1, 0.0), True)],
    ids=["BatchNorm", "BatchNorm of raw inputs", "warm-up"],
)
def test_a_second_update_is_not_judged_by_the_first_ones_of_the_others(
    first: tuple[float, float], second: tuple[float, float], waits: bool
) -> None:
    """All peers have the same changes of their parameter and their buffer."""
    state = LockstepHost(DPSGD, schedule_of(DPSGD), torch.ones_like(params(d=2))).peers[0].state
    witnesses = Mock(Witnesses, own_steps=0)
    witnesses.sizes.return_value = others = dict.fromkeys((1, 2), ())
    screening = Screening(DPSGD(replace(state, num_params=1, has_script=True)), witnesses)
    for round, change in enumerate((first, second)):
        screening.measure(Accumulated(torch.zeros(0), 8, 1, 0.0, (0,), "", torch.tensor(change)))
        screening.publish(0.0)
        published = dict.fromkeys(others, witnesses.publish.call_args.args[0])
        assert screening.is_in_doubt() == (waits and round == 1)
        others.update(published if screening.is_in_doubt() else {})
        assert screening.admits(round)
        others.update(published)
