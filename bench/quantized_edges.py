"""Compares the formats of a slow edge at equal bytes, and measures their CPU time.

    python bench/quantized_edges.py [--seeds 3] [--link 200] [WORKLOAD ...]
    python bench/quantized_edges.py --cpu

Six peers train a small model. Each edge of their ring has the bandwidth to send the fp32 model in `--link` steps. A cell
has the mean test loss of the peers' own models, and their spread: the distance from their mean, relative to how far that has moved.
"""

import argparse
import copy
import random
import time
from bisect import bisect_right
from collections.abc import Callable
from typing import NamedTuple
from unittest.mock import Mock, patch

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from grapevine.gossip.core.algorithm import PeerState, SecondMoment
from grapevine.gossip.core.effects import Inbox
from grapevine.gossip.core.outliers import Outliers
from grapevine.gossip.mixing import references
from grapevine.gossip.mixing.formats import Mixing, PlainMixing
from grapevine.gossip.mixing.moments import INT8, MomentMixing
from grapevine.gossip.mixing.replicas import ReplicaMixing
from grapevine.gossip.mixing.slice_mixing import NO_WORK
from grapevine.training.model.flat import FlatModel
from grapevine.wire.slice_header import Span
from grapevine_topology.schedule import make_plan

PEERS, STEPS, BATCH, CLASSES, SAMPLES = 6, 120, 32, 12, 12_000
#: An edge spends its bytes once in this many steps.
PERIOD = 4
FORMATS = ("fp32", "int8", "4 bits", "2 bits")


class Workload(NamedTuple):
    model: str
    lr: float = 2e-3
    is_skewed: bool = False
    is_redrawn: bool = False
    has_origin: bool = True


WORKLOADS = {
    "iid": Workload("dense"),
    "non-iid": Workload("dense", is_skewed=True),
    "redrawn": Workload("dense", is_skewed=True, is_redrawn=True),
    "batch-norm": Workload("batch-norm", is_skewed=True),
    "embedding": Workload("embedding", 2e-2),
    "rate-2e-5": Workload("dense", 2e-5),
    "rate-2e-5-from-zeros": Workload("dense", 2e-5, has_origin=False),
}


def problem(name: str) -> tuple[nn.Module, Tensor, Tensor]:
    """Return a model, and the inputs and labels of synthetic data."""
    labels = torch.arange(SAMPLES) % CLASSES
    if name == "embedding":
        frequencies = torch.randn(CLASSES, 2000).exp() / torch.arange(20, 2020)
        tokens = torch.multinomial(frequencies, 8 * SAMPLES // CLASSES, True).view(CLASSES, -1, 8)
        model = nn.Sequential(nn.EmbeddingBag(2000, 16), nn.Linear(16, CLASSES))
        return model, tokens.transpose(0, 1).flatten(0, 1), labels
    inputs = torch.randn(CLASSES * 8, 32)[torch.arange(SAMPLES) % (CLASSES * 8)] + torch.randn(SAMPLES, 32)
    layers = nn.Linear(32, 160), nn.LayerNorm(160), nn.ReLU(), nn.Linear(160, 160), nn.ReLU(), nn.Linear(160, CLASSES)
    if name == "batch-norm":
        return nn.Sequential(nn.BatchNorm1d(32), *layers), inputs * torch.logspace(-1, 3, 32), labels
    return nn.Sequential(*layers), inputs, labels


def make_mixing(name: str, state: PeerState) -> Mixing:
    if name == "fp32":
        return PlainMixing(state, Outliers())
    if name == "int8":
        state.wire = INT8
        return ReplicaMixing(state, Outliers())
    with patch.object(references, "BITS", int(name[0])):
        return references.ReferenceMixing(state, Outliers())


class Peer:
    """A model with RMSprop, whose second moments are mixed if the data is skewed."""

    def __init__(self, model: nn.Module, name: str, workload: Workload) -> None:
        self.model = copy.deepcopy(model)
        flat = FlatModel(self.model)
        self.x, p, initial = flat.vector, flat.layout.num_params, flat.vector.clone()
        self.moments, self.steps = torch.zeros(p), 0
        state = PeerState(0, PEERS, self.x, Mock(), BATCH, "peers", num_params=p, tensor_sizes=(*flat.layout.sizes,))
        self.x.mul_(workload.has_origin)
        self.mixing = make_mixing(name, state)
        self.x.copy_(initial)
        if workload.is_skewed:
            self.mixing = MomentMixing(state, Outliers(), self.mixing, lambda: [SecondMoment(0, p, self.moments, 1.0)])

    def step(self, inputs: Tensor, labels: Tensor, lr: float) -> None:
        parts = torch.autograd.grad(cross_entropy(self.model(inputs), labels), [*self.model.parameters()])
        gradient, self.steps = torch.cat([each.flatten() for each in parts]), self.steps + 1
        self.moments.lerp_(gradient.square(), 1 / self.steps)
        self.x[: len(gradient)].addcdiv_(gradient, (self.moments + 1e-16).sqrt(), value=-lr)


def exchange(ends: dict[int, Mixing], span: Span) -> None:
    i, j = ends
    sent = {a: ends[a].encode({b: span})[b].clone() for a, b in ((i, j), (j, i))}
    for a, b in ((i, j), (j, i)):
        update = ends[a].mix_(make_plan(0, a, {b: 0.5}), Inbox({b: sent[b]}), NO_WORK, {b: sent[a]}, {b: span})
        assert not update.lost, (update.lost, span)


def largest_span(num_bytes: Callable[[Span], int], start: int, total: int, budget: float) -> Span:
    size = bisect_right(range(start + 1, total + 1), budget, key=lambda stop: num_bytes(Span(start, stop, total)))
    return Span(start, start + size, total)


def train(workload: Workload, name: str, link: int, seed: int) -> tuple[float, float]:
    """Return the loss and the spread."""
    torch.manual_seed(seed)
    model, inputs, labels = problem(workload.model)
    peers, rng = [Peer(model, name, workload) for _ in range(PEERS)], random.Random(seed)
    initial, total, ring = peers[0].x.clone(), len(peers[0].x), [*range(PEERS)]
    odds = 1.0 + 30 * workload.is_skewed * (labels[:-2000] % PEERS == torch.arange(PEERS)[:, None])
    batches = torch.multinomial(odds, STEPS * BATCH, True).view(PEERS, STEPS, BATCH)
    starts: dict[frozenset[int], int] = {}
    for step in range(STEPS):
        for peer, batch in zip(peers, batches[:, step], strict=True):
            peer.step(inputs[batch], labels[batch], workload.lr * (1 - step / STEPS))
        if (step + 1) % PERIOD:
            continue
        if workload.is_redrawn:
            rng.shuffle(ring)
        for edge in map(frozenset, zip(ring, ring[1:] + ring[:1], strict=True)):
            start, budget, num_bytes = (
                starts.get(edge, rng.randrange(total)),
                4 * total * PERIOD / link,
                peers[0].mixing.num_bytes,
            )
            while (span := largest_span(num_bytes, start, total, budget)).size:
                exchange({i: peers[i].mixing for i in edge}, span)
                start, budget = span.stop % total, budget - num_bytes(span)
            starts[edge] = start
    with torch.no_grad():
        loss = sum(float(cross_entropy(each.model.eval()(inputs[-2000:]), labels[-2000:])) for each in peers) / PEERS
    moves = torch.stack([(each.x - initial)[: len(each.moments)] for each in peers])
    return loss, float((moves - moves.mean(0)).norm(dim=1).mean() / moves.mean(0).norm())


def cpu_seconds(name: str, size: int, total: int = 1 << 22) -> float:
    """Return the CPU time that one end needs for a late exchange of this many elements."""
    models, times = torch.randn(total).repeat(2, 1), []
    ends = {i: make_mixing(name, PeerState(i, 2, x, Mock(), 1, "peers")) for i, x in enumerate(models)}
    for k in range(20):
        start = k * size % total
        models[:, start : start + size] += 0.01 * torch.randn(2, size)
        began = time.process_time()
        exchange(ends, Span(start, start + size, total))
        times.append(time.process_time() - began)
    return min(times) / 2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workloads", nargs="*", default=[*WORKLOADS])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--link", type=int, default=200)
    parser.add_argument("--cpu", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    print("|", *FORMATS, sep=" | ", end=" |\n|---|" + "--:|" * len(FORMATS) + "\n")
    for row in (1 << 10, 1 << 16, 1 << 20) if args.cpu else args.workloads:
        if args.cpu:
            cells = [f"{1e3 * cpu_seconds(name, row):.2f} ms" for name in FORMATS]
        else:
            runs = [
                [train(WORKLOADS[str(row)], name, args.link, seed) for seed in range(args.seeds)] for name in FORMATS
            ]
            cells = [f"{loss:.3f} ({spread:.3f})" for loss, spread in torch.tensor(runs).mean(1)]
        print(f"| {row}", *cells, sep=" | ", end=" |\n", flush=True)


if __name__ == "__main__":
    main()
