"""Tests which large buffers travel with a gradient."""

import weakref

import torch
from torch import nn

from grapevine.scripts.runtime.step_gradients.mean_buffers import MIN_ELEMENTS, MeanBuffers
from grapevine.sites.core.buffer import Buffer


def test_a_single_change_counts_also_if_the_vector_is_replaced_before_the_step() -> None:
    module, changing = nn.Module(), set[Buffer]()
    module.register_buffer("codes", codes := torch.zeros(MIN_ELEMENTS))
    buffer = Buffer(weakref.ref(module), "codes")
    earlier = MeanBuffers([buffer], changing)
    codes[0] = 1
    means = MeanBuffers([buffer], changing, earlier)
    means.write(part := torch.empty(means.size))
    means.take_mean(part)
    assert changing == {buffer}
