"""A reset optimizer takes the same step as a new one."""

import pytest
import torch

from grapevine.training.step.optimizer_reset import reset_state


@pytest.mark.parametrize("name", ["AdamW", "Adagrad", "NAdam", "RMSprop"])
def test_a_huge_gradient_leaves_no_trace(name: str) -> None:
    results = []
    for gradients in ([1e6, 1.0], [1.0]):
        optimizer = getattr(torch.optim, name)([weight := torch.zeros(1)])
        for each in gradients:
            reset_state(optimizer)
            weight.zero_().grad = torch.tensor([each])
            optimizer.step()
        results.append(weight.item())
    assert results[0] == results[1] < 0
