"""The daemon's side of a loop that trains between its reports (sites/core/background.py)."""

from collections.abc import Callable
from typing import Final

from grapevine.checkpoints.script_optimizer import ScriptOptimizer
from grapevine.gossip.robustness.screening import Screening
from grapevine.sites.channel.gossip import Pacemaker, RunStep, StepReached

#: A loop reads its messages only at a step. Until its next one, it gets at most this many updates of the run's step.
MAX_UNREAD: Final = 64


class BackgroundLoop:
    """Follows the step of a loop, and tells it that of the run. Neither needs a copy of the model.

    Attributes:
        reached: The loop's last step without a report. The daemon's model does not include it.
    """

    def __init__(self, send: Callable[[RunStep], object]) -> None:
        self.reached = StepReached()
        self._send = send
        self._told = self._num_allowed = 0
        self._pacemaker: Pacemaker | None = None
        self._counts = 0, 0, 0

    def reach(self, reached: StepReached) -> None:
        self.reached, self._num_allowed = reached, MAX_UNREAD

    def tell(self, run_step: int, pacemaker: Pacemaker | None = None, scheduled: tuple[int, ...] = ()) -> None:
        """Send the step of the run and its pacemaker, if one of them is new to the loop."""
        if self._num_allowed and (run_step > max(self._told, self.reached.steps) or pacemaker != self._pacemaker):
            self._told, self._pacemaker, self._num_allowed = run_step, pacemaker, self._num_allowed - 1
            self._send(RunStep(run_step, pacemaker, scheduled))

    def has_withheld(self, screening: Screening, optimizer: ScriptOptimizer) -> bool:
        """Return whether the quarantine has withheld an update of the loop, or has ended, since the last call."""
        screened, before = screening.screened, self._counts
        self._counts = screened.num_limited, screened.num_shortened, optimizer.num_resets
        return self._counts != before
