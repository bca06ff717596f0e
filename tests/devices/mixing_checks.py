"""Checks the formats of gossip with one end on the fake device and the other one on the CPU. test_checks.py runs this program."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState, SecondMoment
from grapevine.gossip.core.effects import Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.core.spare_memory import SpareMemory, edited_beside
from grapevine.gossip.mixing.drift import DriftCorrection
from grapevine.gossip.mixing.formats import Mixing, PlainMixing
from grapevine.gossip.mixing.moments import INT8, MomentMixing
from grapevine.gossip.mixing.references import ReferenceMixing
from grapevine.gossip.mixing.slice_mixing import NO_WORK
from grapevine.wire.slice_header import Span
from grapevine_topology.schedule import make_plan
from tests.devices import fake
from tests.devices.device import open_device

DEVICE, CPU = open_device(), torch.device("cpu")
SIZES = (7, 100_000, 640, 200_001, 5)
D = sum(SIZES)
Format = Callable[[PeerState, Outliers, DriftCorrection], Mixing]


def with_moments(state: PeerState, outliers: Outliers, drift: DriftCorrection) -> Mixing:
    moments = [SecondMoment(0, D - 5, state.params[:-5].square() + state.peer, 1.0)]
    return MomentMixing(state, outliers, ReferenceMixing(state, outliers, drift), lambda: moments)


class Edge:
    """Two models, of which the first is on this device."""

    def __init__(self, device: torch.device, kind: Format, **options: Any) -> None:
        self._generator = torch.Generator().manual_seed(0)
        initial = torch.randn(D, generator=self._generator)
        self.models, self.ends = [initial.to(device, copy=True), initial], list[Any]()
        for peer, x in enumerate(self.models):
            options |= {"tensor_sizes": SIZES, "num_params": D - 5, "spare": SpareMemory(lambda: True)}
            state, outliers = PeerState(peer, 2, x, Mock(), 1, "peers", **options), Outliers()
            drift = DriftCorrection(state, outliers)
            drift._gains[1 - peer] = 0.1
            self.ends.append(kind(state, outliers, drift))
            self.ends[-1].momentum = {1 - peer: 0.5}

    def step(self) -> None:
        for x in self.models:
            x += (0.01 * torch.randn(D, generator=self._generator)).to(x.device)

    def exchange(self, span: Span) -> Tensor:
        """Return the payload of the first end."""
        sent: list[Tensor] = [end.encode({1 - i: span})[1 - i].clone() for i, end in enumerate(self.ends)]
        for i, j in ((0, 1), (1, 0)):
            update = self.ends[i].mix_(make_plan(0, i, {j: 0.5}), Inbox({j: sent[j]}), NO_WORK, {j: sent[i]}, {j: span})
            assert not update.lost, update.lost
        return sent[0]

    def train(self) -> Tensor:
        for start, stop in ((0, D), (3, 100_100), (100_100, D), (0, D)):
            self.step()
            self.exchange(Span(start, stop, D))
        return torch.stack([x.cpu() for x in self.models])


def check_the_references_of_a_device_and_a_cpu_are_bit_equal() -> None:
    edge = Edge(DEVICE, ReferenceMixing)
    edge.train()
    own, other = edge.ends[0]._edges[1].reference, edge.ends[1]._edges[0].reference
    assert own.is_cpu
    assert torch.equal(own, other)
    assert not torch.equal(own, edge.ends[0]._origin)


def check_each_format_gives_the_result_of_the_cpu() -> None:
    formats: list[tuple[Format, dict[str, Any]]] = [(PlainMixing, {}), (PlainMixing, {"wire": INT8})]
    for kind, options in (*formats, (ReferenceMixing, {}), (with_moments, {})):
        result, expected = (Edge(device, kind, **options).train() for device in (DEVICE, CPU))
        assert (result - expected).norm() < 1e-4 * expected.norm(), (kind, options)


def check_only_payloads_and_references_cross_to_the_host() -> None:
    edge, span = Edge(DEVICE, ReferenceMixing), Span(0, D // 2, D)
    edge.step()
    before = fake.counts.copy()
    payload = edge.exchange(span)
    counts = fake.counts - before
    assert counts["to_host_bytes"] < 1.05 * (payload.nbytes + 2 * span.size), counts
    assert counts["to_device_bytes"] < 1.05 * (4 * payload.nbytes + 2 * 2 * span.size), counts


def check_spare_memory_moves_to_the_host_with_its_values() -> None:
    spare, model = SpareMemory(lambda: True), torch.ones(8, device=DEVICE)
    assert SpareMemory(lambda: False).zeros(8, model).is_cpu
    vector = spare.zeros(8, model)
    for is_released in (False, True):
        assert vector.is_cpu == is_released
        with edited_beside(vector, model) as values:
            values += model
        assert spare.release() != is_released
    assert vector.tolist() == [2.0] * 8
    assert spare.zeros(8, model).is_cpu


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
