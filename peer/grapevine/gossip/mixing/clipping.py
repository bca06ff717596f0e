"""ClippedGossip (He, Karimireddy, Jaggi 2022, arXiv 2202.01545): a peer limits how far each neighbour can move its model.

    x_i <- x_i + sum_j W_ij min(1, tau_i / ||x_j - x_i||) (x_j - x_i)
    tau_i^2 = sum_{j in S} W_ij ||x_j - x_i||^2

This is the paper's adaptive radius. S has all neighbours except the F farthest, so delta_max is the weight of these. Clipping only reduces
the weight of an edge. Its two ends reduce it differently, so the mean of all models is not preserved.

With MATCHA or a slow link, the faulty neighbour may be the only one of a round. So S uses the latest distance to each neighbour.
"""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import PeerState
from grapevine.wire.compression import PIECE, pieces
from grapevine.wire.devices import beside
from grapevine_topology import RoundPlan

#: A neighbour counts as gone after this many mixing steps without it.
MEMORY: Final = 32


class _Edge(NamedTuple):
    distance: float
    weight: float
    step: int


class Clipping:
    """Clips the mixing weights of one peer, of whose neighbours up to `num_faulty` (F) may be faulty."""

    def __init__(self, state: PeerState, num_faulty: int) -> None:
        self._x, self._wire, self._num_faulty = state.params, state.wire, num_faulty
        self._scratch = state.params.new_empty(2, min(PIECE, state.params.numel()))
        self._edges: dict[int, _Edge] = {}
        self._step = 0

    def clip(self, plan: RoundPlan, received: Mapping[int, Tensor], late: Mapping[int, Tensor]) -> RoundPlan:
        """Return the plan with clipped weights.

        Args:
            received: The payload of each neighbour.
            late: For each exchange of an earlier round, the payload that this peer has sent.
        """
        weights = dict(zip(plan.neighbors, plan.weights, strict=True))
        distances = {j: self._distance(late.get(j), theirs) for j, theirs in received.items()}
        # Equal models need no clipping, and the mixing refuses those that are not finite.
        if not (distances := {j: each for j, each in distances.items() if 0 < each < math.inf}):
            return plan
        self._step += 1
        self._edges |= {j: _Edge(each, abs(weights[j]), self._step) for j, each in distances.items()}
        self._forget_gone()
        radius = self._radius()
        for j, distance in distances.items():
            weights[j] *= min(1.0, radius / distance)
        return plan._replace(weights=tuple(weights.values()), self_weight=1 - sum(weights.values()))

    def _forget_gone(self) -> None:
        """Forget former neighbours. The last F + 1 always stay, because one of them is healthy."""
        for j in sorted(self._edges, key=lambda j: self._edges[j].step)[: -self._num_faulty - 1]:
            if self._edges[j].step + MEMORY < self._step:
                del self._edges[j]

    def _radius(self) -> float:
        edges = sorted(self._edges.values())
        # If the other neighbours never appear, the peer must trust the nearest one, or it would train alone.
        nearest = edges[: -self._num_faulty] or edges[: int(self._step > MEMORY)]
        total = max(sum(each.weight for each in edges), 1.0)  # the weights of different rounds can exceed 1
        return math.sqrt(sum(each.weight * each.distance**2 for each in nearest) / total)

    def _distance(self, sent: Tensor | None, received: Tensor) -> float:
        norms = []
        for start, stop in pieces(self._x.numel()):
            first, second = self._scratch[:, : stop - start]
            mine = self._x[start:stop] if sent is None else self._piece(sent, start, first)
            norms.append(torch.dist(mine, self._piece(received, start, second)))
        return math.hypot(*torch.stack(norms).tolist())

    def _piece(self, payload: Tensor, start: int, out: Tensor) -> Tensor:
        if self._wire.name.kind == "fp32":
            return beside(payload[start : start + len(out)], out)
        return self._wire.decode_piece(payload, start, out)
