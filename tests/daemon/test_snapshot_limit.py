"""Tests which snapshots a peer accepts by their size."""

from unittest.mock import Mock

import pytest

from grapevine.tasks.snapshots import TaskSnapshots


@pytest.mark.parametrize(("partition", "has_room"), [("iid", True), ("own", False)])
def test_only_a_peer_that_shares_its_state_may_send_far_more_than_its_model(partition: str, has_room: bool) -> None:
    runner = Mock()
    runner.master.params.nbytes = 1000
    snapshots = TaskSnapshots(Mock(partition=partition), Mock(model_bytes=1000), Mock(), runner, Mock(), float)
    assert (snapshots.max_bytes > 1 << 30) == has_room
