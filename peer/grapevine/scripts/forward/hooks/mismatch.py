"""Decides what a peer does if its fingerprint differs from that of a log entry, and explains the difference to the user.

During training, numerical drift (drift.py) is repaired silently. After any other mismatch, the peer either copies the state of another
peer or leaves the cluster.
"""

from typing import Final, Literal, NamedTuple

from grapevine.channel.events import DifferentRun
from grapevine.scripts.forward.hooks.drift import DriftDetector, is_slight
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.local_messages import ScriptRequest
from grapevine.scripts.forward.protocol.messages import START, LogEntry, Position
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode

#: A mismatched peer leaves if it needs more than `MAX_STATE_COPIES` copies of the state within `MISMATCH_WINDOW_CALLS`
#: training forward passes.
MAX_STATE_COPIES: Final = 3
MISMATCH_WINDOW_CALLS: Final = 100

DIFFERENT_GPUS: Final = (
    "Different GPU models draw different random numbers from one seed; in that case draw them on the CPU"
)
OWN_CLOCK: Final = "If the script depends on elapsed time, read the time with grapevine.clock()"
OWN_CHECKPOINT: Final = (
    "If the script resumed from its own checkpoint, give this peer the files with which the run began, "
    "or restart all peers from the same checkpoint"
)
MISMATCH_CAUSES: Final = {
    "settings": "different optimizer options, such as the learning rate",
    "weights": (
        "different weights; it may have been disconnected, or have different labels or options, a faulty device, or a checkpoint of its own"
    ),
    "start": f"different weights at the start; it may have a different seed, or a checkpoint that the other peers lack. {DIFFERENT_GPUS}",
    "inputs": "different data in a forward pass; use the same script, options and data on all peers, or --split loader",
    "results": "different inputs in a forward pass, from its data or from the outputs of an earlier forward pass",
    "labels": "a different loss or different labels; use the same script, options and data on all peers",
    "nan": "weights that are NaN or infinite; it may have a faulty device",
}
CHECKPOINT_MISMATCHES: Final = {
    "settings": "has different optimizer options, such as the learning rate",
    "weights": "starts with different weights, perhaps from a checkpoint of its own",
    "inputs": "has a different model or a different first batch",
}


def verify_checkpoint(entry: LogEntry, fingerprint: Fingerprint, name: str) -> None:
    """Raise ClusterError if this script's first forward pass differs from `entry`, with which the checkpoint's run started."""
    cause = "inputs" if entry.name != name else fingerprint.difference(entry.fingerprint or fingerprint)
    if cause:
        advice = "If the script resumed from its own checkpoint, a new folder for --checkpoint continues from there"
        raise DifferentRun(CHECKPOINT_MISMATCHES[cause], advice).as_error(ClusterError, ExitCode.REFUSED)


class MismatchDecision(NamedTuple):
    """The outcome of comparing this peer with a log entry.

    Attributes:
        is_usable: Whether this peer can use the entry.
        action: Whether it continues, fast-forwards to copy the state of another peer, or leaves the cluster.
        problem: The text for the user, worded to follow "peer N". Empty if there is nothing to report.
        has_own_state: Whether the state of a leaving peer is still what its script would have computed alone.
    """

    is_usable: bool
    action: Literal["continue", "copy", "leave"] = "continue"
    problem: str = ""
    has_own_state: bool = True


class MismatchPolicy:
    """Chooses the response to a mismatch, and limits how often this peer copies the state of another.

    Args:
        slot: The number of this peer.
        drift: Recognizes numerical drift, and records the pending repair.
        adopts: Whether this peer takes the other peers' weights if its initial weights differ.
    """

    def __init__(self, slot: int, drift: DriftDetector, *, adopts: bool) -> None:
        self._slot = slot
        self._drift = drift
        self._adopts = adopts
        self._recent_mismatches: list[int] = []

    def decide(
        self,
        entry: LogEntry,
        name: str,
        own: Fingerprint,
        status: ScriptRequest,
        position: Position,
        *,
        is_training: bool,
        can_copy: bool,
    ) -> MismatchDecision:
        """Compare this peer with a log entry, and return what it must do.

        Args:
            entry: The log entry, which must have a fingerprint.
            name: The name that this peer expects the entry to have.
            own: This peer's fingerprint.
            status: Tells whether the script already took an optimizer step or loaded a state.
            position: The script's position.
            is_training: Whether the operation belongs to training rather than evaluation.
            can_copy: Whether another peer can provide its state.
        """
        assert entry.fingerprint is not None
        cause: str = own.difference(entry.fingerprint) or ("inputs" if entry.name != name else "")
        if is_training and entry.is_all_reduce and not (cause or status.stepped):
            self._drift.record_match()
        source = min(entry.sources.values(), default=self._slot)
        if cause == "weights" and not is_training and source != self._slot and is_slight(own, entry.fingerprint):
            self._drift.source = source  # for example a moving average, which no training forward pass compares
        if not (cause and is_training):
            return MismatchDecision(is_usable=not cause)

        is_first = entry.position == START
        has_copied = bool(status.loaded) or self._drift.was_repaired
        if self._drift.source == self._slot:  # this peer is no longer in the majority
            self._drift.source = None
        if not is_first and entry.name == name and self._drift.explains(own, entry.fingerprint):
            if source != self._slot and status.stepped:
                self._drift.source = source
            elif can_copy:
                self._drift.is_copying = bool(entry.sources)
                return MismatchDecision(is_usable=True, action="copy")
            return MismatchDecision(is_usable=True)
        may_replace_weights = self._adopts or not is_first
        copy_may_help = (cause == "weights" and may_replace_weights and entry.name == name) or has_copied
        if not own.is_finite:
            cause = "nan"
        elif cause == "inputs" and entry.is_all_reduce:
            cause = "labels"
        if is_first:
            cause = "start" if cause == "weights" else cause
        elif cause == "inputs" and entry.name == name and self._drift.has_replicated_call:
            cause = "results"
        difference = self._describe_mismatch(cause, is_first=is_first)
        self._recent_mismatches = [at for at in self._recent_mismatches if at + MISMATCH_WINDOW_CALLS > position[0]]
        self._recent_mismatches.append(position[0])
        if copy_may_help and can_copy and len(self._recent_mismatches) <= MAX_STATE_COPIES:
            return MismatchDecision(
                is_usable=entry.name == name, action="copy", problem="" if is_first else f"has {difference}"
            )
        advice = f". {OWN_CHECKPOINT}" if is_first else ""
        return MismatchDecision(
            is_usable=False, action="leave", problem=f"has {difference}{advice}", has_own_state=not has_copied
        )

    def _describe_mismatch(self, cause: str, *, is_first: bool) -> str:
        """Return what differs on this peer, with the explanations that are still possible."""
        messages = [MISMATCH_CAUSES[cause]]
        is_data = cause in ("inputs", "results", "labels")
        if not is_first and (is_data or cause == "settings"):
            messages.append(OWN_CLOCK)
        if is_data and (is_first or self._drift.has_accelerator):
            messages.append(DIFFERENT_GPUS)
        return ". ".join(messages)
