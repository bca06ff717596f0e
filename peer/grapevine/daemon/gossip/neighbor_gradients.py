"""The gradients that a script sends to its neighbours, and the newest one of each neighbour (option --mix-gradients).

A gradient has a slot for each parameter, so each optimizer of a script can use its own ones. A payload has the weight of each slot, a flag
for each slot that is 0 if its `.grad` was None, and then the values."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.pending import AccumulatedGradients
from grapevine.channel.gossip import PRESENT
from grapevine.protocols.gossip.algorithm import is_finite, zeros
from grapevine.protocols.gossip.effects import Exchange
from grapevine.wire.compression import WireFormat

#: A received gradient is dropped after this many rounds.
KEPT_ROUNDS: Final = 4


@dataclass(slots=True)
class _Received:
    """A neighbour's gradient for one parameter.

    Attributes:
        edge: The weight of this neighbour in the mixing matrix of that round.
    """

    values: Tensor
    weight: float
    is_present: bool
    edge: float
    round: int


class NeighborGradients:
    """Buffers the gradients that are exchanged with neighbours.

    Args:
        sizes: The number of elements of each parameter.
        reuses: Whether to reuse a neighbour's gradient in each step until a newer one arrives. With non-IID data, a step without it would
            be biased. With IID data, repeating it only adds noise.
    """

    def __init__(self, sizes: Sequence[int], wire: WireFormat, *, reuses: bool) -> None:
        self._own, self._wire, self._reuses = AccumulatedGradients(sizes), wire, reuses
        self._received: list[dict[int, _Received]] = [{} for _ in sizes]
        self._scratch = zeros(sum(sizes))
        self._payload = torch.empty(8 * len(sizes) + wire.num_bytes(sum(sizes)), dtype=torch.uint8)
        self._inboxes: list[Tensor] = []  # the default buffers still hold the models
        self._stored: dict[int, Tensor] = {}  # the memory of `_received`, by neighbour

    def add(self, slots: Sequence[Tensor], flags: Sequence[float], weight: float) -> None:
        """Add a gradient of the script to the next payload.

        Args:
            flags: For each slot: PRESENT, ABSENT if its `.grad` is None, or 0 if its optimizer takes no step.
        """
        for slot, flag in enumerate(flags):
            if flag:
                self._own.add(slot, slots[slot], weight, is_present=flag == PRESENT)

    def exchange(self, round: int, neighbors: Collection[int]) -> Exchange:
        """Return the exchange that sends the gradients accumulated since the last round. It runs after the exchange of models."""
        self._received = [
            {j: each for j, each in slot.items() if 0 <= round - each.round < KEPT_ROUNDS} for slot in self._received
        ]
        own, payload = self._own.take([*range(len(self._received))], self._scratch), self._payload
        head = torch.cat([own.weights, own.present]).view(torch.uint8)
        payload[: len(head)] = head
        self._wire.encode(own.values, payload[len(head) :])
        self._inboxes += [torch.empty_like(payload) for _ in range(len(self._inboxes), len(neighbors))]
        buffers = dict(zip(neighbors, self._inboxes, strict=False))
        return Exchange.swap(neighbors, payload, phase=1)._replace(atomic=False, buffers=buffers)

    def receive(self, round: int, neighbor: int, edge: float, payload: Tensor) -> bool:
        """Store the gradients of a payload. Return False if it is invalid."""
        sizes = self._own.sizes
        head, code = payload[: 8 * len(sizes)].view(torch.float32), payload[8 * len(sizes) :]
        if not (is_finite(head) and head.min() >= 0 and self._wire.is_valid(code, sum(sizes))):
            return False
        if not is_finite(values := self._wire.decode(code, self._scratch)):
            return False
        stored = self._memory_of(neighbor).split_with_sizes(sizes)
        slots = zip(self._received, stored, values.split_with_sizes(sizes), *head.view(2, -1).tolist(), strict=True)
        for received, memory, part, weight, present in slots:
            if weight:
                received[neighbor] = _Received(memory.copy_(part), weight, bool(present), edge, round)
        return True

    def _memory_of(self, neighbor: int) -> Tensor:
        if neighbor not in self._stored:
            unused = set(self._stored).difference(*self._received)
            self._stored[neighbor] = self._stored.pop(min(unused)) if unused else torch.empty_like(self._scratch)
        return self._stored[neighbor]

    def mix_(self, slots: Sequence[Tensor], flags: list[float], weight: float) -> None:
        """Average the script's gradient with those of the neighbours, in place, and update `flags`."""
        for slot, received in enumerate(self._received):
            if not (flags[slot] and received):
                continue
            others = [received[j] for j in sorted(received)]
            # Cap the mixing weights. With MATCHA, or with gradients from several rounds, they could leave no weight for the local gradient.
            edges = [min(each.edge, 1 / (1 + len(others))) for each in others]
            total = (1 - sum(edges)) * weight
            for each, edge in zip(others, edges, strict=True):
                total += edge * each.weight
                slots[slot].lerp_(each.values, edge * each.weight / total)
                flags[slot] = PRESENT if each.is_present else flags[slot]
            if not self._reuses:
                received.clear()
