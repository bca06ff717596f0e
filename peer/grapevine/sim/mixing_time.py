"""Charges a simulated gossip peer for encoding the vectors that it sends, and for mixing those that it receives."""

from typing import Final

from grapevine.gossip.core.algorithm import Algorithm, Update
from grapevine.gossip.core.effects import Answer, Both, Effect, Exchange, Inbox, Mix, MixResult
from grapevine.gossip.mixing.gossip_round import GossipAlgorithm
from grapevine.options.scenario import MixingCosts
from grapevine.wire.slice_header import SliceHeader

#: The nanoseconds per element of one CPU core, from bench/mixing_costs.py. With non-IID data, they include moments and drift correction.
IID: Final = MixingCosts(encode_fp32=0.0, mix_fp32=3.5, encode_quantized=5.4, mix_quantized=9.6)
NON_IID: Final = MixingCosts(encode_fp32=6.1, mix_fp32=9.6, encode_quantized=7.8, mix_quantized=14.9)


class MixingTime:
    """The time of one peer's mixing. Algorithms that do not mix take none, nor does the task `timing` without given costs."""

    def __init__(self, algorithm: Algorithm, given: MixingCosts | None) -> None:
        state = algorithm.state
        usual = NON_IID if state.plan.mix_moments or state.plan.correct_drift else IID
        costs = usual.model_dump() | (given.model_dump(exclude_none=True) if given else {})
        #: The seconds per element, by whether it is quantized.
        self._encoding = 1e-9 * costs["encode_fp32"], 1e-9 * costs["encode_quantized"]
        self._mixing = 1e-9 * costs["mix_fp32"], 1e-9 * costs["mix_quantized"]
        self._size, self._is_quantized = state.size_on_wire, state.wire.name.kind != "fp32"
        self._is_free = not isinstance(algorithm, GossipAlgorithm) or not (given or state.params.numel())

    def seconds(self, answer: Answer | None, step: Effect | Update) -> float:
        """Return the time in which the algorithm gets from an answer to its next effect."""
        if self._is_free:
            return 0.0
        total, effect = 0.0, step.exchange if isinstance(step, Both) else step
        received = answer[1] if type(answer) is tuple else answer
        if isinstance(received, MixResult):
            total += sum(self._seconds(self._mixing, pair.own) for pair in received.pairs.values())
        elif isinstance(received, Inbox):
            total += len(received.vectors) * self._seconds(self._mixing, None)
        if isinstance(effect, Mix | Exchange):  # neighbours can get the same payload
            headers = effect.headers if isinstance(effect, Mix) else {}
            total += sum(
                self._seconds(self._encoding, headers.get(j))
                for j in {id(effect.send[j]): j for j in effect.send}.values()
            )
        return total

    def _seconds(self, rates: tuple[float, float], header: SliceHeader | None) -> float:
        if header is None:
            return self._size * rates[self._is_quantized]
        return (header.stop - header.start) * rates[self._is_quantized or header.is_quantized]
