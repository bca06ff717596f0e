"""Asynchronous SGD with a parameter server (M. Gormley, CMU 10-425/625, lecture 24, algorithms 2 and 3).

The server holds the model x. The other peers are its workers. They have no common rounds:

    worker   computes the gradient sum G of one batch of n samples, sends [G | n], and continues with the x that it receives
    server   for each gradient, in the order of arrival: x <- x - lr * G / n, then sends x to the worker

So a round of a worker is one gradient, and a round of the server is one update. Workers need no message to get the first model x(0),
because all peers start from the same model.

Staleness (definition 24.1) is the number of updates between the x at which a gradient was computed and the update with this gradient. The
server reports it for each update. N - 1 equally fast workers have staleness N - 2.

With `--simulate-staleness tau`, the server applies a gradient only when tau newer ones have arrived, but answers its worker at once. This
adds tau to the staleness. If `--staleness-aware-lr` is set, the learning rate is lr / max(staleness, 1) (Zhang, Gupta, Lian, Liu 2016,
arXiv 1511.05950).

Only the server decides which gradients it uses for an update. So each of its answers contains how many of the worker's samples are in
updates, and the worker counts them only then. When a worker stops, the last answer may be missing, so the server's own counts are exact
(`samples_of_workers`).

The cluster needs the server, but continues without any of the workers. Messages are float32 vectors [d + 4] in both directions. A worker
sends G and n. The server sends x, the number of samples in all updates, and the number of this worker's samples in updates. Both numbers
are two digits in base 2^24. A gradient and its answer are 8 d bytes.

Memory in vectors of d floats, in addition to the model and the gradient of every peer: a worker has two. The server has one for each
worker, which also holds the answer. It also has one for the gradient that it applies, and tau for the gradients that wait in the queue.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from grapevine.gossip.core.algorithm import (
    ParameterServerAlgorithm,
    PeerState,
    RoundBroken,
    RoundGenerator,
    Update,
    copy_model,
    read_clock,
    read_count,
    write_clock,
    zeros,
)
from grapevine.gossip.core.effects import Accumulate, Accumulated, Effects, Exchange, Gather, Inbox, Reply
from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.options import methods
from grapevine_topology import RoundPlan


@dataclass(slots=True)
class _WorkerRecord:
    """The server's record of one worker process.

    Attributes:
        num_updates: The number of updates in the model that the worker last received. None for a restarted worker before its first
            gradient.
    """

    num_answered: int = 0
    samples_used: int = 0
    num_updates: int | None = 0


class _QueuedGradient(NamedTuple):
    """A gradient that the server has received but not applied yet.

    Attributes:
        num_updates: The number of updates in the model at which the worker computed it.
    """

    peer: int
    worker: _WorkerRecord
    gradient: Tensor
    num_samples: int
    num_updates: int


#: A worker treats an answer of the server as corrupt if more than tau + MAX_UNREPORTED of its gradients are still not reported as used.
MAX_UNREPORTED = 1000


class _SentGradients:
    """The gradients that a worker has sent, but that the server has not reported as used yet. More than `max_waiting` are impossible."""

    def __init__(self, max_waiting: int) -> None:
        self._max_waiting = max_waiting
        self._sent: deque[Accumulated] = deque()  # without their vectors, in the order of sending
        self._samples_sent = 0
        self._samples_used = 0

    def add(self, done: Accumulated) -> None:
        if done.num_samples:
            self._sent.append(done._replace(grad_sum=zeros(0)))
            self._samples_sent += done.num_samples

    def take_used(self, samples_used: int, done: Accumulated) -> Accumulated | None:
        """Remove and return the gradients that the server applied since its last answer, or None if `samples_used` is invalid.

        The server applies gradients in the order of sending, so the sample count identifies them. If it rejected one, the wrong gradients
        are counted until later ones make up for the missing samples.

        Args:
            samples_used: The total number of this worker's samples that the server has applied.
            done: This round's work, which provides the close reason.
        """
        if not self._samples_used <= samples_used <= self._samples_sent:
            return None
        chunks, loss_sum, previously_used = 0, 0.0, self._samples_used
        while self._sent and self._samples_used + self._sent[0].num_samples <= samples_used:
            work = self._sent.popleft()
            self._samples_used += work.num_samples
            chunks += work.num_chunks
            loss_sum += work.loss_sum
        if len(self._sent) > self._max_waiting:
            return None
        return Accumulated(zeros(0), self._samples_used - previously_used, chunks, loss_sum, (), done.close_reason)


class AsyncSGD(ParameterServerAlgorithm):
    options: methods.AsyncSGDOptions
    name = "async-sgd"
    uses_edge_weights = False
    sends_after_close = False
    has_rounds = False

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self._server = self.options.head
        self._size = state.params.numel() + 4
        is_server = state.peer == self._server
        self._message = zeros(0 if is_server else self._size)
        self._sent_gradients = _SentGradients(self.options.simulate_staleness + MAX_UNREPORTED)
        self._queue: deque[_QueuedGradient] = deque()
        self._free_buffers: list[Tensor] = []
        self._updates = 0
        self._workers: defaultdict[int, _WorkerRecord] = defaultdict(_WorkerRecord)
        self._samples_by_worker: Counter[int] = Counter()  # samples in updates, also of earlier processes of a worker

    @property
    def samples_of_workers(self) -> Mapping[int, int]:
        return self._samples_by_worker

    def waits_whole_round_for(self, peer: int) -> bool:
        return True

    # the worker's side

    def _worker_round(self, plan: RoundPlan) -> RoundGenerator:
        done: Accumulated = yield Accumulate()
        state, d = self.state, self.state.params.numel()
        self._message.zero_()
        if done.num_samples:
            self._message[:d].copy_(done.grad_sum)
            self._message[d] = done.num_samples
        self._sent_gradients.add(done)
        inbox: Inbox = yield Exchange(0, {self._server: self._message}, {self._server: self._size}, atomic=False)
        for reason in inbox.lost.values():
            raise RoundBroken(self._server, reason, needs="its parameter server")
        received = inbox.vectors[self._server]
        work = self._sent_gradients.take_used(read_clock(received[d + 2 :]), done)
        if work is None:
            raise RoundBroken(self._server, "corrupt", needs="its parameter server")
        state.samples_clock = copy_model(self._server, received, state.params)
        return Update(work, num_received=1)

    # the server's side

    def _server_round(self, plan: RoundPlan) -> RoundGenerator:
        """Run one round of the parameter server: receive and answer gradients of workers until one update of the model is made."""
        lost: dict[int, str] = {}
        while True:
            worker, message = yield from self._receive(plan, lost)
            if not self._enqueue(worker, message):
                lost[worker] = "corrupt"
            is_due = len(self._queue) > self.options.simulate_staleness
            staleness = self._step(self._queue.popleft()) if is_due else 0
            self._write_answer(worker, message)
            reply_result: Inbox = yield Reply({worker: message}, waits=False)
            lost.update(self._reset_lost(reply_result.lost))
            if is_due:
                done = Accumulated(zeros(0), 0, 0, 0.0, (staleness,), str(CloseReason.GRADIENT))
                return Update(done, lost, num_received=1)

    def _receive(self, plan: RoundPlan, lost: dict[int, str]) -> Effects[tuple[int, Tensor]]:
        """Return (a worker, its next message). Add lost workers to `lost`, but accept them again in each round, as they may restart."""
        while True:
            stamps = {j: self._workers[j].num_answered for j in plan.neighbors}
            inbox: Inbox = yield Gather(dict.fromkeys(plan.neighbors, self._size), enough=1, stamps=stamps)
            lost.update(self._reset_lost(inbox.lost))
            for worker, message in inbox.vectors.items():
                return worker, message
            if len(inbox.lost) == len(plan.neighbors):
                last = max(inbox.lost, key=lambda peer: peer in lost)
                raise RoundBroken(last, inbox.lost[last], needs="a worker")

    def _reset_lost(self, lost: Mapping[int, str]) -> dict[int, str]:
        """Replace the server's records of lost workers by new ones. Return the workers that were not lost before.

        A worker process ends when it loses the server. So the next gradient from that peer is the first one of a new process.
        """
        newly_lost = {peer: reason for peer, reason in lost.items() if self._workers[peer].num_updates is not None}
        self._workers.update((peer, _WorkerRecord(num_updates=None)) for peer in newly_lost)
        return newly_lost

    def _enqueue(self, worker: int, message: Tensor) -> bool:
        """Queue the gradient in a worker's message, if it contains one. Return whether the message is valid."""
        d = self.state.params.numel()
        count = read_count(message[: d + 1])
        if count:
            gradient = self._free_buffers.pop() if self._free_buffers else zeros(d)
            record = self._workers[worker]
            num_updates = self._updates if record.num_updates is None else record.num_updates
            self._queue.append(_QueuedGradient(worker, record, gradient.copy_(message[:d]), count, num_updates))
        return count is not None

    def _step(self, queued: _QueuedGradient) -> int:
        """Update the model with a gradient from the queue, and return its staleness."""
        state, staleness = self.state, self._updates - queued.num_updates
        divisor = state.batch_size if state.weighting == "samples" else queued.num_samples
        staleness_divisor = max(staleness, 1) if self.options.staleness_aware_lr else 1
        state.samples_clock += queued.num_samples
        if state.num_parameters < len(queued.gradient):
            # The updates in between have moved the buffers towards the same statistics, so their sum would overshoot.
            queued.gradient[state.num_parameters :].mul_(staleness_divisor / (1 + staleness))
        state.optimizer.step(queued.gradient, state.samples_clock, 1.0 / (divisor * staleness_divisor))
        self._updates += 1
        queued.worker.samples_used += queued.num_samples
        self._samples_by_worker[queued.peer] += queued.num_samples
        self._free_buffers.append(queued.gradient)
        return staleness

    def _write_answer(self, worker: int, message: Tensor) -> None:
        state, d = self.state, self.state.params.numel()
        message[:d].copy_(state.params)
        write_clock(state.samples_clock, message[d:])
        record = self._workers[worker]
        write_clock(record.samples_used, message[d + 2 :])
        record.num_updates = self._updates
        record.num_answered += 1
