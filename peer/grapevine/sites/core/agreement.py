"""The loop's side of an agreement on the weights after the final mean (sites/daemon/agreements.py)."""

import zlib
from collections.abc import Callable
from typing import Final

from grapevine.members.offer import Offer
from grapevine.sites.channel.gossip import Agreed
from grapevine.sites.channel.messages import SaveState
from grapevine.sites.core.daemon_connection import ClusterError, DaemonConnection
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice

#: Grapevine prints a message if the other sites need longer than this, in seconds.
PATIENT_SECONDS: Final = 10.0
WAITING: Final = "waiting for the other sites to finish, so that all end with the same weights"
MISSED: Final = (
    "the other sites have agreed on their best model or their averaged weights while this site was away, so it lacks the result of "
    "the run; take the model from a site that has finished"
)
#: The stages of the optimizers' copies of the weights, which come first, and of the moving averages, which come last.
COPIES, AVERAGES = range(1, 1000), range(1 << 24, 1 << 30)


def stage_of(stages: range, name: str) -> int:
    """Return the stage in which the sites agree on the weights with this name."""
    return stages[zlib.crc32(name.encode()) % len(stages)]


def agree(daemon: DaemonConnection, offer: Offer, save: Callable[[], object]) -> Agreed:
    """Offer what the shared vector holds, and wait for the other sites. Raises ClusterError.

    Args:
        save: Sends the loop's state, if it is requested meanwhile. It must not change the vector.
    """
    daemon.send(offer)
    if daemon.is_open and not daemon.has_message(PATIENT_SECONDS):
        print_notice(WAITING)
    while not isinstance(message := daemon.receive(), Agreed | None):
        if isinstance(message, SaveState):
            save()
    if message is not None and message.is_missed:
        raise ClusterError(MISSED, ExitCode.LOST)
    return message or Agreed()
