"""Tests the model that users get if peers rest while another one makes the steps alone."""

import asyncio
from pathlib import Path

import pytest
import torch
from rich.console import Console
from safetensors import safe_open

from grapevine.cli.export import Mean, export_checkpoints
from grapevine.daemon.step_driver import StepDriver
from grapevine.shared_batch.events import Copy
from grapevine.tasks.peer import OLD_MODEL_SECONDS, TaskPeer
from grapevine.transport.message_stream import MessageStream, SlowNetwork, SlowStream
from tests.checkpoints.packed import unpack
from tests.daemon.rig import TASK
from tests.daemon.test_joining import Machines, run_in_virtual_time

pytestmark = pytest.mark.slow


class Far:
    """Links on which a message takes longer than a step alone."""

    def reachable(self, here: int, there: int) -> bool:
        return True

    def wire(
        self, here: int, there: int, control: MessageStream, frames: MessageStream
    ) -> tuple[MessageStream, MessageStream]:
        return SlowStream(control, SlowNetwork(0.1), shares_uplink=False), frames


async def start_resting(earlier: float = 1.0, **values: object) -> tuple[Machines, TaskPeer, TaskPeer]:
    """Start two peers, and wait until the slower peer 0 has missed some steps. Return all peers, the resting one and the active one."""
    machines = Machines(
        algorithm="shared-batch", peers=2, topology="complete", closing="none", straggler=("0=2x",), **values
    )
    machines.network.wiring = Far()
    seconds = machines.config.max_seconds  # the clocks of two peers are never the same
    resting, active = machines.start(0, max_seconds=seconds and seconds - earlier), machines.start(1)
    while active.runner.master.rounds < resting.runner.master.rounds + 20:
        await asyncio.sleep(0.1)
    assert resting.monitor.rests(0)
    return machines, resting, active


@pytest.mark.parametrize("is_last", [False, True])
def test_a_resting_peer_that_stops_names_the_peer_with_the_newer_model(is_last: bool) -> None:
    async def scene() -> None:
        machines, resting, active = await start_resting()
        if is_last:
            active.request_stop("the test stops it")
            await asyncio.sleep(1.0)
            assert not resting.monitor.rests(0)
        await machines.stop()
        assert (resting.newer_peer, active.newer_peer) == (1, None)

    run_in_virtual_time(scene())


@pytest.mark.parametrize("limit", [{"max_rounds": 80}, {"max_seconds": 20.0}])
def test_at_a_limit_a_resting_peer_gets_the_newest_model(limit: dict[str, object]) -> None:
    async def scene() -> None:
        machines, resting, active = await start_resting(1.0, **limit)
        before = active.runner.master.rounds
        await asyncio.gather(*machines.running)
        assert resting.runner.master.rounds == active.runner.master.rounds > before
        assert torch.equal(resting.final_model()[0], active.final_model()[0])
        assert (resting.newer_peer, active.newer_peer) == (None, None)

    run_in_virtual_time(scene())


def test_the_time_limit_does_not_cancel_a_slow_copy_of_the_final_model(monkeypatch: pytest.MonkeyPatch) -> None:
    copy = StepDriver._copy

    async def slow_copy(stepping: StepDriver, event: Copy) -> None:
        await asyncio.sleep(2 * OLD_MODEL_SECONDS * (event.origin is None))
        await copy(stepping, event)

    async def scene() -> None:
        machines, resting, active = await start_resting(0.0, max_seconds=20.0)
        await asyncio.gather(*machines.running)
        assert resting.runner.master.rounds == active.runner.master.rounds

    monkeypatch.setattr(StepDriver, "_copy", slow_copy)
    run_in_virtual_time(scene())


def test_a_resting_peer_keeps_a_time_limit_that_is_much_shorter() -> None:
    async def scene() -> None:
        machines, resting, active = await start_resting(985.0, max_seconds=1000.0)
        await machines.running[0]
        assert 15 <= resting.seconds() < 23
        assert (resting.newer_peer, active.stop_reason) == (1, "")
        await machines.stop()

    run_in_virtual_time(scene())


def test_the_export_has_the_newest_model(tmp_path: Path) -> None:
    async def scene() -> None:
        machines, _, active = await start_resting(checkpoint=tmp_path, checkpoint_every=0.5)
        mean = Mean(TASK)
        for peer in machines.peers:
            mean.add(unpack((await peer.snapshots.take()).numpy().tobytes()))
        assert mean.first is not None
        assert torch.equal(mean.first.model, active.runner.master.params)
        await machines.stop()
        export_checkpoints([tmp_path], tmp_path / "model", Console(quiet=True), TASK)
        with safe_open(tmp_path / "model", "pt") as file:
            assert file.metadata()["rounds"] == str(active.runner.master.rounds)

    run_in_virtual_time(scene())
