"""Multiplies the learning rate of a site's steps as a task's peer does (gossip/core/run_weights.py).

The factor acts during the step. Scaling the change of a round instead would overshoot after many steps, and would scale the buffers too.
"""

from collections.abc import Mapping
from typing import Any

from grapevine.balancing.gossip_advice import scaling_advice
from grapevine.sites.channel.gossip import MixedModel, StepsReport


class RateScales:
    """Records the factors that a site's steps have had."""

    def __init__(self) -> None:
        self._unreported = self._shares = self._of_run = self._most_batches = 0.0
        self._num_unreported = self._num_steps = 0

    def add_step(self, reply: MixedModel, share: float) -> None:
        """Count a step that has followed this reply, with this share of a batch."""
        self._unreported += reply.standing.rate_scale(share)
        self._shares += share
        self._of_run += reply.standing.rate_factor
        self._num_unreported, self._num_steps = self._num_unreported + 1, self._num_steps + 1
        self._most_batches = max(self._most_batches, reply.share.num_peers - reply.share.lacking)

    def complete(self, report: StepsReport) -> StepsReport:
        """Add the mean factor and the mean share of the steps since the last report."""
        total, count, self._unreported, self._num_unreported = self._unreported, self._num_unreported, 0.0, 0
        share, self._shares = self._shares / count if count else 1.0, 0.0
        return report._replace(rate_scale=total / count if total else 1.0, share=share)

    def summary(
        self, reply: MixedModel, options: Mapping[str, Any], *, normalizes_steps: bool, option: str = "scale_lr=True"
    ) -> str:
        """Return what the summary of a task says about the learning rate, or "". `option` is how this user turns the factor on."""
        if round(mean := self._of_run / max(self._num_steps, 1), 2) > 1:
            return f"the learning rate was scaled by {mean:.2f} on average"
        if normalizes_steps or "scale_lr" in options or options.get("partition") == "own":
            return ""
        advice = scaling_advice(self._most_batches, options, reply.slow_edge)
        return advice.replace("--scale-lr", option)
