"""Tests which tensors of a script travel with gossip."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from grapevine.scripts.gossip.hooks.model_vector import mixed_buffers


@pytest.mark.parametrize(("size", "has_own_data", "travels"), [(4, False, True), (4, True, False), (100, False, False)])
def test_large_buffers_and_those_of_sites_stay(size: int, has_own_data: bool, travels: bool) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model.register_buffer("table", torch.ones(size))
    found = mixed_buffers([*model.parameters()], has_own_data=has_own_data)
    assert sorted(each.name for each in found) == ["running_mean", "running_var", *["table"] * travels]
