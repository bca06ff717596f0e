"""Tests that invalid data of a member cause no traceback, no NaN and no unbounded queue."""

import asyncio
import math
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import torch
from torch import nn

from grapevine.checkpoints.snapshot import pack_tree
from grapevine.scripts.gossip.hooks.saved_state import Received
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.channel.gossip import FrozenWeight, FrozenWeightsFile, MixedModel
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.frozen_weights import FrozenWeights, Untrained
from grapevine.sites.core.step_settings import StepSettings
from grapevine.sites.core.transfers import Transfers
from grapevine.sites.daemon import earlier_phases
from grapevine.sites.daemon.frozen_copy import PIECE_BYTES, FrozenCopy
from grapevine.sites.daemon.script_requests import SendFrozen, SendPhase

NAN = torch.full((2,), math.nan)


def as_file(folder: Path, tree: Any) -> str:
    (folder / "tree").write_bytes(pack_tree(tree).numpy().tobytes())
    return str(folder / "tree")


def adam() -> torch.optim.Adam:
    (weight := nn.Parameter(torch.zeros(2))).grad = torch.ones(2)
    return torch.optim.Adam([weight], 0.1)


def check_first_step(optimizer: torch.optim.Adam) -> None:
    optimizer.step()
    assert optimizer.param_groups[0]["params"][0].tolist() == pytest.approx([-0.1, -0.1])


@pytest.mark.parametrize(
    "text",
    [
        "[{",
        "3",
        "[3]",
        '[{"lr": "x"}]',
        '[{"lr": NaN}]',
        '[{"lr": 1e99}]',
        '[{"lr": [1]}]',
        '[{"lr": 1, "betas": [0]}]',
    ],
)
def test_invalid_settings_are_not_used(text: str, capfd: pytest.CaptureFixture[str]) -> None:
    optimizer, settings = adam(), StepSettings()
    settings.apply(optimizer.param_groups, text)
    settings.apply(optimizer.param_groups, text)
    check_first_step(optimizer)
    assert capfd.readouterr().err.count("invalid settings") == 1


@pytest.mark.parametrize(
    "moments", [[], {"0": [3]}, {"0": [{"step": torch.tensor(1.0), "exp_avg": NAN, "exp_avg_sq": torch.ones(2)}]}]
)
def test_invalid_moments_are_not_used(moments: Any, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (gradients := Gradients(Mock(), lambda: 1.0)).register(optimizer := adam())
    Received(MixedModel(moments=as_file(tmp_path, moments))).restore(gradients, [], is_in_step=True)
    check_first_step(optimizer)
    assert "optimizer state could not be restored" in capfd.readouterr().err


@pytest.mark.parametrize("values", [3, [], [torch.ones(2)] * 2, [NAN], [torch.ones(2).long()]])
def test_an_invalid_copy_of_frozen_weights_is_refused(values: Any, tmp_path: Path) -> None:
    model, frozen = nn.LayerNorm(2), FrozenWeights(daemon := Mock(), Transfers())
    frozen.describe(Mock(), Untrained([("bias", model.bias)], []))
    with pytest.raises(ClusterError, match="frozen weight"):
        daemon.on_frozen(FrozenWeightsFile((0,), as_file(tmp_path, values)))
    assert not model.bias.any()


async def test_a_busy_script_gets_few_and_small_requests_for_frozen_weights() -> None:
    script, model = Mock(), Mock(frozen=[FrozenWeight("w", 0, PIECE_BYTES // 2)] * 100)
    copy = FrozenCopy(script, Mock(), model, timeout=0)
    for numbers in ((), (0, 0), (0, 1, 2), (100,)):
        assert await copy.answer(SendFrozen(numbers)) is None
    assert not script.send.called
    await asyncio.gather(*(copy.answer(SendFrozen((0, number))) for number in range(1, 100)))
    assert 0 < script.send.call_count < 10
    script.on_frozen(FrozenWeightsFile((0, 1)))
    await copy.answer(SendFrozen((99,)))
    script.send.assert_called_with(FrozenWeightsFile((99,)))


async def test_the_next_peer_is_asked_if_the_model_of_a_phase_has_nan(monkeypatch: pytest.MonkeyPatch) -> None:
    replies, client = (
        [bytearray(each.numpy().tobytes() + bytes(earlier_phases.STEPS_BYTES)) for each in (NAN, torch.ones(2))],
        MagicMock(),
    )
    client.__aenter__.return_value.ask_script = AsyncMock(side_effect=replies)
    monkeypatch.setattr(earlier_phases, "PeerClient", lambda *_: client)
    await earlier_phases.fetch_phase(
        Mock(addresses={1: "", 2: ""}, forwarders=()), SendPhase(1, ""), vector := torch.zeros(2)
    )
    assert vector.tolist() == [1, 1]
