"""Tests that a peer checks the state of a task that it receives."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from grapevine.checkpoints.snapshot import Snapshot, pack_tree
from grapevine.tasks.final_state import FinalState
from grapevine.tasks.snapshots import TaskSnapshots
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError
from tests.daemon.tasks import Linear


@pytest.mark.parametrize(("size", "migrated"), [(7, 8), (6, 6), (20, 20)])
def test_only_a_model_of_the_former_size_gets_offsets(size: int, migrated: int) -> None:
    replica = Replica(Linear())
    replica.written = ("bias",)
    snapshot = Snapshot({}, "", 0, 0, 0, 0.0, 0, torch.ones(size), {}, {}, {}, {})
    assert len(TaskSnapshots._with_offsets(Mock(_parts=Mock(replica=replica)), snapshot).model) == migrated


@pytest.mark.parametrize("written", [(), ("bias",)])
def test_an_offset_that_the_model_no_longer_has_is_added_to_its_parameter(written: tuple[str, ...]) -> None:
    replica = Replica(Linear())
    replica.written = written
    saved = torch.tensor([1.0] * 7 + [2.0] * 6 + [4.0])
    expected = torch.tensor([3.0] * 6 + ([1.0, 4.0] if written else [5.0]))
    state = {"written": ["weight", "bias"]}
    snapshot = Snapshot({}, "", 0, 0, 0, 0.0, 0, saved, {}, {}, {"velocity": saved}, {1: saved}, state)
    found = TaskSnapshots._with_offsets(Mock(_parts=Mock(replica=replica, algorithm=Mock(velocity=expected))), snapshot)
    assert found.model.tolist() == found.algorithm["velocity"].tolist() == expected.tolist()
    assert not found.edges


@pytest.mark.parametrize(("tree", "is_valid"), [({"integers": {}}, True), ({"integers": 1}, False), ([], False)])
async def test_a_malformed_final_state_is_refused(tree: Any, is_valid: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    donor = Mock(ask_script=AsyncMock(return_value=pack_tree(tree).numpy().tobytes()))
    monkeypatch.setattr("grapevine.tasks.final_state.copying_from", lambda *_: nullcontext(donor))
    assert await FinalState(Mock(), Mock(), 1.0, is_private=False).follow(1, has_state=True) == is_valid


def test_a_state_can_not_overwrite_a_non_persistent_buffer() -> None:
    sender, receiver = Replica(Linear()), Replica(Linear())
    sender.model.module.register_buffer("queue", torch.ones(2))
    receiver.module.register_buffer("queue", torch.zeros(2), persistent=False)
    with pytest.raises(TaskError, match="'queue'"):
        receiver.load_state_dict(sender.state_dict(), {})
    assert not receiver.module.get_buffer("queue").any()
