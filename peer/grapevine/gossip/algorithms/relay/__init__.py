"""Relay: each peer trains at its own speed, and sends the changes of its model to all others. No peer waits for another one.

gossip/algorithms/relay/rule.py explains the method, and gossip/core/broadcast.py how messages are routed. One round of a peer is one
batch:

    gradient -> optimizer -> change of the model -> message to all peers

Memory in vectors of d floats, in addition to the model and the gradient of every peer: `pending`, and the model before the last step. The
log of recent messages has at most the size of the model, or 32 MiB if the model is smaller.
"""

import math
from collections import deque
from secrets import token_bytes
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.algorithms.relay import message as relay_message
from grapevine.gossip.algorithms.relay.message import ModelChange
from grapevine.gossip.algorithms.relay.rule import Arrived, Relay, VectorSizes
from grapevine.gossip.core.algorithm import Algorithm, PeerState, RoundGenerator, Update, add_across, apply_own, zeros
from grapevine.gossip.core.broadcast import ORIGIN_BYTES, Broadcast, Data
from grapevine.gossip.core.effects import Accumulate, Accumulated, Publish
from grapevine_topology import RoundPlan

MIN_LOG_BYTES: Final = 1 << 25
#: How many received messages a peer stores until its batch has ended. If there are more, it sums the oldest ones, to save memory.
MAX_WAITING_MESSAGES: Final = 64


class RelaySGD(Algorithm):
    name = "relay"
    supports_healing = True
    supports_growth = True
    uses_edge_weights = False
    sends_after_close = False
    has_rounds = False
    saved_attributes = ("origins",)

    def __init__(self, state: PeerState) -> None:
        super().__init__(state)
        params = state.params
        layout = VectorSizes(state.num_parameters, params.numel() - state.num_parameters)
        origin = token_bytes(ORIGIN_BYTES)
        self.relay = Relay(origin, layout, state.num_peers, different_data=state.different_data, device=params.device)
        self.broadcast: Broadcast = Broadcast(origin, self._receive, max(params.nbytes, MIN_LOG_BYTES))
        self._arrived: deque[tuple[bytes, int, ModelChange]] = deque()
        self._earlier_samples = 0  # those of another algorithm, from whose checkpoint the run has resumed
        self._before = torch.empty_like(params)  # the model before the last step of the optimizer
        self._early_changes: Tensor | None = None  # the sum of the changes that are not in the model yet, on the host

    def _receive(self, message: Data) -> bool:
        """Store a message until the batch has ended, and return whether it is valid. `round` may run on another thread meanwhile."""
        change = relay_message.decode(message.body, self.relay.layout)
        if change is None:
            return False
        self._arrived.append((message.origin, message.number, change))
        return True

    def take_arrived(self) -> Arrived:
        """Remove and return the messages whose changes are not in the model yet."""
        return [self._arrived.popleft() for _ in range(len(self._arrived))]  # more messages may arrive during this line

    def free_memory(self) -> None:
        if len(self._arrived) > MAX_WAITING_MESSAGES:
            if self._early_changes is None:
                self._early_changes = zeros(len(self.state.params))
            oldest = [self._arrived.popleft() for _ in range(MAX_WAITING_MESSAGES // 2)]
            self.relay.add_early(self._early_changes, oldest)

    @property
    def origins(self) -> dict[str, list[float]]:
        """For each origin: how many of its messages are in this model, and its progress."""
        relay = self.relay
        return {origin.hex(): [number, relay.progress.get(origin, 0.0)] for origin, number in relay.applied.items()}

    @origins.setter
    def origins(self, value: dict[str, list[float]]) -> None:
        applied = {bytes.fromhex(origin): int(number) for origin, (number, _) in value.items()}
        progress = {bytes.fromhex(origin): float(samples) for origin, (_, samples) in value.items()}
        if not all(len(o) == ORIGIN_BYTES and applied[o] >= 0 and 0 <= progress[o] < math.inf for o in applied):
            raise ValueError("invalid origins")
        self.relay.applied, self.relay.progress = applied, progress

    def model_to_share(self) -> Tensor:
        """Return the model without the unsent changes. It is equal on all peers that have received the same messages."""
        model = self.state.params.to("cpu", copy=True)
        add_across(model, self.relay.pending, -1.0)
        return model if self._early_changes is None else model.add_(self._early_changes)

    def continue_with(self, model: Tensor) -> None:
        """Copy the model of another peer, but keep the work of this process.

        The changes that this process has not sent yet are added to the copied model. Messages that only this process has are sent again
        from its log.
        The log may lack some of these messages, if this process was separated from the others for long. If it has made steps, a part of its
        old model is then kept instead: 1 / N of the difference between the old and the copied model counts as a change of this process. N
        is the number of processes on both sides of the separation. If all members of a group do so, the result is the mean of both groups'
        models, weighted by their sizes.
        """
        x, relay = self.state.params, self.relay
        self._arrived.clear()
        self._early_changes = None
        counts = dict(self.broadcast.counts)
        num_others = sum(number > counts.get(origin, 0) for origin, number in relay.applied.items())
        has_stepped = counts[self.broadcast.origin] > 0
        if not has_stepped:
            self._earlier_samples = max(self.state.samples_clock - relay.samples_clock, self._earlier_samples)
        is_complete = self.broadcast.restore(relay.applied, token_bytes(ORIGIN_BYTES))
        if has_stepped and not is_complete:
            add_across(x.sub_(relay.pending), model, -1.0)
            relay.pending.add_(x.div_(relay.num_active + num_others))
        x.copy_(model).add_(relay.pending)
        relay.continue_as(self.broadcast.origin)

    def round(self, plan: RoundPlan) -> RoundGenerator:
        state, x = self.state, self.state.params
        done: Accumulated = yield Accumulate()
        arrived, message = self.take_arrived(), None
        if done.num_samples:
            self._before.copy_(x)
            apply_own(self, done)
            message = self.relay.step(x, self._before, done.num_samples, arrived, done.closed_at)
        else:
            self.relay.add_early(x, arrived)
        if self._early_changes is not None:
            add_across(x, self._early_changes)
            self._early_changes = None
        state.samples_clock = self._earlier_samples + self.relay.samples_clock
        if message is not None:
            yield Publish(message)
        return Update(done, num_received=len(arrived))
