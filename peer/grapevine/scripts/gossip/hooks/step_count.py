"""Counts the global steps of a federated run, which has one step for each batch of the largest site.

A site with 1/k as many batches has stride k. After each step of its script, it "follows" for k - 1 global steps, in which it updates its
model without a local batch.
"""

from collections.abc import Collection
from typing import Final

from grapevine.members.site_lengths import SitePlan
from grapevine.sites.channel.gossip import SumKey

#: A rounding error must not move the global step at the end of an epoch.
ROUNDING: Final = 1e-6


class StepCount:
    """A script's position in global steps. Several optimizers in one iteration, such as a GAN's, count as one step.

    Attributes:
        steps: The global steps that it has made, followed or skipped.
        num_stepped: How many optimizers have made their part of the last step.
        in_loop: The steps that the script itself has begun in its current training loop.
        loop_start: The global steps before that loop.
        is_following: Whether the current step has no batch of this site.
        plan: The stride and the weight of this site in the current loop.
        num_changes: How often a step has used another number of optimizers than the one before.
    """

    def __init__(self) -> None:
        self.steps = self.num_stepped = 0
        self.is_following = False
        self.begin_loop()

    def begin_loop(self) -> None:
        self.plan = SitePlan()
        self.in_loop = self.num_changes = 0
        self.loop_start = self._num_sums = 0
        self._trained: set[int] = set()  # the ids of the parameters that have had their step
        self._num_optimizers = [0, 0]  # in the last step and in the current one

    def is_new(self, parameters: Collection[int]) -> bool:
        """Return whether a gradient for the parameters with these ids begins a step."""
        return not (self.in_loop and self._trained.isdisjoint(parameters))

    def add_gradient(self, parameters: Collection[int]) -> None:
        if self.is_new(parameters):
            if not self.in_loop:
                self.loop_start = self.steps
            earlier, last = self._num_optimizers
            self.num_changes += 0 < earlier != last
            self._num_optimizers = [last, 0]
            self.in_loop += not self.is_following
            self._trained, self._num_sums = set(), 0
        self._num_sums += 1

    def add_step(self, parameters: Collection[int]) -> bool:
        """Count the step of an optimizer. Return whether it is the first one in this step of the script."""
        is_first = not self._trained
        self._trained.update(parameters)
        self._num_optimizers[1] += 1
        self.num_stepped = 1 if is_first else self.num_stepped + 1
        self.steps += is_first
        if self.steps <= self.plan.former_steps:
            self.steps = min(self.steps, self._due)
        return is_first

    @property
    def key(self) -> SumKey:
        """The key of the all-reduce to which the last gradient belongs."""
        return self.steps + (not self._trained), self._num_sums - 1

    @property
    def must_follow(self) -> bool:
        """Whether all optimizers have taken their step, and the next global step has no batch of this site."""
        expected, made = self._num_optimizers
        return self.plan.stride > 1 and made >= expected and self.steps < self._due

    @property
    def _due(self) -> int:
        """The number of global steps before the next step of the script."""
        plan = self.plan
        steps = self.in_loop * plan.stride
        # Each step of a checkpoint in format 2 stands for `max_stride` steps of the largest site.
        former = max(plan.former_steps - self.loop_start, 0)
        steps = max(steps / plan.max_stride, steps - former * (plan.max_stride - 1)) if former else steps
        return self.loop_start + max(int(steps + ROUNDING), 1)
