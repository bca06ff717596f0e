"""Run a round of a plug-in algorithm, and reject mistakes that would give wrong results or fail only on real peers."""

from collections.abc import Generator, Iterable, Mapping
from contextlib import closing
from typing import Any, get_args

import torch

from grapevine.gossip.core.algorithm import PeerState, RoundGenerator, Update
from grapevine.gossip.core.effects import Accumulate, Accumulated, Both, Effect, Exchange, Inbox, Mix
from grapevine_topology import RoundPlan

_EFFECTS = get_args(Effect)


class CheckedRound:
    """Validates the effects and the result of one round.

    Args:
        state: The training state of the peer, before the round starts.
        plan: The neighbours of the peer in this round.
    """

    def __init__(self, state: PeerState, plan: RoundPlan) -> None:
        self._state = state
        self._plan = plan
        self._params = state.params
        self._has_accumulated = False
        self._last_phase: dict[int, int] = {}
        self._sent_encoded = False
        self._sent_full_precision = False

    def run(self, generator: object) -> RoundGenerator:
        """Forward the effects of the generator that `Algorithm.round` returned. Raise TypeError or ValueError for a mistake."""
        if not isinstance(generator, Generator):
            raise TypeError(f"round() must be a generator or return one, but it returned {type(generator).__name__}")
        answer = None
        with closing(generator):
            while True:
                try:
                    effect = generator.send(answer)
                except StopIteration as end:
                    return self._checked_result(end.value)
                try:
                    self._check_effect(effect)
                except (TypeError, ValueError) as error:
                    generator.throw(error)  # adds the plug-in's line to the traceback
                    raise
                answer = _with_private_vectors(effect, (yield effect))

    def _check_effect(self, effect: object) -> None:
        if not isinstance(effect, _EFFECTS):
            raise TypeError(
                f"round() must yield effects such as Accumulate(), not {effect!r:.60}; call helpers with `yield from`"
            )
        if isinstance(effect, Both):
            self._check_effect(effect.accumulate)
            self._check_effect(effect.exchange)
        elif isinstance(effect, Exchange):
            self._check_exchange(effect)
        elif isinstance(effect, Mix) and not effect.only_collects:
            self._check_phase(effect.weights, 0)
            self._sent_encoded |= self._state.wire.name.kind != "fp32"
        elif isinstance(effect, Accumulate):
            if self._has_accumulated:
                raise ValueError(
                    "a round can compute gradients only once; for several steps per round, use --local-steps"
                )
            self._has_accumulated = True

    def _check_phase(self, peers: Iterable[int], phase: int) -> None:
        for peer in sorted(peers):
            if peer not in self._plan.neighbors:
                raise ValueError(
                    f"peer {self._plan.peer} can't exchange with peer {peer}, only with plan.neighbors = {self._plan.neighbors}"
                )
            next_phase = self._last_phase.get(peer, -1) + 1
            if phase < next_phase:
                raise ValueError(
                    f"the phases of a round must increase, so this exchange needs phase={next_phase}, not {phase}; "
                    "the mixing helpers always use phase 0"
                )
            self._last_phase[peer] = phase

    def _check_exchange(self, exchange: Exchange) -> None:
        self._check_phase({*exchange.send, *exchange.receive}, exchange.phase)
        for vector in exchange.send.values():
            if vector.dtype not in (torch.float32, torch.uint8):
                raise TypeError(
                    f"can't send a {vector.dtype} tensor; use .float(), or .view(torch.uint8) for its bytes"
                )
            if vector.dim() != 1 or not vector.is_contiguous():
                raise ValueError("only flat, contiguous tensors can be sent; use .flatten().contiguous()")
            if vector.dtype == torch.uint8:
                self._sent_encoded = True
            elif vector.numel() >= self._state.num_parameters > 0:
                self._sent_full_precision = True

    def _checked_result(self, result: object) -> Update:
        if not isinstance(result, Update):
            raise TypeError(
                f"round() must return an Update, not {type(result).__name__}; call helpers with `return (yield from ...)`"
            )
        if not self._has_accumulated:
            raise TypeError("round() must compute gradients; yield Accumulate()")
        for field, expected in (("accumulated", Accumulated), ("lost", Mapping), ("num_received", int)):
            value = getattr(result, field)
            if not isinstance(value, expected):
                raise TypeError(
                    f"Update.{field} must be of type {expected.__name__}, not {type(value).__name__}; "
                    "return Update(done, inbox.lost, len(inbox.vectors))"
                )
        if self._state.params is not self._params:
            raise ValueError(
                "assigning to self.state.params does not update the model; use self.state.params.copy_(...)"
            )
        wire = self._state.wire.name
        if wire.kind != "fp32" and self._sent_full_precision and not self._sent_encoded:
            raise ValueError(
                f"--wire-dtype {wire} has no effect on an explicit Exchange; use mix_with_neighbors, or --wire-dtype fp32"
            )
        return result


def _with_private_vectors(effect: Effect, answer: Any) -> Any:
    """Copy the received vectors, so that a plug-in may keep and modify them.

    A real peer reuses its receive buffers in the next exchange, and the simulator gives all receivers the same tensor."""
    if isinstance(effect, Both):
        done, inbox = answer
        return done, _with_private_vectors(effect.exchange, inbox)
    if not isinstance(effect, Exchange):
        return answer
    for peer, vector in answer.vectors.items():
        if vector.numel() != effect.receive[peer]:
            raise ValueError(
                f"peer {peer} sent {vector.numel()} elements instead of {effect.receive[peer]}; pad the vectors to the same size"
            )
    return Inbox({peer: vector.clone() for peer, vector in answer.vectors.items()}, answer.lost)
