"""Stochastic gradient push on a directed graph: plug-ins with options and metrics. Run this from the root of the repository:

    grapevine simulate --algorithm examples.gradient_push:GradientPush --topology examples.gradient_push:Exponential \\
        --topology-option fan_out=2 --max-rounds 200

docs/guides/plug-ins.md explains the interfaces.
"""

from collections.abc import Mapping
from typing import Any

import torch

from grapevine.algorithms import (
    Accumulate,
    Algorithm,
    CounterMetric,
    Exchange,
    GaugeMetric,
    PeerState,
    RoundGenerator,
    RoundPlan,
    Update,
    local_step,
    mix_,
    option,
)
from grapevine.topology import Edge, Topology

#: Weights are sent as float32, and must not underflow to 0.
TINY = 1e-30


class GradientPush(Algorithm):
    """Stochastic gradient push (Assran, Loizou, Ballas and Rabbat 2019, arXiv 1811.10792, algorithm 1).

    A column-stochastic matrix W preserves the sum of the vectors, but spreads it unevenly. Push-sum mixes a scalar weight in the same way,
    and divides by it. With w_i(0) = 1, and the gradient g_i(k) taken at z_i(k):

        x_i(k+1) = sum_j W_ij (x_j(k) - lr * g_j(k))
        w_i(k+1) = sum_j W_ij w_j(k)
        z_i(k+1) = x_i(k+1) / w_i(k+1)

    Grapevine trains, evaluates and saves `state.params`, so that vector holds the de-biased model z, and x = w z is implicit.
    """

    supports_directed_topology = True
    supports_varying_topology = True
    sends_after_close = True
    keeps_mean = False  # only the mean weighted by w

    min_weight: float = option(0.1, "push-sum weight below which a step is not divided by it", ge=0, lt=1)

    push_weight = GaugeMetric("Push-sum weight. Its sum over all peers is constant until a peer is lost")
    returned_weight = CounterMetric("Push-sum weight that this peer kept because an exchange was dropped")
    drained_rounds = CounterMetric("Rounds in which the push-sum weight was below min_weight")

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.weight = 1.0

    def round(self, plan: RoundPlan) -> RoundGenerator:
        z = self.state.params
        trained = z[: self.state.num_parameters]  # without buffers, such as BatchNorm statistics
        done = yield Accumulate()
        before = trained.clone()
        local_step(self, plan, done)
        if self.weight >= self.min_weight:
            trained.lerp_(before, 1 - 1 / self.weight)  # a step of x moves z by 1 / w times as much
        else:  # without live in-neighbours, w tends to 0, and the steps would grow without bound
            self.drained_rounds.inc()

        inbox = yield Exchange.push(plan, torch.cat([z, z.new_tensor([self.weight])]))

        returned = self.weight * sum(share for j, share in plan.out_neighbors.items() if j in inbox.lost)
        kept = self.weight * plan.self_weight + returned
        valid = {j: sent for j, sent in inbox.vectors.items() if sent.isfinite().all() and sent[-1] > 0}
        received = {j: share * float(valid[j][-1]) for j, share in plan.in_neighbors.items() if j in valid}
        if total := kept + sum(received.values()):
            mix_(z, kept / total, {j: w / total for j, w in received.items()}, {j: valid[j][:-1] for j in received})
        self.weight = max(total, TINY)

        self.push_weight.set(self.weight)
        self.returned_weight.inc(returned)
        corrupt = dict.fromkeys(inbox.vectors.keys() - valid.keys(), "corrupt")
        return Update(done, {**inbox.lost, **corrupt}, len(received))

    # The weight belongs in this peer's checkpoints. A new peer copies only z, and starts with the weight 1.

    def edges(self) -> Mapping[str, Any]:
        return {"weight": self.weight}

    def restore_edges(self, edges: Mapping[str, Any]) -> None:
        self.weight = float(edges["weight"])


class Exponential(Topology):
    """The directed exponential graph: peer i sends to the peers i + 1, i + 2, i + 4, ... in turn."""

    directed = True

    fan_out: int = option(1, "out-neighbours of a peer in each round", ge=1)

    @classmethod
    def make_rounds(cls, num_peers: int, seed: int) -> list[list[Edge]]:
        hops = [2**k for k in range((num_peers - 1).bit_length())]
        return [
            [(i, (i + hop) % num_peers) for i in range(num_peers) for hop in (hops[k:] + hops[:k])[: cls.fan_out]]
            for k in range(len(hops))
        ]
