"""Tests which snapshots a peer accepts by their size."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from grapevine.daemon.snapshots import Snapshots


@pytest.mark.parametrize(
    ("task", "partition", "has_room"), [(None, "iid", True), (None, "own", False), (object(), "iid", False)]
)
def test_only_a_script_that_shares_its_variables_may_send_far_more_than_its_model(
    task: object, partition: str, has_room: bool
) -> None:
    runner = Mock()
    runner.master.params.nbytes = 1000
    snapshots = Snapshots(Mock(partition=partition), Mock(task=task), Mock(), runner, float)
    assert (snapshots.max_bytes > 1 << 30) == has_room
