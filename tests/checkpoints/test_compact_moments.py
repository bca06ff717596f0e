"""Tests the approximate optimizer state of a joining peer."""

import math

import pytest
import torch

from grapevine.checkpoints.compact_moments import compact, expand
from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree, unpack_tree
from grapevine.scripts.runtime.state.optimizer_state import read_optimizer


@pytest.mark.slow
@pytest.mark.parametrize("is_script", [False, True])
def test_adam_takes_one_byte_per_parameter_and_keeps_its_step_sizes(is_script: bool) -> None:
    weight = torch.nn.Parameter(torch.zeros(100, 200))
    weight.grad = torch.logspace(-12, 6, weight.numel()).view_as(weight)
    (adam := torch.optim.Adam([weight])).step()
    script = {"optimizers": [read_optimizer(adam)], "inventory": {"exp_avg": torch.ones(3)}}
    sent = pack_tree(compact({"state": pack_tree(script)} if is_script else adam.state_dict()))
    assert len(sent) < 1.1 * weight.numel()
    states = expand(unpack_tree(sent.numpy().tobytes()), weight.nbytes)["state"]
    if is_script:
        received = unpack_tree(states.numpy().tobytes())
        assert received["inventory"]["exp_avg"].all()
        states = received["optimizers"][0]["states"]
    assert states[0]["step"] == 1
    assert torch.equal(states[0]["exp_avg"], torch.zeros_like(weight))
    assert ((adam.state[weight]["exp_avg_sq"] / states[0]["exp_avg_sq"]).sqrt() - 1).abs().max() < 0.23


def test_rounding_does_not_hide_nan() -> None:
    assert expand(compact({"exp_avg_sq": torch.tensor([math.nan])}), 0)["exp_avg_sq"].isnan()


@pytest.mark.parametrize("value", [{"zeros": [1000]}, {"zeros": [-1]}, {"zeros": "a"}, {"exponents": 1}])
def test_invalid_moments_are_refused(value: object) -> None:
    with pytest.raises(BadSnapshot):
        expand({"exp_avg": value}, 1000)
