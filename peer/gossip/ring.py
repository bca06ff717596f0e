"""Ring all-reduce: the peers add up their vectors along a ring, and all of them get the sum. Also the base class of the algorithms that use
it.

The present peers (members) form the ring in the order of their numbers. Before the sum, they agree on a view, which is the set of members
(views.py). If a member is lost during a sum, the others repeat the sum in the next view, with the same vectors. Below, N is the number of
members of the view, and i is the position of a peer in it. All peers end with the same bits, because each element is summed in a fixed
order that does not depend on the order of arrival.

**Large vectors** are divided into shards (Patarasu & Yuan 2009). Each peer sends to the next one and receives from the previous one. The
vector [d + 1] contains the sums and then the weight. It has N shards. The first phase, reduce-scatter, takes N - 1 steps. After them, peer
i has the complete sum of shard (i + 1) mod N. The second phase, all-gather, takes N - 1 more steps, in which peers forward the finished
shards. Weights are exact in float32 up to 2^24. shards.py handles the formats of the shards. Bytes that a peer sends: 8 (d + 1) (N - 1) /
N. Memory: a vector [d + 1] and one shard.

**Small vectors** are sent whole, in both directions. In step h, each peer receives the vectors of the peers that are h places before and
after it. This takes N / 2 steps instead of 2 (N - 1). For a small vector, most of the time is the start of each step, so fewer steps are
faster. This is the usual choice between latency and bandwidth (Thakur, Rabenseifner, Gropp 2005, "Optimization of collective communication
operations in MPICH"). A peer sends at most WHOLE_BYTES in this way. Bytes: 4 (d + 1) (N - 1). Memory: N + 1 vectors [d + 1].
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import ClassVar

import torch
from torch import Tensor

from grapevine.gossip.algorithm import Algorithm, PeerState, RoundBroken, ScheduleOptions, zeros
from grapevine.gossip.compression import WireFormat
from grapevine.gossip.counts import is_count, read_count
from grapevine.gossip.delivery import Delivery
from grapevine.gossip.effects import Answer, Effect, Exchange, GetView, Inbox, View
from grapevine.gossip.shards import EncodedShards, Float32Shards
from grapevine.gossip.views import StateId
from grapevine.topology import RingSchedule, Schedule, TopologyError, build

PHASES = 1 << 12
"""Each step of a sum has a number, its phase. This many numbers are reserved for each view (the agreed set of peers). A sum has fewer
steps, so two views never use the same number."""

WHOLE_BYTES = 5 << 18
"""Peers send whole vectors only if each peer sends at most this number of bytes for a sum: 1.25 MiB."""


def sends_whole_vectors(num_peers: int, num_elements: int, wire: WireFormat, whole_bytes: int = WHOLE_BYTES) -> bool:
    """Return whether peers send vectors with this number of elements as a whole. Larger vectors are divided into parts, because this needs
    fewer bytes but more steps.

    Only vectors in fp32 are sent whole, because users choose the other formats to send fewer bytes. whole_bytes: how many bytes a peer may
    send in this way for one sum."""
    return wire.name.kind == "fp32" and 4 * (num_elements + 1) * (num_peers - 1) <= whole_bytes


class Ring:
    """Adds up the vectors of all peers along a ring, for one peer.

    view: the peers that took part in the last sum. whole_bytes: up to this number of bytes, peers send whole vectors, and not parts of
    them."""

    def __init__(self, state: PeerState, whole_bytes: int) -> None:
        self.view = View(0, ())
        self._state = state
        self._whole_bytes = whole_bytes
        self._total = zeros(state.params.numel() + 1)
        self._position = 0
        self._rows: list[Tensor] = []
        self._make_buffers(state.num_peers)

    def _make_buffers(self, num_members: int) -> None:
        state = self._state
        self._num_members = num_members
        self._shards: Float32Shards | EncodedShards = (
            Float32Shards(self._total, num_members)
            if state.wire.name.kind == "fp32"
            else EncodedShards(self._total, num_members, state.wire)
        )
        whole = sends_whole_vectors(num_members, state.size_on_wire, state.wire, self._whole_bytes)
        # For whole vectors: the vector of each member. Empty for shards.
        self._rows = [zeros(self._total.numel()) for _ in range(num_members if whole else 0)]

    def _enter(self, view: View) -> None:
        self.view, self._position = view, view.members.index(self._state.peer)
        if len(view.members) != self._num_members:
            self._make_buffers(len(view.members))

    def sum(self, vector: Tensor, weight: float) -> Generator[Effect, Answer, tuple[Tensor, float] | None]:
        """Add up the vectors [d] of all peers. Return (the sum, the sum of their weights), with the same bits on every peer. If a peer is
        lost, repeat the sum without it.

        Return None if this peer has copied the state of another one that already contains the sum. `vector` must not change before the
        generator ends. The caller may change the result until the next call."""
        view = yield GetView()
        while isinstance(view, View):
            self._enter(view)
            try:
                return (yield from self._sum(vector, weight))
            except RoundBroken as broken:
                failed = broken
            view = yield GetView(failed)
        return None

    def _sum(self, vector: Tensor, weight: float) -> Generator[Effect, Answer, tuple[Tensor, float]]:
        """Add up the vectors of the peers that take part now. Raises RoundBroken if a peer is lost or sends an invalid vector. The caller
        then repeats the sum."""
        if self._num_members == 1:
            self._total[:-1].copy_(vector)
            self._total[-1] = weight
        elif self._rows:
            yield from self._collect_rows(vector, weight)
            torch.add(self._rows[0], self._rows[1], out=self._total)
            for row in self._rows[2:]:
                self._total.add_(row)
        else:
            yield from self._sum_shards(vector, weight)
        total = float(self._total[-1])
        if not is_count(total, self._num_members):  # a peer sent an invalid weight
            raise RoundBroken(self._slot(self._position - 1), "corrupt")
        return self._total[:-1], total

    def _slot(self, position: int) -> int:
        return self.view.members[position % self._num_members]

    def _collect_rows(self, vector: Tensor, weight: float) -> Generator[Effect, Answer, None]:
        """Collect the vectors of all peers in `_rows`. Each peer sends vectors in both directions of the ring.

        Raises RoundBroken if an exchange fails or a vector is invalid."""
        n, i, rows = self._num_members, self._position, self._rows
        following, previous = self._slot(i + 1), self._slot(i - 1)
        rows[i][:-1].copy_(vector)
        rows[i][-1] = weight
        for h in range(1, n // 2 + 1):
            send, buffers = {following: rows[(i - h + 1) % n]}, {previous: rows[(i - h) % n]}
            if 2 * h < n:  # otherwise the peers at this distance are the same in both directions
                send[previous], buffers[following] = rows[(i + h - 1) % n], rows[(i + h) % n]
            yield from self._exchange(h - 1, send, buffers)
            for j, row in buffers.items():
                if read_count(row) is None:
                    raise RoundBroken(j, "corrupt")

    def _sum_shards(self, vector: Tensor, weight: float) -> Generator[Effect, Answer, None]:
        """Add up the vectors in shards. In each step, this peer sends a shard to the next peer, and receives the one before it from the
        previous peer. In the first half of the steps it adds the received shards, and then it copies the finished ones."""
        n, s, shards = self._num_members, self._position, self._shards
        shards.load(vector, weight)
        following, previous = self._slot(s + 1), self._slot(s - 1)
        for step in range(n - 1):
            payload, s = shards.payload(s), (s - 1) % n
            yield from self._exchange(step, {following: payload}, {previous: shards.buffer(s)})
            if not shards.add(s):
                raise RoundBroken(previous, "corrupt")
        payload = shards.payload(s, is_finished=True)
        for step in range(n - 1, 2 * (n - 1)):
            s = (s - 1) % n
            yield from self._exchange(step, {following: payload}, {previous: shards.buffer(s)})
            if not shards.copy(s):
                raise RoundBroken(previous, "corrupt")
            payload = shards.forwarded(s)

    def _exchange(
        self, step: int, send: Mapping[int, Tensor], buffers: Mapping[int, Tensor]
    ) -> Generator[Effect, Answer, None]:
        """Send vectors to neighbours in the ring, and receive theirs into `buffers`. Raises RoundBroken if an exchange fails."""
        phase, dtype = self.view.epoch * PHASES + step, next(iter(send.values())).dtype
        sizes = {j: buffer.numel() for j, buffer in buffers.items()}
        inbox = yield Exchange(phase, send, sizes, atomic=False, dtype=dtype, buffers=buffers)
        assert isinstance(inbox, Inbox)
        for lost, reason in inbox.lost.items():
            raise RoundBroken(lost, reason)


class RingAlgorithm(Algorithm):
    """The base class of the algorithms in which all peers add up their vectors along a ring. All peers have the same state, which changes
    only at the end of a round.

    finished_in: the id of the view (the agreed set of peers) whose sum produced the current state. It distinguishes two different states of
    the same round."""

    delivery: ClassVar[Delivery] = Delivery.EVERY_MESSAGE
    sends_after_close: ClassVar[bool] = True
    sums_gradients: ClassVar[bool] = True
    whole_bytes: ClassVar[int] = WHOLE_BYTES
    wire_dtypes: ClassVar[tuple[str, ...]] = ("fp32", "bf16", "fp16", "int8")
    saved_attributes: ClassVar[tuple[str, ...]] = ("finished_in",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.ring = Ring(state, self.whole_bytes)
        self.finished_in = 0

    def state_id(self) -> StateId:
        return StateId(self.state.samples_clock, self.finished_in)

    @classmethod
    def num_shards(cls, num_peers: int, num_elements: int, wire: WireFormat) -> int:
        return 1 if sends_whole_vectors(num_peers, num_elements, wire, cls.whole_bytes) else num_peers

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        ring = build("ring", options.topology.num_peers)
        if options.topology.edges != ring.edges:
            raise TopologyError(
                f"{cls.name} sums along a ring of all peers: use --topology ring, not {options.topology.name}"
            )
        return RingSchedule(options.topology)

    def sum(self, vector: Tensor, weight: float) -> Generator[Effect, Answer, tuple[Tensor | None, float]]:
        """Add up the vectors of all peers along the ring. Return (the sum, the sum of the weights), and add the samples of this round to
        the sample clock, on which the learning rate depends.

        The sum is None if this peer has copied the state of another one that already contains it.
        weight: the number of samples that this peer has finished. With weighting `peers`: 1, or 0 if this peer finished no samples."""
        state = self.state
        before = state.samples_clock
        samples = 1 if state.weighting == "samples" else state.batch_size * state.local_steps
        summed = yield from self.ring.sum(vector, weight)
        if summed is None:
            return None, (state.samples_clock - before) / samples
        self.finished_in = self.ring.view.id
        state.samples_clock += int(summed[1]) * samples
        return summed
