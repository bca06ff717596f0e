"""Accumulates one peer's gradients over micro-batches (chunks), and assigns each of them to a round.

The trainer of the daemon and the simulator both use this class. It has no thread and no clock.

A round is open between the calls of `open` and `close`. Only one pass, of one or several chunks, runs at a time. Its gradient may be
finished after its round has closed. What happens to it then depends on the mode (option --in-flight). The staleness of a gradient is the
number of rounds since its parameters were read.

    finished before its round closes          it counts, with staleness 0
    finished later, mode `carry`              it counts in the next round that closes, with staleness >= 1
    finished later, mode `redo`               it is dropped, and the caller computes its samples again. Exception: it is carried if no chunk
                                              started and finished within the round, because such a slow peer would never contribute
    finished later, mode `drain`              impossible: the caller waits for the chunk before it closes the round
    the gradient or loss is infinite or NaN   it is dropped

A carried pass that is a whole batch counts in addition to the round's quota, and the peer begins a new batch at once. Otherwise each of N
peers that are out of phase would close a round for all others. So a round can contain one batch more than its quota.

With local steps, a peer makes several optimizer steps between two exchanges. The method is called local SGD (Stich 2019, arXiv 1805.09767;
Lin et al. 2018, arXiv 1808.07217). x_i(k) is the model of peer i at the beginning of round k. The peer copies it to y. Every m chunks form
a batch of B samples. After each batch, y makes one step with the mean gradient, and the next chunks are computed at the new y. `close`
returns the sum of all steps, y - x_i(k). A chunk that is carried into the next round belongs to the first batch of that round.

Every sample whose computation has started is in exactly one of these groups at any time:
started = applied + redone + nonfinite + dropped + abandoned + pending (finished, but not returned by `close`) + in flight (being computed).
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import Optimizer
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.core.loss_counts import combine
from grapevine.gossip.robustness.deferral import norm
from grapevine.training.chunks.chunk import Chunk
from grapevine.training.chunks.spreading import Spreader
from grapevine.training.devices import CPU, SideStream, host_vector
from grapevine.training.vector_pool import VectorPool


class InFlight(StrEnum):
    """The values of --in-flight: what happens to the chunk that a peer is computing when its round closes."""

    CARRY = "carry"
    REDO = "redo"
    DRAIN = "drain"


class Verdict(StrEnum):
    """What happened to a chunk after its computation. After REDO, the same samples must be computed again."""

    COUNTED = "counted"
    REDO = "redo"
    NONFINITE = "nonfinite"


#: A peer stops after this number of consecutive passes with NaN or infinite gradients.
NONFINITE_LIMIT: Final = 10


class Samples(NamedTuple):
    """How many samples a peer has computed since its start, and what happened to them.

    Attributes:
        started: All samples whose computation has begun.
        applied: `close` has returned their gradients, and the algorithm applies them to the model.
        redone: Their gradients came too late, so they were computed again.
        nonfinite: Their gradients or losses were NaN or infinite.
        dropped: `close` has returned their gradients, but the algorithm made its step without them.
        abandoned: Their gradients were lost, because the run or an exchange ended.
    """

    started: int = 0
    applied: int = 0
    redone: int = 0
    nonfinite: int = 0
    dropped: int = 0
    abandoned: int = 0


@dataclass(slots=True)
class _Running:
    """The pass that is being computed.

    Attributes:
        read_round: The round in which its parameters were read.
        is_outdated: Whether its gradient will be dropped.
    """

    num_samples: int
    num_chunks: int
    read_round: int
    is_outdated: bool = False


@dataclass(slots=True)
class _Pending:
    """The finished chunks that the next call of `close` returns.

    Attributes:
        batch_chunks: The number of chunks that no local step has applied yet. Their gradient sum is the accumulator's `_sum`.
        batch_samples: The number of samples in those chunks.
        stepped_loss: The sum of the losses of the other samples.
        read_rounds: For each chunk, the round in which its parameters were read.
        num_failed: The number of chunks with non-finite gradients that are not replaced.
        num_extra: The number of chunks that do not count towards the quota.
        batch_count: The count of their loss.
        batch_loss: The sum of the losses of `batch_samples`.
        losses: The mean loss of each local step.
    """

    batch_chunks: int = 0
    batch_samples: int = 0
    batch_count: float | None = None
    num_samples: int = 0
    stepped_loss: float = 0.0
    read_rounds: list[int] = field(default_factory=list)
    num_failed: int = 0
    num_extra: int = 0
    gradient_norm: float = 0.0
    batch_loss: float = 0.0
    losses: list[float] = field(default_factory=list)


@dataclass(slots=True)
class LocalSteps:
    """Takes a peer's local optimizer steps between two exchanges. The optimizer state, such as momentum, stays local.

    Attributes:
        params: The local copy y [d] of the model, which `optimizer` updates.
        steps: The number of steps in a full round.
        batch_chunks: The number of chunks in a batch (m).
        batch_size: The number of samples in a batch (B).
        weighting: The value of --weighting, `samples` or `peers`.
    """

    params: Tensor
    optimizer: Optimizer
    steps: int
    batch_chunks: int
    batch_size: int
    weighting: str
    num_peers: int
    _start: Tensor = field(init=False)
    _clock: int = field(init=False, default=0)
    _round_samples: int = field(init=False, default=0)
    _clock_rate: float = field(init=False, default=0.0)  # the cluster's samples per sample of this peer

    def open(self, start: Tensor, samples_clock: int) -> None:
        """Begin a round: copy `start`, the peer's model x_i(k) [d], to y. `start` must not change until the round is closed."""
        rate = (samples_clock - self._clock) / self._round_samples if self._round_samples else 0.0
        self._clock_rate, self._round_samples = rate if 0 < rate < self.num_peers else self.num_peers, 0
        self._start, self._clock = start, samples_clock
        self.params.copy_(self._start)

    def step(self, grad_sum: Tensor, num_samples: int, round_samples: int) -> None:
        """Make one optimizer step with the mean gradient. With the weighting `samples`, a partial batch gets a part of the rate.

        Args:
            grad_sum: [d] The sum over num_samples. It may be changed.
            round_samples: The samples of this round so far, including these.
        """
        weight = num_samples / self.batch_size if self.weighting == "samples" else 1.0
        # Within a round, the peer can only estimate the cluster's sample count from its own, and from the last round.
        self._round_samples = round_samples
        self.optimizer.step(grad_sum, self._clock + round(self._clock_rate * round_samples), 1.0 / num_samples, weight)

    def displacement(self, out: Tensor) -> Tensor:
        """Write y - x_i(k), the sum of all steps of this round, to `out` [d]. Return `out`."""
        if out.device == self.params.device:
            return torch.sub(self.params, self._start, out=out)
        return out.copy_(self.params).sub_(self._start)


class Accumulator:
    """Sums the gradients of finished chunks for each round. Each chunk has the weight of its loss's count, as in one large pass.

    The first gradient of a round becomes the sum, if its worker uses the same `VectorPool`. The result of `close` returns to that pool
    when it is no longer valid. So a peer with one pass per round copies no gradient, and needs one vector. `close` never waits for a
    running pass.

    Args:
        quota_chunks: The number of chunks in a full round, in all its local steps together.
        local: Makes the local steps. None: the algorithm makes the optimizer steps.
        never_stale: For the mode `redo`: always drop a chunk that is finished after its round has closed. A very slow peer then never
            contributes.
        replaces_failed: Whether other samples replace those with NaN or infinite gradients. This is impossible if several peers share a
            batch.
        single_buffer: Whether the result of `close` is valid only until the next `open`, which saves a vector. A round without samples may
            then return an empty vector.
        pool: The memory of the gradients. By default, it is on the CPU.
        result_device: Where the algorithm uses the results: on the CPU, or on the device of the pool.
        spreader: Spreads a carried whole batch over several rounds. Local steps do not support it.
    """

    def __init__(
        self,
        dim: int,
        quota_chunks: int,
        in_flight: InFlight,
        local: LocalSteps | None = None,
        *,
        never_stale: bool = False,
        replaces_failed: bool = True,
        single_buffer: bool = False,
        pool: VectorPool | None = None,
        result_device: torch.device = CPU,
        spreader: Spreader | None = None,
    ) -> None:
        if quota_chunks < 1:
            raise ValueError(f"quota_chunks is {quota_chunks}, but a round needs at least 1 chunk.")
        self.quota_chunks = quota_chunks
        self.mode = InFlight(in_flight)
        self.nonfinite_in_a_row = 0
        self._never_stale = never_stale
        self._replaces_failed = replaces_failed
        self._dim = dim
        self._local = local
        self._spreader = spreader
        self._nothing = torch.zeros(0, device="cpu")
        self._pool = pool = pool or VectorPool(dim, CPU)
        self._stream = SideStream(pool.device)
        self._sum: Tensor | None = None
        self._published: Tensor | None = None  # the last result of `close`, if it belongs to the pool
        self._on_host = None if result_device.type == pool.device.type else host_vector(dim, pool.device)
        self._single_buffer = single_buffer
        self._has_one_vector = False
        self._round = -1
        self.is_open = False
        self._pending = _Pending()
        self._running: _Running | None = None
        self._samples = dict.fromkeys(Samples._fields, 0)

    @property
    def round(self) -> int:
        """The round to which a gradient would contribute if it finished now."""
        return self._round if self.is_open else self._round + 1

    @property
    def quota_done(self) -> bool:
        """Whether the open round has all the chunks that it needs."""
        return self.missing_chunks <= 0

    @property
    def missing_chunks(self) -> int:
        """The number of chunks that the open round still needs."""
        pending = self._pending
        if self._has_one_vector and self._sum is not None:
            return 0
        return self.quota_chunks - len(pending.read_rounds) - pending.num_failed + pending.num_extra

    @property
    def could_save_vector(self) -> bool:
        """Whether `use_one_vector` would leave more memory to a pass."""
        has_other = self._sum is not None or self._published is not None or self._pool.has_spare
        return has_other and not self._has_one_vector

    def use_one_vector(self) -> None:
        """From now on, a finished gradient completes the round's quota, so that no pass needs a second vector beside it."""
        self._has_one_vector = True
        self._pool.clear()

    def carried_quota(self, num_chunks: int) -> int:
        """Return how many chunks of a carried pass count towards the quota: all, unless the pass is a whole batch."""
        batch_chunks = self._local.batch_chunks if self._local else self.quota_chunks
        is_shard = not self._replaces_failed
        return num_chunks if num_chunks < batch_chunks or is_shard else 0

    @property
    def in_flight(self) -> bool:
        return self._running is not None

    @property
    def is_outdated(self) -> bool:
        """Whether the gradient that is being computed now will be dropped, because its round has closed."""
        return self._running is not None and self._running.is_outdated

    @property
    def drops_in_flight(self) -> bool:
        """Whether the gradient that is being computed now would be dropped if the round closed."""
        return self.mode is InFlight.REDO and (self._never_stale or self._round in self._pending.read_rounds)

    @property
    def staleness(self) -> int:
        """The staleness of the gradient that is being computed, if it is finished now."""
        return self.round - self._running.read_round if self._running else 0

    @property
    def samples(self) -> Samples:
        return Samples(*self._samples.values())

    @property
    def pending_chunks(self) -> int:
        return len(self._pending.read_rounds)

    @property
    def pending_samples(self) -> int:
        return self._pending.num_samples + (self._spreader.held_samples if self._spreader else 0)

    @property
    def in_flight_samples(self) -> int:
        return self._running.num_samples if self._running else 0

    @property
    def local_params(self) -> Tensor | None:
        """With local steps, the peer's own copy y [d] of the model, at which gradients are computed. Otherwise None."""
        return self._local.params if self._local else None

    @property
    def local_optimizer(self) -> Optimizer | None:
        return self._local.optimizer if self._local else None

    @property
    def local_step(self) -> int:
        """During a local step, its index in the round. Otherwise 0."""
        if self._local is None:
            return 0
        return min((self.pending_chunks - 1) // self._local.batch_chunks, self._local.steps - 1)

    @property
    def between_batches(self) -> bool:
        """Whether the next chunk begins a new batch, because the last local step contains all finished chunks."""
        return self._pending.batch_chunks == 0

    @property
    def chunks_to_step(self) -> int:
        """How many more chunks are computed before the next optimizer step changes the parameters, if the round does not close earlier."""
        return self._local.batch_chunks - self._pending.batch_chunks if self._local else self.quota_chunks

    def batch(self, chunks: int) -> int:
        """Return the number of the batch to which a chunk belongs.

        Batches are counted from the start of the run, as if no round had closed early. The emulation of slow devices uses the number to
        draw one random delay for each batch.

        Args:
            chunks: How many chunks of the open round come before this one.
        """
        if self._local is None:
            return self._round
        return self._round * self._local.steps + min(chunks // self._local.batch_chunks, self._local.steps - 1)

    def open(self, round: int, params: Tensor | None = None, samples_clock: int = 0) -> None:
        """Open a round. The most recent round may be reopened with different parameters.

        Args:
            params: The peer's model x_i(k) [d]. Only local steps need it.
            samples_clock: The number of samples on which the cluster has trained. Only local steps need it.
        """
        if self.is_open or round < self._round:
            raise RuntimeError(f"round {round} cannot open: round {self._round} is open or closed already.")
        self._round, self.is_open = round, True
        self._pool.end_round()
        if self._single_buffer:
            self._pool.give_back(self._published)
            self._published = None
        if self._local is not None:
            assert params is not None, "local steps begin at the round's parameters"
            self._local.open(params, samples_clock)
            self._step(self._local)

    def start_chunk(self, num_samples: int, num_chunks: int = 1) -> None:
        """Record that a pass begins now, at the parameters of the open round."""
        if not self.is_open or self._running is not None:
            raise RuntimeError("a chunk can start only in an open round, and only if no other chunk runs.")
        self._running = _Running(num_samples, num_chunks, self._round)
        self._samples["started"] += num_samples

    def finish(self, chunk: Chunk) -> Verdict:
        """Add the gradient of the chunk in flight to the sum, or drop it. If the chunk completes a batch, make its local step."""
        if self._running is None or self._running.num_samples != chunk.num_samples:
            raise RuntimeError(f"a chunk of {chunk.num_samples} samples was finished, but not started.")
        if self.is_outdated:
            return self.drop()
        running, self._running = self._running, None
        return self._add(chunk, [running.read_round] * running.num_chunks, num_passes=1)

    def count(self, num_chunks: int, fused: Chunk, pass_chunks: int = 1) -> Verdict:
        """Add several chunks to the open round at once, without `start_chunk`.

        Only the simulator calls this, because it knows in advance how many chunks will finish.

        Args:
            num_chunks: The number of chunks, at most `chunks_to_step`.
            fused: The sum of these chunks.
            pass_chunks: How many of them a real peer computes in one pass.
        """
        if not self.is_open or self._running is not None:
            raise RuntimeError("several chunks can be counted only in an open round, and only if no chunk runs.")
        self._samples["started"] += fused.num_samples
        return self._add(fused, [self._round] * num_chunks, num_chunks // pass_chunks)

    def _add(self, chunk: Chunk, read_rounds: list[int], num_passes: int) -> Verdict:
        """Add the gradient of one or several chunks.

        Args:
            read_rounds: For each of them, the round to which its parameters belong.
        """
        if not chunk.finite:
            self._samples["nonfinite"] += chunk.num_samples
            self.nonfinite_in_a_row += num_passes
            self._pending.num_failed += 0 if self._replaces_failed else len(read_rounds)
            return Verdict.NONFINITE
        self.nonfinite_in_a_row = 0
        pending = self._pending
        old, new, pending.batch_count = combine(
            pending.batch_samples, pending.batch_count, chunk.num_samples, chunk.loss_count
        )
        if self._dim:  # A simulation without a model would spend half of its time in these calls of torch.
            if self._sum is not None:
                (self._sum if old == 1 else self._sum.mul_(old)).add_(chunk.gradient, alpha=new)
            elif chunk.keep is not None:
                self._sum = chunk.keep()
            else:
                self._sum = self._pool.take().copy_(chunk.gradient)
            self._stream.record_input()
        pending.batch_chunks += len(read_rounds)
        pending.batch_samples += chunk.num_samples
        pending.num_samples += chunk.num_samples
        pending.batch_loss = old * pending.batch_loss + new * chunk.loss_sum
        pending.read_rounds += read_rounds
        if read_rounds[0] < self.round:
            pending.num_extra += len(read_rounds) - self.carried_quota(len(read_rounds))
        self._step(self._local)
        return Verdict.COUNTED

    def _step(self, local: LocalSteps | None, *, closes: bool = False) -> None:
        """Make a local step if a batch is complete, or if the round closes."""
        pending = self._pending
        if local is not None and self.is_open and pending.batch_chunks >= (1 if closes else local.batch_chunks):
            total, self._sum = self._sum, None
            if total is not None and not pending.gradient_norm:
                pending.gradient_norm = norm([total]) / local.batch_size
            local.step(self._nothing if total is None else total, pending.batch_samples, pending.num_samples)
            self._stream.record_input()
            self._pool.give_back(total)
            pending.losses.append(pending.batch_loss / max(pending.batch_samples, 1))
            pending.stepped_loss += pending.batch_loss
            pending.batch_chunks, pending.batch_samples, pending.batch_loss = 0, 0, 0.0

    def drop(self) -> Verdict:
        """Drop the gradient that is being computed, or that was just finished. The caller must compute its samples again."""
        self._samples["redone"] += self.in_flight_samples
        self._running = None
        return Verdict.REDO

    def close(self, round: int, reason: str) -> Accumulated:
        """Return the sum of the gradients of the round, or of its local steps.

        The vector [d] stays unchanged until the next `close`, or with `single_buffer` until the next `open`.
        """
        if not self.is_open or round != self._round:
            raise RuntimeError(f"round {round} cannot close: it is not open.")
        if self._running is not None:
            if self.mode is InFlight.DRAIN:
                raise RuntimeError(f"round {round} cannot close: a chunk is in flight and the mode is drain.")
            self._running.is_outdated |= self.drops_in_flight
        local = self._local
        self._step(local, closes=True)
        done, self._pending = self._pending, _Pending()
        self.is_open = False
        with self._stream:
            result = self._result(self._publish(is_empty=not done.read_rounds), done, round, reason)
        self._samples["applied"] += result.num_samples
        return result

    def _result(self, vector: Tensor, done: _Pending, round: int, reason: str) -> Accumulated:
        num_chunks = len(done.read_rounds)
        fresh = done.read_rounds.count(round) == num_chunks
        staleness = (0,) * num_chunks if fresh else tuple([round - read for read in done.read_rounds])
        grad_sum, displacement = (vector, None) if self._local is None else (self._nothing, vector)
        work = done.num_samples, num_chunks, done.stepped_loss + done.batch_loss, staleness
        result = Accumulated(
            grad_sum,
            *work,
            reason,
            displacement,
            gradient_norm=done.gradient_norm,
            losses=(*done.losses,),
            loss_count=done.batch_count if self._local is None else None,
        )
        if self._spreader is None or (vector is self._nothing and self._spreader.held_samples and self._dim):
            return result
        return self._spreader.portion(result, has_late_batch=done.num_extra > 0)

    def _publish(self, *, is_empty: bool) -> Tensor:
        """Return the vector of the round that closes."""
        total, self._sum, local = self._sum, None, self._local
        spreads = self.pending_samples > 0 and not self._has_one_vector
        if not self._dim or (is_empty and self._single_buffer and local is None and not spreads):
            return self._nothing
        if (result := self._on_host) is not None:
            if total is not None:
                result.copy_(total)
            self._pool.give_back(total)
        else:
            result = self._pool.take() if total is None else total
            self._pool.give_back(self._published)
            self._published = result
        if is_empty:
            return result.zero_()
        return result if local is None else local.displacement(out=result)

    def revoke(self, num_samples: int, fate: str = "abandoned") -> None:
        """Reclassify samples that `close` returned as `abandoned` or `dropped`, because no update used them."""
        self._samples["applied"] -= num_samples
        self._samples[fate] += num_samples

    def abandon_in_flight(self) -> None:
        """Drop the gradient that is being computed. Its samples count as abandoned, and are not computed again."""
        self._samples["abandoned"] += self.in_flight_samples
        self._running = None

    def abandon(self) -> None:
        """Drop the gradient that is being computed, and all gradients that `close` has not returned, because the run ends."""
        self.abandon_in_flight()
        self._samples["abandoned"] += self.pending_samples
        self._pending, self._sum, self._published = _Pending(), None, None
        if self._spreader is not None:
            self._spreader.clear()
