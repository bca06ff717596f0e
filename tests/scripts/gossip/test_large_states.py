"""Tests that the state of a gossip script reaches its daemon in pieces, and that its deadlines measure progress."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from grapevine.channel.shared_memory import remove_file, take_bytes
from grapevine.checkpoints import state_files
from grapevine.checkpoints.packing import PIECE_BYTES
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.checkpoints.state_files import StateWriter, move_to_file, take_state
from grapevine.scripts.daemon import script_saving
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.gossip.hooks.saved_state import Received, own_state
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.channel.gossip import MixedModel
from grapevine.sites.core.saved_state import write_state
from grapevine.sites.daemon.script_link import WAITING_STATE_SECONDS, ScriptLink
from tests.virtual.trainer import in_virtual_time


def test_a_state_is_written_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_files, "PROGRESS_BYTES", PIECE_BYTES)
    monkeypatch.setattr(state_files, "copy_bytes", copy := Mock(wraps=vars(state_files)["copy_bytes"]))
    inner = {"large": torch.randn(PIECE_BYTES // 8, 5).t(), "odd": [torch.ones(3, dtype=torch.int8), torch.ones(0), 7]}
    parts, writer, on_progress = [torch.randn(2, 3).t().bfloat16(), torch.randn(2)], StateWriter(), Mock()
    path = writer.write({"inner": writer.packed(inner), "model": writer.joined(parts)}, on_progress)
    expected = {"inner": pack_tree(inner), "model": torch.cat([each.flatten().float() for each in parts])}
    assert take_bytes(str(path)).equal(pack_tree(expected))
    assert max(call.args[0].nbytes for call in copy.call_args_list) <= PIECE_BYTES
    assert on_progress.called


def test_a_state_has_the_moments_and_leaves_the_weights_to_the_model() -> None:
    def trained(steps: int) -> tuple[nn.Parameter, torch.optim.Adam, Gradients]:
        (weight := nn.Parameter(torch.zeros(10_000))).grad = torch.ones(10_000)
        (gradients := Gradients(Mock(), lambda: 1.0)).register(optimizer := torch.optim.Adam([weight]))
        for _ in range(steps):
            optimizer.step()
        return weight, optimizer, gradients

    weight, optimizer, gradients = trained(2)
    remove_file(Path((model := ScriptVector([optimizer], has_own_data=False)).message.path))
    packed = take_bytes(write_state(lambda _: own_state(gradients, model, is_right_after_step=True), Mock()))
    assert packed.nbytes < 2.1 * weight.nbytes
    new_weight, new_optimizer, new_gradients = trained(0)
    Received(MixedModel(state=move_to_file(packed)[0])).restore(new_gradients, [], is_in_step=False)
    torch.testing.assert_close(new_optimizer.state[new_weight], optimizer.state[weight])
    assert not new_weight.any()


def test_a_script_does_not_change_the_state_that_its_daemon_keeps() -> None:
    path, kept = move_to_file(packed := pack_tree(torch.ones(3)))
    content = take_state(path)
    assert content is not None
    unpack_tree(content, copy=False).zero_()
    assert kept is not None
    assert kept.equal(packed)
    assert not Path(path).exists()


@pytest.mark.parametrize(("pause", "is_saved"), [(0.9, True), (2.1, False)])
def test_a_snapshot_waits_for_a_long_step_and_while_the_script_writes(pause: float, is_saved: bool) -> None:
    @in_virtual_time
    async def run() -> None:
        script = Mock(is_closed=False, closed=asyncio.Event(), num_written=0)
        link = Mock(_script=script, _saved=asyncio.Event(), _is_waiting=False, is_state_needed=False)
        link._pacing.step_seconds = 60.0
        request = asyncio.create_task(ScriptLink._request_state(link, may_be_older=False))
        await asyncio.sleep(60)
        for _ in range(20):
            script.num_written += 1
            await asyncio.sleep(pause * WAITING_STATE_SECONDS)
        assert request.done() != is_saved
        link._saved.set()
        await request

    run()


@pytest.mark.parametrize("grows", [True, False])
def test_a_script_waits_for_its_last_checkpoint_while_it_grows(
    grows: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    async def at_once(function: Any, *args: Any) -> Any:
        return function(*args)

    async def write() -> None:
        for size in range(20):
            (tmp_path / "unfinished").write_bytes(bytes(size * grows))
            await asyncio.sleep(script_saving.FINISH_SECONDS / 2)

    @in_virtual_time
    async def run() -> None:
        saver = script_saving.ScriptSaver(Mock(checkpoint=tmp_path, words=(), checkpoint_seconds=1.0))
        saver._writing = writing = asyncio.create_task(write())
        await saver.finish()
        assert writing.done() == grows
        await writing

    monkeypatch.setattr(script_saving, "detached", at_once)
    run()
    assert ("made no progress" in capfd.readouterr().err) != grows
