"""ClippedGossip, compared with a direct computation of the paper's rule."""

from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from grapevine.assembly.parts import make_algorithm, make_schedule, make_state
from grapevine.gossip.core.effects import Inbox, MixResult, ModelPair
from grapevine.gossip.mixing.clipping import MEMORY
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm
from grapevine.options.config import validated
from grapevine.options.plan import Workload, resolve_request
from grapevine.options.scripts import read_options
from grapevine.system.exit_codes import ConfigError
from grapevine_topology.schedule import make_plan

WEIGHTS = {1: 0.1, 2: 0.3, 3: 0.2, 4: 0.15}


def peer_with(model: Tensor, **options: Any) -> GossipAlgorithm:
    chosen = validated({"clipped_gossip": 1, **options})
    algorithm = make_algorithm(chosen, make_state(chosen, 0, model.clone(), Mock()))
    assert isinstance(algorithm, GossipAlgorithm)
    return algorithm


def step_of_the_paper(own: Tensor, others: dict[int, Tensor], delta_max: float) -> Tensor:
    total, squares = 1 - sum(WEIGHTS.values()), 0.0
    for j in sorted(others, key=lambda j: float((others[j] - own).norm())):
        if (total := total + WEIGHTS[j]) <= 1 - delta_max + 1e-9:
            squares += WEIGHTS[j] * float((others[j] - own).norm()) ** 2
    clipped = [WEIGHTS[j] * (x - own) * min(1, squares**0.5 / float((x - own).norm())) for j, x in others.items()]
    return torch.stack(clipped).sum(0)


@pytest.mark.parametrize("is_carried", [False, True])
@pytest.mark.parametrize(("wire", "num_faulty", "delta_max"), [("fp32", 1, 0.15), ("bf16", 2, 0.35)])
def test_mixing_follows_the_paper(wire: str, num_faulty: int, delta_max: float, is_carried: bool) -> None:
    noise = torch.randn(5, 100, generator=torch.Generator().manual_seed(0))
    own = noise[0].bfloat16().float()
    others = {j: (own + 0.03 * j**3 * noise[j]).bfloat16().float() for j in WEIGHTS}
    now, plan = own + is_carried, make_plan(0, 0, WEIGHTS)
    peer = peer_with(now, wire_dtype=wire, clipped_gossip=num_faulty)
    peer.mixing.exchange(plan)
    sent = {j: peer_with(x, wire_dtype=wire).mixing.exchange(plan).send[1] for j, x in {0: own, **others}.items()}
    late = MixResult({j: ModelPair(sent[0], sent[j], WEIGHTS[j], 2) for j in others}, {}, frozenset(), frozenset())
    peer._whole_models.mix(plan, late if is_carried else Inbox({j: sent[j] for j in others}), Mock())
    torch.testing.assert_close(peer.state.params, now + step_of_the_paper(own, others, delta_max))


def pull(peer: GossipAlgorithm, neighbor: int, distance: float) -> float:
    """Return how far a round with only this neighbour moves the model."""
    x = peer.state.params.fill_(1.0)
    peer._whole_models.mix(make_plan(0, 0, {neighbor: 0.25}), Inbox({neighbor: x + distance}), Mock())
    return float(x) - 1


def test_a_faulty_neighbor_is_clipped_when_it_is_the_only_active_one() -> None:
    peer = peer_with(torch.ones(1), algorithm="matcha")
    assert pull(peer, 1, 8.0) == 0
    assert pull(peer, 2, 0.5) == 1 / 16
    assert {pull(peer, 1, 8.0) for _ in range(2 * MEMORY)} == {1 / 16}


def test_a_peer_mixes_with_the_only_neighbor_that_ever_appears() -> None:
    peer = peer_with(torch.ones(1))
    assert [pull(peer, 1, 0.5) for _ in range(MEMORY + 1)][-2:] == [0, 1 / 16]


@pytest.mark.parametrize(
    "options", [{"topology": "star"}, {"peers": 2}, {"wire_dtype": "int8"}, {"task": "timing"}, {"algorithm": "relay"}]
)
def test_clipping_is_refused_where_it_cannot_work(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="--clipped-gossip: "):
        make_schedule(validated({"clipped_gossip": 1, **options}))


def test_a_script_sends_no_unclipped_gradients() -> None:
    request = read_options({"clipped_gossip": 1, "partition": "own"}).request([], total=3)
    assert (request.options["algorithm"], request.options["clipped_gossip"]) == ("dpsgd", 1)
    assert not resolve_request(request, Workload(is_adam=True)).mix_gradients
    with pytest.raises(ConfigError, match="clips only models"):
        read_options({"clipped_gossip": 1, "mix_gradients": True})
