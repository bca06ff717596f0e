"""Decides from the duration of entire training steps whether their forward passes are sharded.

The duration of one pass omits what sharding costs elsewhere: waiting in the surrounding passes, and the cores that additional peers use.
Pass timings therefore only select among call signatures, and the step time decides whether anything is sharded at all.
"""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from grapevine.scripts.forward.protocol.messages import StepCost
from grapevine.scripts.forward.protocol.retries import MARGIN, RetryPolicy

#: After sharding turns out slower, at least this many steps are replicated, so that their duration is measured.
MIN_PAUSE: Final = 4


class ShardingDecision(NamedTuple):
    """Whether to shard one call signature.

    Attributes:
        is_sharded: Whether its next passes are sharded. During a retry of the slower mode, this is the opposite of `pays`.
        pays: Whether sharding is the faster mode.
        is_speculative: Whether sharding can only be faster if the idle peers sped up since they were last timed.
        slowdown: The duration of a replicated pass on the slowest peer, relative to the fastest one.
    """

    is_sharded: bool
    pays: bool
    is_speculative: bool = False
    slowdown: float = 1.0


class StepChoice:
    """The leader's choice between sharded and replicated steps."""

    def __init__(self) -> None:
        self._retries = RetryPolicy(MIN_PAUSE)

    def decide(self, step: StepCost, decisions: Mapping[int, ShardingDecision]) -> Mapping[int, ShardingDecision]:
        """Return the final decision for each call signature of a step, given the decisions from their own timings."""
        replicated = step.replicated_seconds
        sharded = step.sharded_seconds
        retries = self._retries
        if not (decisions and replicated):
            return decisions
        never_started_sharding = not sharded and not (retries.pays and (step.credit or step.num_sharded))
        if never_started_sharding or all(each.is_speculative for each in decisions.values()):
            sharded = max(sharded, replicated / MARGIN)
        if not sharded:
            return decisions
        slowest = replicated * max(each.slowdown for each in decisions.values())
        # If one pass covers the entire model, a first slowdown is often noise, and the potential speedup is large.
        credit = math.inf if len(decisions) == 1 and not retries.pays and retries.is_first_retry else step.credit
        is_sharded = retries.should_shard(step.num_steps, step.num_sharded, sharded, replicated, slowest, 0.0, credit)
        chosen = {signature_id for signature_id, each in decisions.items() if each.pays}
        if is_sharded and retries.pays and chosen and len(decisions) > 1:
            return decisions
        return {
            signature_id: ShardingDecision(is_sharded, retries.pays)
            if signature_id in (chosen or decisions)
            else ShardingDecision(False, False)
            for signature_id in decisions
        }
