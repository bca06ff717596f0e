"""Tests the format of slow edges, and the other parts of the mixing that depend on the bounds of tensors."""

import math
import random
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, SecondMoment
from grapevine.gossip.core.effects import Inbox
from grapevine.gossip.core.outliers import CORRUPT, OUTLIER, Outliers
from grapevine.gossip.mixing import references
from grapevine.gossip.mixing.formats import Mixing, PlainMixing
from grapevine.gossip.mixing.moments import INT8, MomentMixing
from grapevine.gossip.mixing.references import MAX_EDGES, ReferenceMixing
from grapevine.gossip.mixing.replicas import ReplicaMixing
from grapevine.gossip.mixing.slice_mixing import NO_WORK
from grapevine.wire.compression import PIECE
from grapevine.wire.slice_header import Span
from grapevine_topology.schedule import make_plan
from tests.gossip.lockstep import PlainSGD

D = 20_000
Format = Callable[[PeerState, Outliers], Mixing]


@pytest.fixture(params=[2, 4])
def bits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr(references, "BITS", request.param)
    return int(request.param)


@pytest.fixture(autouse=True)
def _seeded() -> None:
    torch.manual_seed(0)


class Peers:
    """Peers with the models `x` [peers, d]."""

    def __init__(self, x: Tensor, kind: Format = ReferenceMixing, **state: Any) -> None:
        self.x = x
        states = [PeerState(i, len(x), each, PlainSGD(each, 0.1), 1, "peers", **state) for i, each in enumerate(x)]
        self.mixings: list[Any] = [kind(each, Outliers()) for each in states]
        self.open: dict[tuple[int, int], tuple[Span, Tensor]] = {}

    def begin(self, start: int = 0, stop: int = 0, edge: tuple[int, int] = (0, 1)) -> None:
        span = Span(start, stop or self.x.shape[1], self.x.shape[1])
        for i, j in (edge, edge[::-1]):
            self.open[i, j] = span, self.mixings[i].encode({j: span})[j].clone()
            assert self.open[i, j][1].nbytes == self.mixings[i].num_bytes(span)

    def mix(self, i: int, j: int, weight: float = 0.5) -> str:
        (span, sent), inbox = self.open[i, j], Inbox({j: self.open[j, i][1]})
        update = self.mixings[i].mix_(make_plan(0, i, {j: weight}), inbox, NO_WORK, {j: sent}, {j: span})
        return str(update.lost.get(j, ""))

    def end(self, edge: tuple[int, int] = (0, 1), weights: Sequence[float] = (0.5, 0.5)) -> str:
        """Return why nothing was mixed, which must be the same at both ends."""
        (why,) = {self.mix(*edge, weights[0]), self.mix(*edge[::-1], weights[1])}
        return why

    def exchange(self, start: int = 0, stop: int = 0, weights: Sequence[float] = (0.5, 0.5)) -> str:
        self.begin(start, stop)
        return self.end(weights=weights)

    def walk(self, num_slices: int) -> list[str]:
        return [self.exchange(k * D // num_slices, (k + 1) * D // num_slices) for k in range(num_slices)]

    def spread(self, part: slice = slice(None)) -> float:
        return float((self.x[:, part] - self.x[:, part].mean(0)).norm())


def drifted(size: int = D, kind: Format = ReferenceMixing, by: float = 0.002, n: int = 2, **state: Any) -> Peers:
    peers = Peers(0.02 * torch.randn(size).repeat(n, 1), kind, **state)
    peers.x += by * torch.randn(n, size)
    return peers


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_exchanges_keep_the_mean_and_converge_despite_faults(bits: int, seed: int) -> None:
    rng, edges = random.Random(seed), [(0, 1), (1, 2), (0, 2)]
    sizes = (*(rng.choice([0, 1, 12, 64, 100, 640]) for _ in range(8)), 9000 if seed else PIECE + 7, 5, 9000, 16)
    size = sum(sizes)
    peers = drifted(size, n=3, tensor_sizes=sizes, num_params=sum(sizes[:-3]))
    peers.x[:, sum(sizes[:-3]) :] -= 0.2  # a positive buffer could skip a change
    before, reasons = peers.spread(), set()
    for edge in edges:
        peers.begin(edge=edge)
    for k in range(90):
        i, j = edge = rng.choice(edges)
        mean, fault = peers.x.mean(0), rng.randrange(8) if k < 45 else -1
        if fault == 0:
            peers.mix(i, j, 0.3)
        elif fault != 1:
            if fault == 2:
                peers.mixings[j].discard(i)
            reasons.add(peers.end(edge, (0.3, 0.3)))
            torch.testing.assert_close(peers.x.mean(0), mean, rtol=0, atol=1e-7)
            if fault != 2:
                places = peers.mixings[i]._quantized.places(peers.open[edge][0])
                own, other = (peers.mixings[a]._edges[b].reference for a, b in (edge, edge[::-1]))
                assert torch.equal(own[places.start : places.stop], other[places.start : places.stop])
        start, stop = sorted(rng.sample(range(size + 1), 2)) if k < 60 else (0, size)
        peers.begin(start, stop, edge)
    assert reasons == {"", "restarted"}
    assert peers.spread() < 0.1 * before


def test_the_first_exchange_mixes_the_small_changes_of_fine_tuning(bits: int) -> None:
    peers = drifted(by=2e-5)
    before = peers.spread()
    assert peers.mixings[0].num_bytes(Span.whole(D)) < D * (bits + 0.3) / 8
    assert not peers.exchange()
    assert peers.spread() < {2: 0.45, 4: 0.12}[bits] * before


@pytest.mark.slow
@pytest.mark.parametrize("by", [2e-6, 2e-5, 2e-4])
def test_an_old_reference_does_no_damage_and_catches_up(bits: int, by: float) -> None:
    peers = drifted(by=by)
    peers.x += 0.02 * torch.randn(D)
    before, rounding = peers.spread(), float((peers.x[0] - peers.x[0].half()).norm())
    for _ in range(24 // bits):
        assert not peers.exchange()
        assert peers.spread() < before + 1e-3 * peers.x[0].norm()
    assert peers.spread() < max(0.2 * before, rounding / 2)


def test_a_lost_vote_costs_its_span_and_a_restart_one_exchange() -> None:
    peers = drifted()
    peers.walk(4)
    peers.begin(D // 4, D // 2)
    peers.mix(0, 1)
    assert peers.walk(4) == ["", "restarted", "", ""]
    peers.mixings[1].discard(0)
    assert peers.walk(4) == ["restarted", "", "", ""]
    peers.mixings[1].set_origin()  # which now differs from that of peer 0
    assert peers.walk(4) + peers.walk(3) == ["restarted"] + [""] * 6


def test_a_peer_can_take_without_giving(bits: int) -> None:
    peers = drifted()
    ahead, before = peers.x[1].clone(), peers.spread()
    assert not any(peers.exchange(weights=(1.0, 0.0)) for _ in range(12 // bits))
    assert torch.equal(peers.x[1], ahead)
    assert peers.spread() < 0.05 * before


def test_unused_rows_and_masks_stay_unchanged(bits: int) -> None:
    mask = torch.full((100, 100), torch.finfo().min).triu(1).flatten()
    initial = torch.cat([torch.randn(1600), mask, mask[:100]])
    peers = Peers(initial.repeat(2, 1), tensor_sizes=(1600, 10_000, 100), num_params=1600)
    peers.x[0, :16] += torch.randn(16)
    before = peers.spread(slice(16))
    assert not any(peers.exchange() for _ in range(2))
    assert peers.spread(slice(16)) < 0.4 * before
    assert (peers.x[:, 16:64] - initial[16:64]).abs().max() < 1e-3, "the rounding of the reference"
    assert (peers.x[:, 64:] == initial[64:]).all()


@pytest.mark.parametrize("kind", [ReferenceMixing, ReplicaMixing])
def test_a_large_tensor_does_not_hide_the_next_one(kind: Format) -> None:
    peers = drifted(PIECE + 50, kind, tensor_sizes=(10, PIECE, 10, 30), wire=INT8)
    peers.x[:, -40:-30] += 1e3 * torch.rand(2, 10)
    before = peers.spread(slice(-30, None))
    assert not peers.exchange(3)
    assert peers.spread(slice(-30, None)) < 0.6 * before


@pytest.mark.parametrize("kind", [ReferenceMixing, PlainMixing])
def test_variances_mix_exactly_and_stay_positive(kind: Format) -> None:
    peers = Peers(torch.ones(2, 4), kind, num_params=1)
    peers.x[:, 1:] = torch.tensor([[1e6, 1e-4, 1.0], [3e6, 3e-4, 0.1]])
    peers.begin()
    peers.x[0, 3] = 0.01
    assert not peers.end()
    assert peers.x[0].tolist() == pytest.approx([1.0, 2e6, 2e-4, 0.01])


@pytest.mark.parametrize("index", [0, -1], ids=["parameter", "buffer"])
@pytest.mark.parametrize(("value", "why"), [(math.nan, CORRUPT), (math.inf, CORRUPT), (1e4, OUTLIER), (3e38, OUTLIER)])
def test_both_ends_refuse_a_broken_model(index: int, value: float, why: str) -> None:
    peers = drifted(200, num_params=190)
    healthy, peers.x[1, index] = peers.x[0].clone(), value
    assert peers.exchange() == why
    assert torch.equal(peers.x[0], healthy)
    peers.x[1, index] = 0.0
    assert not peers.exchange()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ReferenceMixing, PlainMixing])
def test_slices_refuse_a_diverged_model_but_no_healthy_one(kind: Format) -> None:
    peers = drifted(kind=kind)
    peers.x[0, :1000] = 0.0  # a zero-initialized tensor, which only peer 1 has trained
    peers.x[:, -20:] = torch.tensor([[0.1], [0.5]])
    for _ in range(2):
        assert not any(peers.walk(20))
        peers.x += 0.002 * torch.randn(2, D)
    peers.x[1] += 0.02 * torch.randn(D)  # peer 0 was suspended
    assert not any(peers.walk(20))
    peers.x[1] += 0.3 * torch.randn(D)
    assert set(peers.walk(20)) == {OUTLIER}


def test_the_number_of_references_has_a_bound() -> None:
    mixing = drifted(100).mixings[0]
    for j in range(2 * MAX_EDGES):
        assert mixing.can_add(j) == (j < MAX_EDGES)
        mixing.encode({j: Span.whole(100)})
    assert [j for j in range(2 * MAX_EDGES) if mixing.can_add(j)] == [*range(MAX_EDGES, 2 * MAX_EDGES)]
    mixing.retain_neighbors([MAX_EDGES])
    assert mixing.can_add(0)


@pytest.mark.parametrize("inner", [ReferenceMixing, PlainMixing])
def test_moments_add_little_to_a_payload_and_each_tensor_has_its_own_scale(inner: Format) -> None:
    size = PIECE + 1000
    moments = torch.tensor([[1e-12], [9e-12]]) * (1 + torch.rand(size))
    moments[:, :10] = moments[:, -7:] = 1.0
    expected = moments.mean(0)

    def kind(state: PeerState, outliers: Outliers) -> Mixing:
        own = [SecondMoment(0, size, moments[state.peer], 0.5)]
        return MomentMixing(state, outliers, inner(state, outliers), lambda: own)

    peers, span = drifted(size, kind, tensor_sizes=(10, size - 17, 7)), Span.whole(size)
    assert peers.mixings[0].num_bytes(span) < 1.3 * drifted(size, inner).mixings[0].num_bytes(span)
    assert not peers.exchange(3)
    torch.testing.assert_close(moments, expected.expand(2, -1), rtol=0.03, atol=0)


def test_a_reference_has_the_same_bits_on_every_host(bits: int) -> None:
    peers = Peers(torch.zeros(2, 1000))
    peers.x += (torch.arange(2000).view(2, -1) ** 3 % 10_007 - 5000) * 2.0**-24
    assert not any(peers.exchange() for _ in range(3))
    assert zlib.crc32(peers.mixings[0]._edges[1].reference.numpy()) == {2: 658788177, 4: 1026528523}[bits]
