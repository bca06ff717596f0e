"""The gradients that a peer sends to its neighbours, and the newest one of each neighbour (option --mix-gradients).

A script's gradient has a slot for each parameter, so each of its optimizers can use its own ones. A task's has a single slot. A payload has
the weight of each slot, a flag for each slot that is 0 if its `.grad` was None, and then the values.

With fp32, a gradient is accumulated in its payload, and a received one is used in the buffer in which it has arrived."""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from grapevine.allreduce.pending import PRESENT, AccumulatedGradients
from grapevine.gossip.core.algorithm import is_finite, zeros
from grapevine.gossip.core.descent import Descent
from grapevine.gossip.core.effects import Exchange
from grapevine.gossip.robustness.deferral import Deferral, norm
from grapevine.gossip.robustness.gradient_screen import NOT_FINITE, GradientScreen, Screens, Sizes, measure
from grapevine.gossip.robustness.quarantine import WINDOW
from grapevine.members.anomaly import Screened
from grapevine.wire.compression import FP32, WireFormat, wire_format
from grapevine.wire.wire_dtype import WireDtype

#: A received gradient is dropped after this many rounds.
KEPT_ROUNDS: Final = 4


@dataclass(slots=True)
class _Received:
    """A neighbour's gradient for one slot.

    Attributes:
        payload: The fp32 payload of which `values` is a view.
        edge: The weight of this neighbour in the mixing matrix of that round.
    """

    payload: Tensor
    values: Tensor
    weight: float
    is_present: bool
    edge: float
    round: int


class NeighborGradients:
    """Buffers the gradients that are exchanged with neighbours.

    Args:
        sizes: The number of elements of each slot.
        wire: The format of the models.
        reuses: Whether to reuse a neighbour's gradient in each step until a newer one arrives. With non-IID data, a step without it would
            be biased. With IID data, repeating it only adds noise.

    Attributes:
        has_nonfinite: Whether the script has dropped a non-finite gradient since the last exchange.
    """

    def __init__(self, sizes: Sequence[int], wire: WireFormat, *, reuses: bool) -> None:
        if wire.name.keeps_replicas:  # top-k would need error feedback
            wire = wire_format(WireDtype("int8"))
        self._wire, self._reuses, self._is_plain = wire, reuses, wire.name == FP32.name
        self._head_bytes = 8 * len(sizes)
        # A straggler adds its gradient to the next fp32 payload while the last one is being sent.
        self._next, self._last = (zeros(2 * len(sizes) + sum(sizes)).view(torch.uint8) for _ in range(2))
        self._own = AccumulatedGradients(sizes, self._values(self._next))
        self._received: list[dict[int, _Received]] = [{} for _ in sizes]
        self._stored: list[Tensor] = []  # the fp32 payloads for `_received`
        self._encoded: list[Tensor] = []  # with another format: the payload to send, and then those to receive
        self.screens = Screens()
        self.has_nonfinite = False
        self._deferrals: defaultdict[int, Deferral] = defaultdict(Deferral)  # by sender, including this peer
        self._peer = self._num_peers = 0
        self._own_screen: GradientScreen | None = None  # has judged the last payload of this peer
        self._own_sizes = 0, Sizes()  # of this round, with the key of their screen
        self._sizes: dict[int, tuple[int, Sizes]] = {}
        self._seen_in: dict[int, int] = {}  # the last round in which each neighbour sent a payload

    @property
    def screened(self) -> Screened:
        """What this peer has withheld of its own gradients. Its neighbours apply the same rule to their copies."""
        return self._deferrals[self._peer].screened

    @property
    def has_received(self) -> bool:
        """Whether `mix_` would use the gradient of a neighbour."""
        return any(self._received)

    def shorten_(
        self, slots: Sequence[Tensor], flags: Sequence[float], weight: float, losses: Sequence[float], descent: Descent
    ) -> None:
        """Shorten a script's large gradient to what its loss justifies, before `add`. Only the sender knows that loss."""
        if not losses or (screen := self.screens.get(_key(torch.tensor(flags, device="cpu")))) is None:
            return
        screen.shortening.add(losses)
        parts = [slots[slot] for slot, flag in enumerate(flags) if flag]
        sizes = Sizes(norm(parts), weight)
        # An outlier is sent as it is, so that all peers limit it, and name this one.
        if not screen.exceeds_limit(sizes) and (factor := screen.justified(self._peer, sizes, parts, descent)) < 1:
            self._deferrals[self._peer].count("shorten", (1 - factor) * sizes.norm, screen.excess(sizes), weight)
            self._deferrals[self._peer].shorten_(parts, factor, sizes.norm, weight)

    def add(self, slots: Sequence[Tensor], flags: Sequence[float], weight: float) -> None:
        """Add a local gradient to the next payload.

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
        if not neighbors and self._own.is_empty:
            self._own_sizes, self._sizes = (0, Sizes()), {}
            return Exchange.swap((), self._last, phase=1)._replace(atomic=False)
        self._next, self._last = self._last, self._next
        own = self._own.swap(self._values(self._next))
        self._own_sizes, self._sizes = _measure(own.values, own.weights), {}
        if self._is_plain:
            payload, inboxes = self._last, self._unused(len(neighbors))
        else:
            size = self._head_bytes + self._wire.num_bytes(len(own.values))
            self._encoded += [self._last.new_empty(size) for _ in range(len(self._encoded), 1 + len(neighbors))]
            payload, *inboxes = self._encoded
            self._wire.encode(own.values, payload[self._head_bytes :])
        payload[: self._head_bytes] = torch.cat([own.weights, own.present]).view(torch.uint8)
        buffers = dict(zip(neighbors, inboxes, strict=False))  # the default buffers still hold the models
        return Exchange.swap(neighbors, payload, phase=1)._replace(atomic=False, buffers=buffers)

    def receive(self, round: int, neighbor: int, edge: float, payload: Tensor) -> bool:
        """Store the gradients of a payload, which the caller must not use again. Return False if it is invalid."""
        sizes = self._own.sizes
        head, code = payload[: self._head_bytes].view(torch.float32), payload[self._head_bytes :]
        if not (is_finite(head) and head.min() >= 0 and self._wire.is_valid(code, sum(sizes))):
            return False
        if not self._is_plain:
            self._wire.decode(code, self._values(payload := self._unused(1)[0]))
        key, size = _measure(values := self._values(payload), head[: len(sizes)])
        if not (0 < size.norm < NOT_FINITE or is_finite(values)):  # a finite norm saves the second pass
            return False
        self._sizes[neighbor] = key, size
        slots = zip(self._received, values.split_with_sizes(sizes), *head.view(2, -1).tolist(), strict=True)
        for received, part, weight, present in slots:
            if weight:
                received[neighbor] = _Received(payload, part, weight, bool(present), edge, round)
        return True

    def screen(self, round: int, peer: int, num_peers: int) -> None:
        """Compare the gradients of this round, including that of `peer` itself, and limit those of the neighbours."""
        seen_in = self._seen_in | dict.fromkeys(self._sizes, round)
        self._seen_in = {j: at for j, at in seen_in.items() if at + WINDOW > round}
        sent = {j: each for j, each in {**self._sizes, peer: self._own_sizes}.items() if each[1].norm}
        if self.has_nonfinite:
            self._deferrals[peer].count("drop", math.inf, 0.0)
        if self.has_nonfinite and sent:
            sent.setdefault(peer, (min(sent.values())[0], Sizes(NOT_FINITE)))
        self.has_nonfinite, self._peer, self._num_peers = False, peer, num_peers
        for j in self._deferrals.keys() - {peer, *self._seen_in}:
            del self._deferrals[j]
        for key in {key for key, _ in sent.values()} if self._seen_in else ():
            sizes = {j: each for j, (of, each) in sent.items() if of == key}
            self.screens[key].observe(round, dict.fromkeys([*self._seen_in, peer], Sizes()) | sizes)
            if peer in sizes:
                self._own_screen = self.screens[key]
        has_no_limit = num_peers > 2 and not any(each.detectors[0].reference for each in self.screens.values())
        for j in sent.keys() - {peer}:
            key, size = sent[j]
            if has_no_limit or size.norm >= NOT_FINITE:
                for received in self._received:
                    received.pop(j, None)
                continue
            new = {slot: each[j] for slot, each in enumerate(self._received) if j in each and each[j].round == round}
            for slot in self._limit_(j, self.screens[key], {slot: each.values for slot, each in new.items()}, size):
                new[slot].is_present = True

    def _limit_(self, sender: int, screen: GradientScreen, parts: Mapping[int, Tensor], sizes: Sizes) -> list[int]:
        """Scale an outlier down, or add the remainder of earlier ones to a normal gradient. Return the slots that got a remainder."""
        deferral, judge = self._deferrals[sender], screen.detectors[0]
        drops = self.screens.is_quarantined(sender) or sizes.norm >= NOT_FINITE
        # Two peers have no majority. With more, a tie may be only local, and one huge gradient stalls Adam for thousands of steps.
        is_limited = drops or (self._num_peers > 2 and screen.exceeds_limit(sizes))
        deferral.count("scale" if is_limited else "keep", sizes.norm, screen.excess(sizes), sizes.weight)
        if is_limited:
            deferral.scale_down_(
                parts, judge.factor(sizes.norm, sender), judge.warning_level, sizes.weight, drops_remainder=drops
            )
            return []
        return deferral.release_(parts, judge.warning_level, sizes.weight)

    def _limit_own_(self, slots: Sequence[Tensor], flags: list[float], weight: float) -> None:
        """Limit the script's gradient. It is measured here, because a straggler uses it before it is in a payload."""
        if self._own_screen is None:
            return
        screen = self.screens.get(_key(torch.tensor(flags, device="cpu")), self._own_screen)
        parts = {slot: slots[slot] for slot, flag in enumerate(flags) if flag}
        sizes = Sizes(norm(parts.values()), weight)
        if screen.excess(sizes):  # noise may explain it
            sizes = measure(torch.cat([*parts.values()]), weight)
        for slot in self._limit_(self._peer, screen, parts, sizes) if sizes.norm else ():
            flags[slot] = PRESENT

    def _values(self, payload: Tensor) -> Tensor:
        """Return a view of the values in an fp32 payload."""
        return payload[self._head_bytes :].view(torch.float32)

    def _unused(self, count: int) -> list[Tensor]:
        """Return at least this many fp32 payloads that hold no received gradient."""
        used = {id(each.payload) for slot in self._received for each in slot.values()}
        unused = [each for each in self._stored if id(each) not in used]
        new = [torch.empty_like(self._last) for _ in range(len(unused), count)]
        self._stored += new
        return unused + new

    def mix_(self, slots: Sequence[Tensor], flags: list[float], weight: float) -> None:
        """Average the local gradient with those of the neighbours, in place, and update `flags`."""
        self._limit_own_(slots, flags, weight)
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


def _key(weights: Tensor) -> int:
    """Return a number that identifies the optimizers whose slots have a weight."""
    return int(weights.sign().argmax()) * len(weights) + int(weights.count_nonzero())


def _measure(values: Tensor, weights: Tensor) -> tuple[int, Sizes]:
    return _key(weights), measure(values, float(weights.max()))
