"""Reports which model a gossip script ends with, and whether that is an error."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from grapevine.channel.events import RunIncomplete, emit
from grapevine.members.absence import CAUSES
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.gossip import LATER_PHASE, MeanReport
from grapevine.scripts.channel.reached import ENDED_WITHOUT
from grapevine.scripts.gossip.hooks.common_steps import CommonSteps
from grapevine.scripts.gossip.hooks.life_cycle import WITH_MEAN
from grapevine.scripts.gossip.hooks.participant import Participant
from grapevine.scripts.runtime.daemon_connection import ClusterError
from grapevine.scripts.system.deferred_exit import set_exit_code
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
EARLIER_MEAN: Final = "after its loop, the script loaded the averaged model of an earlier step"
ALONE: Final = (
    "this site ran its last steps without the cluster, so its model may have forgotten the data of the other sites"
)


@dataclass(slots=True)
class Outcome:
    """Tracks how the script's training ended.

    Attributes:
        has_replaced: Whether the script loaded other weights after its loop.
        is_mean: Whether those weights are a mean from inside the loop.
        was_alone: Whether it ran steps without its daemon.
    """

    request: ClusterRequest
    has_replaced: bool = False
    is_mean: bool = False
    was_alone: bool = False
    _lost_earlier: set[int] = field(default_factory=set)
    _split_earlier: str = ""

    def end_phase(self, averaged: MeanReport) -> None:
        """Remember the sites that this phase has lost. To the next phase, they look like sites that have never joined."""
        self._lost_earlier.update(each.site for each in averaged.missing if each.cause == "lost")
        self._split_earlier = averaged.split or self._split_earlier

    def missing_sites(self, averaged: MeanReport) -> str:
        """Return the notice for a run that ends without one of its sites or without a common model, or an empty string.

        A site whose script has ended its training normally is not missing. With `--min-peers`, neither is one that has never joined."""
        if not self.request.has_own_data:
            return averaged.split or self._split_earlier
        allowed = {"", "ended"}
        if self.request.min_peers < self.request.options["peers"]:
            allowed.add("absent")
        sites = []
        for each in averaged.missing:
            cause = "lost" if each.cause == "absent" and each.site in self._lost_earlier else each.cause
            if cause not in allowed:
                sites.append(f"peer {each.site} ({CAUSES[cause]})")
        if not sites and not averaged.num_lost:
            return averaged.split or self._split_earlier
        names = " and ".join(sites) or f"{averaged.num_lost} of its sites"
        return f"{ENDED_WITHOUT} {names}; the script has the model of the remaining sites, and the exit code is {ExitCode.INCOMPLETE:d}"

    def end_block(self, averaged: MeanReport) -> None:
        """Report missing sites at the end of `grapevine.join`. An exception would skip the code that saves the model."""
        if notice := self.missing_sites(averaged):
            emit(RunIncomplete(notice))
            set_exit_code(ExitCode.INCOMPLETE)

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
