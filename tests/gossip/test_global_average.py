"""`num_averaged` is the number of peers only if a round ends with the mean of all updates. A weight above 1 is safe only then."""

from typing import Any

import pytest
import torch

from grapevine.assembly.parts import make_algorithm, make_schedule, make_state
from grapevine.options.config import validated
from tests.gossip.lockstep import LockstepHost, PlainSGD

NUM_PEERS = 4


@pytest.mark.parametrize(
    ("options", "is_mean"),
    [
        ({}, True),
        ({"topology": "ring"}, False),
        ({"mixing_order": "mix-first"}, False),
        ({"clipped_gossip": 1}, False),
        ({"wire_dtype": "top-k:0.1"}, False),
    ],
    ids=str,
)
def test_a_peer_knows_whether_its_last_round_has_averaged_all_updates(options: dict[str, Any], is_mean: bool) -> None:
    usual = {
        "algorithm": "dpsgd",
        "peers": NUM_PEERS,
        "topology": "complete",
        "closing": "barrier",
        "weighting": "samples",
    }
    config = validated(usual | options)
    peers = [
        make_algorithm(config, make_state(config, i, model := torch.ones(1000), PlainSGD(model, 0.1)))
        for i in range(NUM_PEERS)
    ]
    schedule = make_schedule(config)
    host = LockstepHost(
        type(peers[0]), schedule, torch.zeros(NUM_PEERS, 1000), lost=lambda k, i, j: k == 1 and i + j == 1
    )
    host.peers = peers
    for round in range(3):
        host.run_round(round, lambda k, i, x: (torch.full_like(x, 1.0 + i), 4))
        is_whole = [is_mean and (round != 1 or i > 1) for i in range(NUM_PEERS)]
        assert [each.num_averaged == NUM_PEERS for each in peers] == is_whole
        assert torch.allclose(host.params, host.params[0]) == all(is_whole)
