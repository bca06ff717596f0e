"""Tests which outer momentum an edge proposes, and what it adds to the models."""

import pytest
import torch

from grapevine.gossip.core.link_model import HOPS, WINDOW
from grapevine.gossip.exchange.slices import PayloadCosts, SlicedEdge
from grapevine.gossip.mixing.outer_momentum import proposal
from tests.gossip.test_references import D, Peers

SIZE = 25_000_000


def walked(transfer: float, exchanges: int = 400, *, round_trip: float = 0.0, loop_lag: float = 0.0) -> SlicedEdge:
    """Return an edge after one exchange in each step of 1 s. The link needs `transfer` seconds for the fp32 model."""
    edge = SlicedEdge(PayloadCosts(SIZE, 4 * SIZE, quantized_bytes=1 / 14, quantized_work=1.0), (0, 1))
    edge.link.round_trip, edge.link.loop_lag = round_trip, loop_lag
    for round in range(exchanges):
        exchange(edge, round, transfer, round_trip + HOPS * loop_lag)
    return edge


def exchange(edge: SlicedEdge, round: int, transfer: float, delay: float = 0.0) -> None:
    header = edge.header(1.0, SIZE, allows_quantized=True)
    num_bytes = 4 * (header.stop - header.start) // (14 if header.is_quantized else 1)
    edge.link.observe(num_bytes, delay + transfer * num_bytes / (4 * SIZE))
    edge.count_mixed(round)
    edge.advance(header, header)


def test_the_default_rises_as_in_nesterovs_method_up_to_its_limit() -> None:
    assert proposal(walked(1000, WINDOW - 1), None, 8, 1) == 0
    edge = walked(500)
    assert edge.rounds_per_model == pytest.approx(500 / 14 / 0.92, rel=0.03)
    passes = 400 / edge.rounds_per_model
    assert proposal(edge, None, 8, 1) == pytest.approx(passes / (passes + 3), rel=0.03)
    edge = walked(2000)
    edge.quantized_passes = 1000
    assert [proposal(edge, None, peers, 1) for peers in (2, 4, 64)] == pytest.approx([0.4, 0.7, 55 / 65])


@pytest.mark.parametrize("transfer", [0.01, 1, 50])
def test_a_faster_link_gets_no_default(transfer: float) -> None:
    assert proposal(walked(transfer, 50), None, 8, 1) == 0


def test_the_default_counts_the_steps_of_long_rounds() -> None:
    edge = walked(100)
    assert proposal(edge, None, 8, 1) == 0
    assert proposal(edge, None, 8, 5) > 0.5


def test_a_given_momentum_applies_to_every_quantized_edge() -> None:
    assert proposal(walked(50, 50), 0.5, 8, 1) == 0.5
    assert proposal(walked(0.01, 50), 0.5, 8, 1) == 0


@pytest.mark.parametrize("delay", [0.3, 0.9, 5.0])
@pytest.mark.parametrize("cause", ["round_trip", "loop_lag"])
def test_a_delay_does_not_make_a_fast_link_look_narrow(cause: str, delay: float) -> None:
    edge = walked(0.01, 100, **{cause: delay / (HOPS if cause == "loop_lag" else 1)})
    assert (edge.is_quantized, edge.span.size) == (False, SIZE // 2)
    assert edge.link.limit == {"round_trip": "latency", "loop_lag": "host"}[cause]


def test_a_link_that_was_once_fast_gets_no_default_whatever_delays_it() -> None:
    """Neither the pings nor this peer's event loop show the delay, as if the other host were busy."""
    edge = walked(0.01, 20)
    for round in range(20, 400):
        exchange(edge, round, 0.01, delay=2.0)
        assert proposal(edge, None, 8, 1) == 0
    assert edge.is_quantized


def test_peers_on_one_host_get_no_default() -> None:
    edge = walked(1000)
    edge.link.is_loopback = True
    for round in range(400, 420):
        exchange(edge, round, 1000)
    assert proposal(edge, None, 8, 1) == 0


def test_one_odd_measurement_does_not_interrupt_the_default() -> None:
    edge = walked(500)
    before = proposal(edge, None, 8, 1)
    edge.link.loop_lag = 1.0  # so the next exchange seems to be all delay
    for round in range(400, 420):
        exchange(edge, round, 500)
        edge.link.loop_lag = 0.0
        assert proposal(edge, None, 8, 1) > 0.8 * before or not edge.is_quantized
    assert proposal(edge, None, 8, 1) > 0.8 * before


def with_momentum(momentum: float, num_params: int = D) -> Peers:
    peers = Peers(torch.zeros(2, D), num_params=num_params)
    for i, mixing in enumerate(peers.mixings):
        mixing.momentum = {1 - i: momentum}
    return peers


@pytest.mark.slow
@pytest.mark.parametrize("momentum", [0.0, 0.5, 0.8])
def test_the_mean_moves_as_with_heavy_ball_momentum_but_the_buffers_do_not(momentum: float) -> None:
    torch.manual_seed(0)
    peers, step = with_momentum(momentum, num_params=D // 2), 1e-3 * torch.randn(D)
    for count in range(60):
        noise = 2e-2 * torch.randn(D)
        peers.x += step + torch.stack([noise, -noise])
        assert not peers.exchange()
        if count == 19:
            before = peers.x.mean(0)
    moved, step = (peers.x.mean(0) - before).view(2, -1) / 40, step.view(2, -1)
    speeds = (moved * step).sum(1) / step.square().sum(1)
    assert speeds.tolist() == pytest.approx([1 / (1 - momentum), 1], rel=0.1)


def test_a_new_edge_does_not_repeat_the_way_from_the_initial_model() -> None:
    torch.manual_seed(0)
    peers = with_momentum(0.85)
    peers.x += torch.randn(D) + 1e-3 * torch.randn(2, D)
    before = peers.x.mean(0)
    assert not any(peers.exchange() for _ in range(8))
    assert (peers.x.mean(0) - before).norm() < 0.03 * before.norm()
