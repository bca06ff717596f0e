"""Decides from the duration of whole steps whether the calls of a step are sharded.

The time of a single call leaves out what sharding costs elsewhere: waits in the calls around it, and the cores that further processes
take. So those times only select among several kinds of calls, and the step decides whether any of them is sharded."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from grapevine.protocols.shared_calls.messages import StepCost
from grapevine.protocols.shared_calls.retries import MARGIN, Retries

#: After sharding has lost, at least this many steps are replicated, so that their duration is measured.
MIN_PAUSE: Final = 4


class Verdict(NamedTuple):
    """The decision for one kind of call.

    Attributes:
        is_sharded: Whether its next calls are sharded. In an experiment, this is the opposite of `pays`.
        pays: Whether sharding is the faster way.
        is_doubtful: Whether it can only pay if idle processes have become faster.
        slowdown: A replicated call on the slowest peer takes this many times as long as on the fastest one.
    """

    is_sharded: bool
    pays: bool
    is_doubtful: bool = False
    slowdown: float = 1.0


class StepChoice:
    """The leader's choice between sharded and replicated steps."""

    def __init__(self) -> None:
        self._retries = Retries(MIN_PAUSE)

    def decide(self, step: StepCost, kinds: Mapping[int, Verdict]) -> Mapping[int, Verdict]:
        """Return the final verdicts for the kinds of calls in a step, given those from their own times."""
        whole, sharded, retries = step.replicated_seconds, step.sharded_seconds, self._retries
        if not (kinds and whole):
            return kinds
        has_waited_in_vain = not sharded and not (retries.pays and (step.credit or step.num_sharded))
        if has_waited_in_vain or all(each.is_doubtful for each in kinds.values()):
            sharded = max(sharded, whole / MARGIN)
        if not sharded:
            return kinds
        slowest = whole * max(each.slowdown for each in kinds.values())
        # If one call is the whole model, a first loss is often only a disturbance, and much can be gained.
        credit = math.inf if len(kinds) == 1 and not retries.pays and retries.is_first_retry else step.credit
        is_sharded = retries.shares(step.num_steps, step.num_sharded, sharded, whole, slowest, 0.0, credit)
        chosen = {kind for kind, each in kinds.items() if each.pays}
        if is_sharded and retries.pays and chosen and len(kinds) > 1:
            return kinds
        return {
            kind: Verdict(is_sharded, retries.pays) if kind in (chosen or kinds) else Verdict(False, False)
            for kind in kinds
        }
