"""Ring all-reduce: the peers sum their vectors along a ring, and all of them get the sum. Also the base classes of its algorithms.

The N members of a view form the ring in the order of their numbers, and i is a position in it. If a member is lost, the others repeat the
all-reduce in the next view, with the same vectors. All peers end with the same bits, because each element is summed in a fixed order.

**Large vectors** are divided into shards (Patarasu & Yuan 2009). Each peer sends to the next one and receives from the previous one. The
vector [d + 1] contains the sums and then the weight. It has N shards. The first phase, reduce-scatter, takes N - 1 steps. After them, peer
i has the complete sum of shard (i + 1) mod N. The second phase, all-gather, takes N - 1 more steps, in which peers forward the finished
shards. Weights are exact in float32 up to 2^24. Bytes that a peer sends: 8 (d + 1) (N - 1) / N. Memory: a vector [d + 1] and one shard.

Except with the weighting `samples`, the weight does not show the number of samples. For a task, that number follows it as one more element.

**Small vectors** are sent whole, in both directions. In step h, each peer receives the vectors of the peers that are h places before and
after it. This takes N / 2 steps instead of 2 (N - 1). For a small vector, most of the time is the start of each step, so fewer steps are
faster. This is the usual choice between latency and bandwidth (Thakur, Rabenseifner, Gropp 2005, "Optimization of collective communication
operations in MPICH"). A peer sends at most WHOLE_BYTES in this way. Bytes: 4 (d + 1) (N - 1). Memory: N + 1 vectors [d + 1].
"""

from abc import abstractmethod
from collections.abc import Mapping
from typing import ClassVar

import torch
from torch import Tensor

from grapevine.gossip.actions import StateId
from grapevine.gossip.core.algorithm import (
    Algorithm,
    Delivery,
    PeerState,
    RoundBroken,
    RoundGenerator,
    ScheduleOptions,
    Update,
    is_count,
    is_finite,
    read_count,
    zeros,
)
from grapevine.gossip.core.effects import Accumulate, Accumulated, Effects, Exchange, GetView, Inbox, View
from grapevine.options.methods import OuterStep
from grapevine.wire.compression import PIECE, WireFormat, pieces
from grapevine_topology import RingSchedule, RoundPlan, Schedule, TopologyError, build

#: Each step of an all-reduce has its own phase. This many phases are reserved for each view, so two views never use the same one. This
#: limits a ring to about 2,048 peers, or 512 with the four all-reduces of a script.
PHASES = 1 << 12

#: Peers send whole vectors only if each peer sends at most this number of bytes for an all-reduce: 1.25 MiB.
WHOLE_BYTES = 5 << 18


def sends_whole_vectors(num_peers: int, num_elements: int, wire: WireFormat, whole_bytes: int = WHOLE_BYTES) -> bool:
    """Return whether a vector is sent whole, and not in shards. Only in fp32, because users choose other formats to send fewer bytes."""
    return wire.name.kind == "fp32" and 4 * (num_elements + 1) * (num_peers - 1) <= whole_bytes


class Float32Shards:
    """Splits the all-reduce buffer `total` [d + 1] into fp32 shards, which are sent without a copy. Methods take the shard index `s`."""

    def __init__(self, total: Tensor, num_peers: int, counts: Tensor) -> None:
        self._shards, self._last = _split(total, num_peers, len(counts))
        self._own: list[Tensor] = []  # the parts of the vector of this peer
        self._counts = counts

    def load(self, vector: Tensor) -> None:
        """Begin an all-reduce with the vector [d] of this peer, which must not change before its end, and with its current `counts`."""
        sizes = [shard.numel() - len(self._counts) * (s == self._last) for s, shard in enumerate(self._shards)]
        self._own = list(torch.split(vector, sizes))
        self._has_sum = [False] * len(sizes)  # whether a shard contains the sum of several peers

    def payload(self, s: int, *, is_finished: bool = False) -> Tensor:
        """Return a shard as it is sent, valid until the next call.

        Args:
            is_finished: Whether it contains the sum of all peers.
        """
        if not self._has_sum[s]:
            if s != self._last:
                return self._own[s]
            torch.cat((self._own[s], self._counts), out=self._shards[s])
        return self._shards[s]

    def buffer(self, s: int) -> Tensor:
        """Return the memory for a received payload. `add` and `copy` read it."""
        return self._shards[s]

    def add(self, s: int) -> bool:
        """Add the received payload to the vector of this peer. Return whether it is valid."""
        shard, own = self._shards[s], self._own[s]
        if not is_finite(shard):
            return False
        shard[: own.numel()].add_(own)
        if s == self._last:
            shard[own.numel() :].add_(self._counts)
        self._has_sum[s] = True
        return True

    def copy(self, s: int) -> bool:
        """Copy the received payload, which is finished, into the vector of this peer. Return whether it is valid."""
        return is_finite(self._shards[s])

    def forwarded(self, s: int) -> Tensor:
        """Return the payload of a shard that `copy` has copied, to send it to the next peer."""
        return self._shards[s]


class EncodedShards:
    """The shards in all other formats, with the methods of `Float32Shards`. Memory: two encoded shards.

    The payload of the last shard begins with the count as float32, so that counts stay exact. Partial sums are rounded at every step. A
    finished shard is encoded only once. Its peer also uses the decoded values, and the others forward the payload unchanged."""

    def __init__(self, total: Tensor, num_peers: int, counts: Tensor, wire: WireFormat) -> None:
        self._wire = wire
        self._total = total
        self._counts, self._summed_counts = counts, total[-len(counts) :]
        self._shards, self._last = _split(total, num_peers, len(counts))
        self._shards[self._last] = self._shards[self._last][: -len(counts)]
        largest = max(shard.numel() for shard in self._shards)
        self._sent = torch.empty(counts.nbytes + wire.num_bytes(largest), dtype=torch.uint8, device="cpu")
        self._received = torch.empty_like(self._sent)
        self._scratch = torch.empty(min(PIECE, largest), device="cpu")

    def load(self, vector: Tensor) -> None:
        torch.cat((vector, self._counts), out=self._total)

    def payload(self, s: int, *, is_finished: bool = False) -> Tensor:
        count, values = self._parts(self._sent, s)
        count.copy_(self._summed_counts.view(torch.uint8)[: count.numel()])
        self._wire.encode(self._shards[s], values)
        if is_finished:
            self._wire.decode(values, self._shards[s])
        return self._sent[: count.numel() + values.numel()]

    def buffer(self, s: int) -> Tensor:
        return self._received[: sum(part.numel() for part in self._parts(self._received, s))]

    def add(self, s: int) -> bool:
        (count, values), shard = self._parts(self._received, s), self._shards[s]
        if not self._wire.is_valid(values, shard.numel()):
            return False
        if s == self._last:
            self._summed_counts.add_(count.view(torch.float32))
        for start, stop in pieces(shard.numel()):
            shard[start:stop].add_(self._wire.decode_piece(values, start, self._scratch[: stop - start]))
        return True

    def copy(self, s: int) -> bool:
        count, values = self._parts(self._received, s)
        if not self._wire.is_valid(values, self._shards[s].numel()):
            return False
        if s == self._last:
            self._summed_counts.copy_(count.view(torch.float32))
        self._wire.decode(values, self._shards[s])
        return True

    def forwarded(self, s: int) -> Tensor:
        self._sent, self._received = self._received, self._sent
        return self._sent[: sum(part.numel() for part in self._parts(self._sent, s))]

    def _parts(self, payload: Tensor, s: int) -> tuple[Tensor, Tensor]:
        """Divide the memory of a payload into (the count, which is empty except in the last shard; the encoded shard)."""
        at = self._counts.nbytes if s == self._last else 0
        return payload[:at], payload[at : at + self._wire.num_bytes(self._shards[s].numel())]


def _split(total: Tensor, num_peers: int, num_counts: int) -> tuple[list[Tensor], int]:
    """Return the shards, and which one ends with all counts. Later ones are empty, if there are fewer elements than peers."""
    shards = list(total[: len(total) - num_counts + 1].tensor_split(num_peers))
    last = max(s for s, shard in enumerate(shards) if shard.numel())
    shards[last] = total[sum(map(len, shards[:last])) :]
    return shards, last


class Ring:
    """One peer's side of a ring all-reduce.

    Attributes:
        view: The view of the last all-reduce.
    """

    def __init__(self, state: PeerState, whole_bytes: int) -> None:
        self.view = View(0, ())
        self._state = state
        self._whole_bytes = whole_bytes
        self._sends_samples = state.weighting != "samples" and state.knows_batch_size
        self._counts = zeros(1 + state.length.has_schedule + self._sends_samples)  # the own weight, ticks and samples
        self._total = zeros(state.params.numel() + len(self._counts))
        self._position = self._first_phase = 0
        self._rows: list[Tensor] = []
        self._on_host: Tensor | None = None  # the memory for a vector from an accelerator
        self._make_buffers(state.num_peers)

    def _make_buffers(self, num_members: int) -> None:
        state = self._state
        self._num_members = num_members
        self._shards: Float32Shards | EncodedShards = (
            Float32Shards(self._total, num_members, self._counts)
            if state.wire.name.kind == "fp32"
            else EncodedShards(self._total, num_members, self._counts, state.wire)
        )
        whole = sends_whole_vectors(num_members, state.size_on_wire, state.wire, self._whole_bytes)
        # For whole vectors: the vector of each member. Empty for shards.
        self._rows = [zeros(self._total.numel()) for _ in range(num_members if whole else 0)]

    def _enter(self, view: View) -> None:
        self.view, self._position = view, view.members.index(self._state.peer)
        if len(view.members) != self._num_members:
            self._make_buffers(len(view.members))

    @property
    def num_samples(self) -> int | None:
        """The samples of all peers in the last `sum`, or None if only the weight was sent."""
        return int(self._total[-1]) if self._sends_samples else None

    def sum(self, vector: Tensor, weight: float, num_samples: int = 0) -> Effects[tuple[Tensor, float] | None]:
        """Return (the sum of the vectors [d] of all peers, the sum of their weights). If a peer is lost, repeat the all-reduce without it.

        Return None if this peer has copied a state that already contains the sum. `vector` must not change before the generator ends. The
        caller may change the result until the next call. It is on the host, except that a ring of one returns a vector on an accelerator.
        """
        self._counts[1:] = num_samples
        if self._state.length.has_schedule:
            self._counts[1] = self._state.length.own_ticks()
        view = yield GetView()
        while isinstance(view, View):
            try:
                return (yield from self.attempt(view, vector, weight))
            except RoundBroken as broken:
                failed = broken
            view = yield GetView(failed)
        return None

    def attempt(self, view: View, vector: Tensor, weight: float, number: int = 0) -> Effects[tuple[Tensor, float]]:
        """Attempt the all-reduce once.

        Args:
            number: The number of earlier all-reduces in this round.

        Raises:
            RoundBroken: If a peer is lost or sends an invalid vector.
        """
        self._enter(view)
        self._first_phase = view.epoch * PHASES + 2 * self._num_members * number
        self._counts[0], total = weight, self._total[: len(vector)]
        if self._num_members == 1:
            self._total[len(vector) :] = self._counts
            total = total.copy_(vector) if vector.is_cpu else vector
        elif self._rows:
            yield from self._collect_rows(self._to_host(vector))
            torch.add(self._rows[0], self._rows[1], out=self._total)
            for row in self._rows[2:]:
                self._total.add_(row)
        else:
            yield from self._sum_shards(self._to_host(vector))
        counts = self._total[len(vector) :].tolist()
        if not all(is_count(count, self._num_members) for count in counts):  # a peer sent an invalid weight
            raise RoundBroken(self._slot(self._position - 1), "corrupt")
        if self._state.length.has_schedule:
            self._state.length.agree(int(counts[1]) // self._num_members)
        return total, counts[0]

    def _to_host(self, vector: Tensor) -> Tensor:
        if vector.is_cpu:
            return vector
        if self._on_host is None:
            self._on_host = zeros(len(vector))
        return self._on_host.copy_(vector)

    def _slot(self, position: int) -> int:
        return self.view.members[position % self._num_members]

    def _collect_rows(self, vector: Tensor) -> Effects[None]:
        """Collect the vectors of all peers in `_rows`. Each peer sends vectors in both directions of the ring."""
        n, i, rows = self._num_members, self._position, self._rows
        following, previous = self._slot(i + 1), self._slot(i - 1)
        torch.cat((vector, self._counts), out=rows[i])
        for h in range(1, n // 2 + 1):
            send, buffers = {following: rows[(i - h + 1) % n]}, {previous: rows[(i - h) % n]}
            if 2 * h < n:  # otherwise the peers at this distance are the same in both directions
                send[previous], buffers[following] = rows[(i + h - 1) % n], rows[(i + h) % n]
            yield from self._exchange(h - 1, send, buffers)
            for j, row in buffers.items():
                if read_count(row) is None:
                    raise RoundBroken(j, "corrupt")

    def _sum_shards(self, vector: Tensor) -> Effects[None]:
        """Send a shard to the next peer in each step. Add the received ones in the first half of the steps, and then copy them."""
        n, s, shards = self._num_members, self._position, self._shards
        shards.load(vector)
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

    def _exchange(self, step: int, send: Mapping[int, Tensor], buffers: Mapping[int, Tensor]) -> Effects[None]:
        """Send vectors to neighbours in the ring, and receive theirs into `buffers`. Raises RoundBroken if an exchange fails."""
        phase, dtype = self._first_phase + step, next(iter(send.values())).dtype
        sizes = {j: buffer.numel() for j, buffer in buffers.items()}
        inbox: Inbox = yield Exchange(phase, send, sizes, atomic=False, dtype=dtype, buffers=buffers)
        for lost, reason in inbox.lost.items():
            raise RoundBroken(lost, reason)


class RingAlgorithm(Algorithm):
    """The base of algorithms that use a ring all-reduce. All peers have the same state, which changes only at the end of a round.

    Attributes:
        finished_in: The id of the view whose all-reduce produced the state. It distinguishes two different states of the same round.
    """

    delivery = Delivery.EVERY_MESSAGE
    sends_after_close = True
    sums_gradients = True
    supports_healing = supports_growth = True
    whole_bytes: ClassVar[int] = WHOLE_BYTES
    wire_dtypes = ("fp32", "bf16", "fp16", "int8")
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
            advice = f"use --topology ring, not {options.topology.name}"
            raise TopologyError(f"{cls.name} uses a ring all-reduce over all peers: {advice}")
        return RingSchedule(options.topology)

    def sum(self, vector: Tensor, done: Accumulated, weight: int | None = None) -> Effects[tuple[Tensor | None, float]]:
        """Return (the sum of the vectors of all peers, the sum of their weights), and advance the sample clock.

        The sum is None if this peer has copied a state that already contains it.

        Args:
            done: The work of this peer.
            weight: Its weight. The default is the number of its samples, or with weighting `peers` that of its batches. Several local
                steps count as one batch.
        """
        state = self.state
        before = state.samples_clock
        samples = 1 if state.weighting == "samples" else state.batch_size * state.local_steps
        counts_batches = state.local_steps == 1 and state.knows_batch_size
        batches = state.num_batches(done.num_samples) if counts_batches else int(done.num_samples > 0)
        if weight is None:
            weight = done.num_samples if state.weighting == "samples" else batches
        summed = yield from self.ring.sum(vector, weight, done.num_samples)
        if summed is None:
            return None, (state.samples_clock - before) / samples
        self.finished_in = self.ring.view.id
        state.samples_clock += self.ring.num_samples or int(summed[1]) * samples
        return summed


class OuterAlgorithm(RingAlgorithm):
    """The base of SlowMo and DiLoCo: each peer makes several steps alone, and then all make one common step, the outer step.

    All peers begin a round at the same x, and sum their displacements along the ring. The mean displacement D is the sum divided by N
    (weighting `samples`), or by the number of peers that finished any samples (`peers`). The outer optimizer then changes the parameters
    with -D as the gradient. Float buffers change by D. If no peer has finished any samples, there is no step.

    A peer sends as many bytes in a round as with ring all-reduce. Memory: the sum [d + 1], the momentum [p] and the local model [d].

    Attributes:
        velocity: [p] The momentum, multiplied by N. With this factor, a step without momentum gives the same bits as ring all-reduce.
    """

    options: OuterStep
    steps_locally = True
    saved_attributes: ClassVar[tuple[str, ...]] = (*RingAlgorithm.saved_attributes, "velocity")

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self.velocity = zeros(state.num_parameters)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        assert done.displacement is not None
        state, clock = self.state, self.state.samples_clock
        total, weight = yield from self.sum(done.displacement, done)
        num_members = len(self.ring.view.members)
        divisor = num_members if state.weighting == "samples" else weight
        if num_members == 1 and state.has_script and total is not None:
            state.params.add_(total)
            self.velocity.zero_()
        elif weight > 0 and total is not None:
            p = state.num_parameters
            self.outer_step(state.params[:p], total[:p], state.num_peers / divisor, clock)
            state.params[p:].add_(total[p:], alpha=1.0 / divisor)
        return Update(done, num_received=num_members - 1, divisor=divisor or 1.0)

    @abstractmethod
    def outer_step(self, x: Tensor, total: Tensor, scale: float, clock: int) -> None:
        """Change the parameters x [p] by the mean displacement scale * total / N.

        Args:
            clock: The sample clock before the round.
        """
