"""Tests which weights outside the model vector a site sends."""

from unittest.mock import Mock

import pytest
import torch
from torch import nn

from grapevine.checkpoints.snapshot import unpack_tree
from grapevine.sites.channel.gossip import FrozenWeightsFile
from grapevine.sites.core.frozen_weights import FrozenWeights, untrained_in
from grapevine.sites.core.transfers import Transfers


@pytest.mark.parametrize("has_own_data", [True, False])
def test_a_private_site_does_not_send_a_head_that_it_has_trained(has_own_data: bool) -> None:
    head, frozen = nn.Linear(2, 2), FrozenWeights(daemon := Mock(), Transfers())
    frozen.describe(Mock(), untrained_in([("head", head)], [], lambda _: True, has_own_data=has_own_data))
    with torch.no_grad():
        head.weight.add_(1)

    daemon.on_frozen(FrozenWeightsFile((0, 1)))

    weight, bias = unpack_tree(bytes(daemon.send_frozen.call_args.args[1].tolist()))
    assert weight is None if has_own_data else torch.equal(weight, head.weight)
    assert torch.equal(bias, head.bias)
