"""Keeps the load of the computer out of the planner's decisions. A forked `Machine` uses this, unless it has TEST_REAL_PLANNER.

The planner stops sharing a call if sharing is measured to be slower, and retries less and less often. On a busy computer that happens at
random, so a test could never wait for a shard. tests/scripts/forward_protocol tests these decisions in virtual time.
For the same reason, shardability checks have no time limit here. tests/scripts/forward/test_budget.py tests their budget.

As a program, this file is the command `grapevine` with such a planner."""

import math
import runpy
from typing import Final

from grapevine.scripts.forward.hooks.profile import budget
from grapevine.scripts.forward.hooks.profile.step_timer import CONTENTION
from grapevine.scripts.forward.protocol import planning, state_transfer, step_choice
from grapevine.scripts.forward.protocol.retries import RetryPolicy

#: A model that sleeps for at least this long in each call stays shared. Shorter calls get the usual decisions.
MIN_CALL_SECONDS: Final = 0.03


class SteadyRetries(RetryPolicy):
    """Assumes that a shared call takes at most half as long as a whole one."""

    def should_shard(
        self,
        num_iterations: int,
        num_sharded: int,
        sharded_seconds: float,
        replicated_seconds: float,
        slowest: float,
        lag: float,
        credit: float = math.inf,
    ) -> bool:
        is_step = credit < math.inf
        if replicated_seconds >= MIN_CALL_SECONDS * (CONTENTION if is_step else 1):
            sharded_seconds = min(sharded_seconds, replicated_seconds / 2)
        return super().should_shard(
            num_iterations, num_sharded, sharded_seconds, replicated_seconds, slowest, lag, credit
        )


def install() -> None:
    for module in (planning, step_choice):
        assert vars(module)["RetryPolicy"] in (RetryPolicy, SteadyRetries)
        vars(module).update(RetryPolicy=SteadyRetries)
    budget.ALLOWANCE_SECONDS = math.inf
    # After a slow transfer, a late peer that falls behind again would wait for longer than a test runs.
    vars(state_transfer).update(COPY_COST=0.0)


if __name__ == "__main__":
    install()
    runpy.run_module("grapevine", run_name="__main__")
