"""Says which model a gossip script has at its end, and whether that is an error."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from grapevine.channel.gossip import LATER_PHASE
from grapevine.options.request import ClusterRequest
from grapevine.script.daemon_connection import ClusterError
from grapevine.script.gossip.common_steps import CommonSteps
from grapevine.script.gossip.participant import Participant
from grapevine.system.exit_codes import ExitCode

PREMATURE: Final = (
    "the training has not continued: the script has ended after {} steps, but the run is at step {}. The model does not improve in "
    "skipped steps, so turn early stopping off for them"
)
EARLY_PHASE: Final = (
    "the script has ended before it has reached the phase in which the run is; start the same script on all machines"
)
REPLACED: Final = "after its loop, the script has loaded other weights, such as its best checkpoint, in place of the mean of all models"
ONE_SITE: Final = (
    f"{REPLACED}. That is the model of one site; keep the mean, or use ring-all-reduce without --local-steps"
)
ALONE: Final = (
    "this site has made its last steps without the cluster, so its model may have forgotten the data of all others"
)


@dataclass(slots=True)
class Outcome:
    """has_replaced: whether the script has loaded other weights after its loop. was_alone: whether it has made steps without its daemon."""

    request: ClusterRequest
    has_replaced: bool = False
    was_alone: bool = False

    def sentences(self, script: Participant, *, is_common: bool) -> list[str]:
        """is_common: whether other machines have ended with the same model."""
        if isinstance(script, CommonSteps):
            return [f"{REPLACED}; other machines may have chosen another one"] * self.has_replaced
        if self.has_replaced:
            return [f"{REPLACED}; files from inside the loop have the model of this machine"]
        mean = "after its loop, the script got the mean of all models; figures and files from inside the loop are those of this machine"
        return [mean] * (script.has_mean and is_common)

    def failure(self, script: Participant) -> ClusterError | None:
        """Return why a script that ends now lacks the result of the training."""
        steps, position = script.count.steps, script.mixed.position
        if position == LATER_PHASE:
            return ClusterError(EARLY_PHASE, ExitCode.CONFIG)
        if script.mixed.averaged.is_premature if script.has_mean else steps < script.first[0]:
            return ClusterError(PREMATURE.format(steps, position), ExitCode.CONFIG)
        if self.request.has_own_data and self.has_replaced and not isinstance(script, CommonSteps):
            return ClusterError(ONE_SITE, ExitCode.INCOMPLETE)
        if self.request.has_own_data and self.was_alone:
            return ClusterError(ALONE, ExitCode.INCOMPLETE)
        return None
