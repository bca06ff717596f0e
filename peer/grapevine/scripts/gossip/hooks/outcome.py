"""Reports which model a gossip script ends with, and whether that is an error."""

from dataclasses import dataclass
from typing import Final

from grapevine.scripts.gossip.hooks.common_steps import CommonSteps
from grapevine.scripts.gossip.hooks.life_cycle import WITH_MEAN
from grapevine.scripts.gossip.hooks.participant import Participant
from grapevine.sites.channel.gossip import LATER_PHASE
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.ending import Completeness
from grapevine.system.exit_codes import ExitCode

PREMATURE: Final = (
    "training did not resume: the script ended after {} steps, but the run is at step {}. Let the script run more "
    "steps, or disable its early stopping"
)
EARLY_PHASE: Final = (
    "the script ended before it reached the run's current training phase; start the same script on all peers"
)
REPLACED: Final = (
    "after its loop, the script replaced the averaged model with other weights, such as its best checkpoint"
)
ONE_SITE: Final = (
    f"{REPLACED}. These weights come from one site; keep the averaged model, or use ring-all-reduce without "
    "--local-steps"
)
EARLIER_MEAN: Final = (
    "after its loop, the script loaded the averaged model of an earlier step, or the mean of its moving averages"
)
ALONE: Final = (
    "this site ran its last steps without the cluster, so its model may have forgotten the data of the other sites"
)


@dataclass(slots=True)
class Outcome(Completeness):
    """Tracks how the script's training ended.

    Attributes:
        has_replaced: Whether the script loaded other weights after its loop.
        is_mean: Whether those weights are a mean from inside the loop.
        was_alone: Whether it ran steps without its daemon.
    """

    has_replaced: bool = False
    is_mean: bool = False
    was_alone: bool = False

    def messages(self, script: Participant, *, is_common: bool) -> list[str]:
        """Return the summary messages about the final model. `is_common` is whether other peers ended with the same model."""
        if isinstance(script, CommonSteps):
            return [f"{REPLACED}; other peers may have loaded different weights"] * self.has_replaced
        if self.has_replaced:
            return [EARLIER_MEAN if self.is_mean else f"{REPLACED}; these weights are not a mean of the cluster"]
        return ["after its loop, the script received the averaged model"] * (
            script.life_cycle in WITH_MEAN and is_common
        )

    def failure(self, script: Participant) -> ClusterError | None:
        """Return why a script that ends now lacks the result of the training."""
        steps, position = script.count.steps, script.reply.position
        if position == LATER_PHASE:
            return ClusterError(EARLY_PHASE, ExitCode.CONFIG)
        if script.reply.averaged.is_premature if script.life_cycle in WITH_MEAN else steps < script.first[0]:
            return ClusterError(PREMATURE.format(steps, position), ExitCode.CONFIG)
        if self.request.has_own_data and self.has_replaced and not (self.is_mean or isinstance(script, CommonSteps)):
            return ClusterError(ONE_SITE, ExitCode.INCOMPLETE)
        if self.request.has_own_data and self.was_alone:
            return ClusterError(ALONE, ExitCode.INCOMPLETE)
        return None
