"""Leaves a run, and tells whether it has ended with all sites and with one model."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from grapevine.channel.events import ENDED_WITHOUT, RunIncomplete, emit
from grapevine.members.absence import CAUSES
from grapevine.options.request import ClusterRequest
from grapevine.sites.channel.gossip import LoopEnded, MeanReport
from grapevine.sites.channel.messages import LeftCluster
from grapevine.sites.core.agreement import MISSED
from grapevine.sites.core.daemon_connection import ClusterError, DaemonConnection
from grapevine.sites.core.deferred_exit import set_exit_code
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning

DIFFERENT: Final = "the peers ended with different models: "
#: The causes in `LeftCluster`.
DIFFERENCES: Final = {
    "phase": "only some peers trained an additional phase",
    "trained": (
        "a script changed the model after the loop, for instance by loading its own best checkpoint or running BatchNorm "
        "in train()"
    ),
    "untrained": "the trained weights are equal, but each peer has its own buffers or untrained weights, such as a moving average",
}
LEFT: Final = (
    "this loop ended before the others, which train on. Its steps count, but its model is not the final model of the run; take that "
    "from a site that trains to the end"
)


def leave(daemon: DaemonConnection, ended: LoopEnded, save: Callable[[], object]) -> tuple[LeftCluster, str]:
    """Wait for the other peers. Return the daemon's reply, and why the final models differ, or "". Raises ClusterError.

    Args:
        save: Sends the final state, if it is requested.
    """
    daemon.send(ended)
    left = daemon.finish(save)
    if left.has_missed_agreement:
        raise ClusterError(MISSED, ExitCode.LOST)
    if left.others_train_on:
        return left, LEFT
    return left, left.difference and DIFFERENT + DIFFERENCES[left.difference]


def warn_about_missing(averaged: MeanReport, *, names_sites: bool) -> None:
    """Print what the averaged model lacks. Without `names_sites`, a later summary names the absent sites."""
    for each in averaged.missing if names_sites else ():
        print_warning(each.message(has_ended=True))
    if averaged.num_lost:
        print_warning(f"the averaged model lacks the last steps of {averaged.num_lost} lost peer(s)")


@dataclass(slots=True)
class Completeness:
    """Decides whether a run ends with all its sites."""

    request: ClusterRequest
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
        """Report missing sites at the end of a `with` block. An exception would skip the code that saves the model."""
        if notice := self.missing_sites(averaged):
            emit(RunIncomplete(notice))
            set_exit_code(ExitCode.INCOMPLETE)
