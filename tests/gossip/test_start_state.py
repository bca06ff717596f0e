"""Tests with which checkpoint a run begins if its members have different checkpoints."""

from collections.abc import Mapping, Sequence

import pytest

from grapevine.members.records import Checkpoint, StartState, choose_start


@pytest.mark.parametrize(
    ("offers", "common", "head", "start"),
    [
        ({0: [], 1: []}, True, None, StartState(0, 0, None)),
        (
            {0: [Checkpoint(4, 40), Checkpoint(8, 80)], 1: [Checkpoint(4, 40), Checkpoint(8, 80)]},
            True,
            None,
            StartState(8, 80, None),
        ),
        (
            {0: [Checkpoint(4, 40), Checkpoint(8, 80)], 1: [Checkpoint(2, 20), Checkpoint(4, 40)]},
            True,
            None,
            StartState(4, 40, None),
        ),
        ({0: [Checkpoint(4, 40)], 1: [Checkpoint(8, 80)], 2: []}, True, None, StartState(8, 80, 1)),
        ({0: [Checkpoint(8, 80)], 1: [Checkpoint(8, 80)], 2: []}, True, None, StartState(8, 80, 0)),
        ({0: [Checkpoint(8, 80)], 1: [Checkpoint(8, 90)]}, False, None, StartState(8, 90, 1)),
        ({0: [Checkpoint(8, 80)], 1: [Checkpoint(8, 90)]}, False, 0, StartState(8, 80, 0)),
        ({0: [Checkpoint(8, 80)], 1: [Checkpoint(90, 900)]}, False, 0, StartState(90, 900, 1)),
    ],
)
def test_all_members_choose_the_right_checkpoint(
    offers: Mapping[int, Sequence[Checkpoint]], common: bool, head: int | None, start: StartState
) -> None:
    assert choose_start(offers, common=common, parameter_server=head) == start
