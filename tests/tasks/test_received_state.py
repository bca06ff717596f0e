"""Tests that a peer checks the state of a task that it receives."""

import asyncio
import math
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
import torch

from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, pack_tree
from grapevine.tasks.final_state import FinalState
from grapevine.tasks.snapshots import TaskSnapshots
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError
from tests.daemon.tasks import Linear
from tests.virtual.hosts import hosts
from tests.virtual.trainer import in_virtual_time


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


@pytest.mark.parametrize(
    ("own", "others", "chosen"), [(0, [math.nan, 2], 2), (math.nan, [1, math.nan], 1), (0, [1, 2], 1)]
)
async def test_the_final_state_is_the_most_trained_one_without_nan(
    own: float, others: list[float], chosen: float
) -> None:
    state = FinalState(
        Mock(model=Mock(progress=[5, 5])), Mock(neighbors=Mock(addresses={1: "", 2: ""})), 1.0, is_private=False
    )

    async def ask(peer: int, question: bytes, timeout: float) -> dict[str, Any]:
        return {"progress": [9 - peer] * 2, "teacher": torch.tensor(float(others[peer - 1]))}

    with (
        patch.object(state, "_own", return_value={"teacher": torch.tensor(float(own))}),
        patch.object(state, "_ask", ask),
    ):
        await state.choose([1, 2])
    assert state.state["teacher"] == chosen


@pytest.mark.slow
@in_virtual_time
async def test_a_joining_peer_refuses_an_optimizer_state_with_nan(tmp_path: Path) -> None:
    async with hosts(tmp_path, optimizer="adam", lr=0.01) as cluster:
        await cluster.until_round(2)
        joining, donor = (cluster.current[i].peer.snapshots for i in (0, 1))
        await joining.fetch(1)
        await asyncio.sleep(1)
        state = {"state": {0: {"exp_avg": torch.tensor([1.0, math.nan])}}}
        with (
            patch.object(donor._optimizer, "state_dict", return_value=state),
            pytest.raises(BadSnapshot, match="has NaN"),
        ):
            await joining.fetch(1)
