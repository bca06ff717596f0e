"""Synchronous SGD with a parameter server, optionally with backup workers.

Sources: M. Gormley, CMU 10-425/625, lecture 24, algorithm 1. Backup workers: Chen, Pan, Monga, Bengio, Jozefowicz 2017, arXiv 1604.00981.

In round k, peer i computes n_i samples with the gradient sum G_i at x(k):

    worker i   sends [G_i | n_i] to the server and receives x(k+1)
    server     computes x(k+1) = x(k) - lr * sum G_i / sum n_i; if it also trains, its own G is in the sum

The result equals SGD on one machine with the samples of all peers as the mini-batch, except for the rounding of float32 sums. The server
adds in the order of ids. All peers start from the same x(0), and have the same bits as the server after every round. `--closing barrier`
gives the classic method. With other closing policies, a worker sends the part of its batch that it has finished when the round ends.

Backup workers: with e backup workers, nobody waits for the slowest e workers of a round. The server uses the first N - e of N gradients and
drops the others. It reports to each worker whether its gradient was used. Every message has the number of its round, so the server receives
only gradients at x(k). So a part of a batch that is finished too late does not count in the next round.

Lost workers: if the server stops waiting for a worker, that worker does not receive x(k+1). It computes nothing in round k+1 (close reason
`missed`), and receives x(k+2) at its end. The server continues without lost workers, whatever the closing policy (the rule for when a round
ends). Without the server, no round is possible.

Local steps: peers send displacements D_i = y - x(k) instead of gradients, where y is the model after the local steps. With the weighting
`samples`, x(k+1) = x(k) + sum D_i / (N - e). With `peers`, the divisor is the number of peers that finished any samples.

Messages are float32 vectors: [d + 1] to the server, and [d + 2 + N] back. The answer contains x(k+1), the number of samples in all updates
so far as two digits in base 2^24, and for each peer whether its gradient was used. Each worker's link carries 8 d bytes per round.

Memory in vectors of d floats, in addition to the model and the gradient of every peer: two at a worker, and N at the server (one per
worker, and the sum).
"""

from collections.abc import Mapping

from torch import Tensor

from grapevine.gossip.core.algorithm import (
    ParameterServerAlgorithm,
    PeerState,
    RoundBroken,
    RoundGenerator,
    Update,
    add_across,
    copy_model,
    read_count,
    write_clock,
    zeros,
)
from grapevine.gossip.core.effects import Accumulate, Accumulated, Effects, Exchange, Gather, Inbox, Reply
from grapevine.gossip.mixing.gossip_round import accumulate_during
from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.options import methods
from grapevine_topology import RoundPlan

#: If an exchange with the server was dropped for one of these reasons, the worker continues. The server still runs, but it did not wait for
#: this worker, or has already finished the round.
REASONS_TO_CONTINUE = ("declined", "stale")
NO_WORK = Accumulated(zeros(0), 0, 0, 0.0, (), str(CloseReason.MISSED))


class SyncSGD(ParameterServerAlgorithm):
    options: methods.SyncSGDOptions
    name = "sync-sgd"
    uses_edge_weights = False
    sends_after_close = True
    sums_gradients = True

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self._server = self.options.head
        self._num_gradients = state.num_peers - (not self.options.head_computes) - self.options.backup_workers
        self._model_round: int | None = None  # state.params is x(k) of this round k; None before the first round
        self._has_displacements = state.local_steps > 1 or state.steps_locally
        d = state.params.numel()
        self._sizes = d + 1, d + 2 + state.num_peers
        self._message = zeros(self._sizes[state.peer == self._server])

    @property
    def idle_peers(self) -> frozenset[int]:
        return frozenset() if self.options.head_computes else frozenset({self._server})

    def waits_whole_round_for(self, peer: int) -> bool:
        return peer == self._server

    # the worker's side

    def _worker_round(self, plan: RoundPlan) -> RoundGenerator:
        done = NO_WORK
        if self._model_round is None:
            self._model_round = plan.round
        if self._model_round == plan.round:
            done = yield Accumulate()
        if done.num_samples and self._is_usable(done):
            self._message[:-1].copy_(_contribution(done))
            self._message[-1] = done.num_samples
        else:
            self._message.zero_()
        inbox: Inbox = yield Exchange(0, {self._server: self._message}, {self._server: self._sizes[1]}, atomic=False)
        for reason in inbox.lost.values():
            if reason not in REASONS_TO_CONTINUE:
                raise RoundBroken(self._server, reason, needs="its parameter server")
        used, divisor, previous_clock = False, 1.0, self.state.samples_clock
        for message in inbox.vectors.values():
            used = self._read_answer(message, plan.round)
            divisor = self._divisor(message[self.state.params.numel() + 2 :], self.state.samples_clock - previous_clock)
        if used:
            return Update(done, inbox.lost, len(inbox.vectors), divisor=divisor)
        if not done.num_samples:
            return Update(done, inbox.lost, len(inbox.vectors))
        return Update(done.without_samples(), inbox.lost, len(inbox.vectors), dropped=done.num_samples)

    def _read_answer(self, message: Tensor, round: int) -> bool:
        """Copy the model and the sample clock from the server's answer. Return whether it has used the gradient of this peer."""
        state, d = self.state, self.state.params.numel()
        state.samples_clock = copy_model(self._server, message, state.params)
        self._model_round = round + 1
        return bool(message[d + 2 + state.peer])

    # the server's side

    def _server_round(self, plan: RoundPlan) -> RoundGenerator:
        state, expected = self.state, dict.fromkeys(plan.neighbors, self._sizes[0])
        done, inbox = yield from accumulate_during(Gather(expected, enough=0), computes=self.options.head_computes)
        lost = dict(inbox.lost)  # the workers whose exchange has already failed
        received = yield from self._gather({j: size for j, size in expected.items() if j not in lost}, done, lost)
        counts = {j: read_count(sent) for j, sent in received.items()}
        valid = {j: (received[j][:-1], count) for j, count in counts.items() if count is not None}
        lost.update(dict.fromkeys(received.keys() - valid.keys(), "corrupt"))
        if not valid and not self.options.head_computes and len(lost) == len(plan.neighbors):
            raise RoundBroken(*next(iter(lost.items())), needs="a worker")

        previous_clock = state.samples_clock
        used = self._step(self._select(done, valid))
        divisor = self._divisor(used, state.samples_clock - previous_clock)
        self._message[: state.params.numel()].copy_(state.params)
        reply_result: Inbox = yield Reply({j: self._message for j in plan.neighbors if j in received or j not in lost})
        lost.update(reply_result.lost)
        if used[state.peer] or not done.num_samples:
            return Update(done, lost, len(valid), divisor=divisor)
        return Update(done.without_samples(), lost, len(valid), dropped=done.num_samples)

    def _divisor(self, used: Tensor, num_samples: int) -> float:
        """Return `Update.divisor` for a step with this many samples.

        Args:
            used: [N] The result of `_step`.
        """
        state = self.state
        if state.weighting == "peers":
            return float(used.sum()) or 1.0
        return self._num_gradients if self._has_displacements else num_samples / state.batch_size or 1.0

    def _gather(
        self, expected: Mapping[int, int], done: Accumulated, lost: dict[int, str]
    ) -> Effects[Mapping[int, Tensor]]:
        """Return the gradients of all workers, or with backup workers just enough, in the order of arrival. Add lost workers to `lost`."""
        backups = self.options.backup_workers
        needed = self._num_gradients - (done.num_samples > 0 and self._is_usable(done))
        num_awaited = needed
        while True:
            inbox: Inbox = yield Gather(expected, num_awaited if backups else None)
            lost.update(inbox.lost)
            expected = {j: size for j, size in expected.items() if j not in lost}
            num_empty = sum(float(sent[-1]) == 0 for sent in inbox.vectors.values())
            if not backups or len(inbox.vectors) - num_empty >= needed or len(inbox.vectors) == len(expected):
                return inbox.vectors
            num_awaited = needed + num_empty

    def _is_usable(self, done: Accumulated) -> bool:
        """Return whether this work can be part of the common step. With backup workers, it must be a complete batch."""
        state = self.state
        return not self.options.backup_workers or done.num_samples >= state.batch_size * state.local_steps

    def _select(self, done: Accumulated, valid: Mapping[int, tuple[Tensor, int]]) -> dict[int, tuple[Tensor, int]]:
        """Choose the contributions to the step, and return (vector [d], number of samples) by peer.

        Args:
            done: The server's own work.
            valid: The workers' valid contributions, in the order of arrival.
        """
        received = [(j, vector, count) for j, (vector, count) in valid.items() if count]
        if done.num_samples and self._is_usable(done):
            received.insert(0, (self.state.peer, _contribution(done), done.num_samples))
        if self.options.backup_workers:
            received = received[: self._num_gradients]
        return {j: (vector, count) for j, vector, count in sorted(received, key=lambda row: row[0])}

    def _step(self, selected: Mapping[int, tuple[Tensor, int]]) -> Tensor:
        """Make the step, and write the numbers of the answer. Return [N]: how many batches or displacements of each peer were used."""
        state, d = self.state, self.state.params.numel()
        total, metadata = self._message[:d], self._message[d:].zero_()
        total.zero_()
        by_samples, has_displacements = state.weighting == "samples", self._has_displacements
        for j, (vector, count) in selected.items():
            metadata[2 + j] = batches = 1 if has_displacements else state.num_batches(count)
            add_across(total, vector, 1.0 if by_samples or has_displacements else batches / count)
        num_samples = sum(count for _, count in selected.values())
        state.samples_clock += num_samples
        if selected and has_displacements:
            state.params.add_(total, alpha=1.0 / (self._num_gradients if by_samples else len(selected)))
        elif selected:
            state.optimizer.step(
                total, state.samples_clock, 1.0 / (num_samples if by_samples else float(metadata[2:].sum()))
            )
        write_clock(state.samples_clock, metadata[:2])
        return metadata[2:]


def _contribution(done: Accumulated) -> Tensor:
    return done.grad_sum if done.displacement is None else done.displacement
