"""AD-PSGD: asynchronous decentralized parallel SGD (Lian, Zhang, Zhang, Liu 2018, arXiv 1710.06952).

After each gradient, a peer averages its model with that of one random neighbour. Peers have no common rounds. A round of peer i is one
gradient:

    compute the gradient g of one batch at a copy of x_i; meanwhile, other peers may average with x_i
    x_i, x_j <- (x_i + x_j) / 2 with a random neighbour j, on both peers or on none
    x_i <- x_i - lr g

Each averaging is one atomic exchange, so it counts on both ends or on none. Both ends compute the same bits. So the mean of all models does
not change, except for float32 rounding. After a peer has sent its vector, it does nothing else until it is certain whether the exchange
counts.

Peers never wait for each other in a circle (a deadlock), on any connected graph. Peer i sends requests only to neighbours of higher id. It
answers those of lower id at any time, except while it waits for an answer itself. So every waiting peer waits for a higher id. The waiting
peer with the highest id waits for a peer that does not wait, and receives an answer. The paper has another rule, with active and passive
peers on a bipartite graph. It is the special case in which the passive peers have the higher ids. A disadvantage is that peers without a
neighbour of higher id never send requests, and peers without one of lower id never receive any.

The learning rate depends on the number of gradients of all peers. Each peer counts its own gradients, and sends the counts of all peers
with x_i. For each peer, the largest count that has arrived is the newest. So a slow or restarted peer has the learning rate of the cluster
after one averaging.

Staleness is the number of averagings of x_i between the copy at which a gradient was computed and the step with this gradient.

If an exchange is dropped, only its averaging is lost. A waiting peer gives up at a deadline, and chooses other neighbours for a while. If
the chosen neighbour is known to be unavailable, the peer chooses another one at once.

Messages are [x_i | counts], d + N float32 values in both directions, so 8 (d + N) bytes per round. Memory in vectors of d floats, in
addition to the model and the gradient of every peer: the message, a received vector for each neighbour of lower id, and the answer.
"""

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import (
    MAX_FLOAT32_INTEGER,
    Algorithm,
    PeerState,
    RoundGenerator,
    ScheduleOptions,
    Update,
    add_across,
    apply_own,
    zeros,
)
from grapevine.gossip.core.effects import Accumulated, Either, Exchange, Gather, Inbox, Reply
from grapevine.gossip.core.outliers import CORRUPT
from grapevine_topology import PairSchedule, RoundPlan, Schedule

#: If an exchange is dropped for one of these reasons, the peer tries another neighbour.
UNAVAILABLE = ("suspect", "left", "link_down")


class ADPSGD(Algorithm):
    name = "ad-psgd"
    supports_healing = True
    uses_edge_weights = False
    sends_after_close = False
    has_rounds = False
    moves_while_computing = True
    saved_attributes = ("_gradients",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        self._averagings = 0
        self._message = zeros(state.params.numel() + state.num_peers)
        self._gradients = self._message[state.params.numel() :]  # the newest known count of each peer

    @classmethod
    def make_schedule(cls, options: ScheduleOptions) -> Schedule:
        return PairSchedule(options.topology, options.seed)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        state, size = self.state, self._message.numel()
        lost: dict[int, str] = {}
        done: Accumulated | None = None
        num_received, averagings_at_start = 0, self._averagings
        gradients_at_start = self._gradients.double().sum()
        requests = Gather(dict.fromkeys(plan.requesters, size), enough=1, any_round=True, atomic=True)
        while done is None:
            done, inbox = yield Either(requests)
            lost.update(inbox.lost)
            for j, neighbor_message in list(inbox.vectors.items())[:1]:  # the next `Either` returns the rest again
                reply_result: Inbox = yield Reply({j: self._current_message()})
                lost.update(reply_result.lost)
                if j not in reply_result.lost:
                    num_received += self._average(j, neighbor_message, lost)
        for j in (*plan.neighbors, *plan.alternatives):
            exchanged: Inbox = yield Exchange.swap([j], self._current_message())
            lost.update(exchanged.lost)
            for neighbor_message in exchanged.vectors.values():
                num_received += self._average(j, neighbor_message, lost)
            if exchanged.lost.get(j) not in UNAVAILABLE:
                break

        if done.num_samples:
            self._gradients[state.peer].add_(1).clamp_(max=MAX_FLOAT32_INTEGER)
        state.samples_clock += int(self._gradients.double().sum() - gradients_at_start) * state.batch_size
        apply_own(self, done)
        done = done._replace(staleness=(self._averagings - averagings_at_start,) * done.num_chunks)
        return Update(done, lost, num_received, self.outliers.distance())

    def _current_message(self) -> Tensor:
        """Return [x_i | counts]."""
        self._message[: self.state.params.numel()].copy_(self.state.params)
        return self._message

    def _average(self, peer: int, neighbor_message: Tensor, lost: dict[int, str]) -> bool:
        """Average the model with that of a neighbour, and take over newer counts. Return False if the neighbour was added to `lost`.

        Both ends have both messages, so both make the same decision."""
        x = self.state.params
        is_valid = self._has_valid_counts(self._message) and self._has_valid_counts(neighbor_message)
        theirs = neighbor_message[: x.numel()]
        refusal = self.outliers.refusal(peer, x, theirs) if is_valid else CORRUPT
        if refusal is not None:
            lost[peer] = refusal
            return False
        add_across(x, theirs)
        x.mul_(0.5)
        torch.maximum(self._gradients, neighbor_message[x.numel() :], out=self._gradients)
        self._averagings += 1
        return True

    def _has_valid_counts(self, message: Tensor) -> bool:
        counts = message[self.state.params.numel() :]
        return bool(((counts >= 0) & (counts <= MAX_FLOAT32_INTEGER)).all())
