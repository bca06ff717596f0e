"""The messages between a training loop and its daemon that belong to no single engine."""

import signal
from typing import Final, Literal, NamedTuple

from grapevine.wire.encoding import Amount

#: A connection with this number requests a checkpoint, because a signal stops the script. The daemon closes it when that is written.
STOP_REQUEST: Final = 3000
#: Schedulers warn a job with these signals. They mean nothing to Grapevine.
FOR_SCRIPT: Final[tuple[signal.Signals, ...]] = tuple(
    getattr(signal, name) for name in ("SIGUSR1", "SIGUSR2", "SIGURG", "SIGXCPU") if hasattr(signal, name)
)


# from the loop
#: The environment variable whose value is the same for all daemons that one process of a user starts.
PROGRAM: Final = "_GRAPEVINE_PROGRAM"


class RegisterLoop(NamedTuple):
    """The first message on a connection. `number` is the loop's index among this daemon's loops, like a local rank."""

    number: int


class StateWritten(NamedTuple):
    """The loop wrote its training state to a file for another peer.

    Attributes:
        path: The file. With gossip, it is empty if saving failed.
        steps: With gossip, the number of steps that the state includes.
    """

    path: str
    steps: int = 0


class ProgressReport(NamedTuple):
    """Reports the loop's device and progress.

    Attributes:
        device: The device that it trains on.
        counter: The source of the progress, such as Trainer or a tqdm bar; empty if the progress is unknown.
        fraction: The completed fraction of the training.
    """

    device: str = ""
    counter: str = ""
    fraction: Amount = 0.0


class Finish(NamedTuple):
    """The loop ended normally. The daemon replies with `SaveState` while other peers need the final state, and then with `LeftCluster`."""


class Interrupt(NamedTuple):
    """The loop exits early, for instance after ctrl-C, and the other peers continue.

    An exit without this message or `Finish` counts as a failure.
    """


# from the daemon


class Joined(NamedTuple):
    """This peer joined the cluster.

    Attributes:
        seed: The random seed that all peers share.
        peer: This peer's id.
        num_others: The number of other peers.
        address: This peer's address.
        page: The URL of its web page, or "".
        has_other_buffers: With gossip, whether the private buffers of the sites differ.
        entry: The address at which more peers can join, if that is a forwarder.
    """

    seed: int
    peer: int
    num_others: int
    address: str
    page: str
    has_other_buffers: bool = False
    entry: str = ""


class StartAgain(NamedTuple):
    """The peer has left its run for the newer state of another one. The daemon ignores the loop until it sends its model again."""

    reason: str


class PeerCountChanged(NamedTuple):
    """The number of other peers changed. `departure` is the reason for a decrease, if known."""

    num_others: int
    departure: Literal["", "ended", "lost"] = ""


class SaveState(NamedTuple):
    """Another peer needs the final state of the loop. The loop replies with `StateWritten`."""


class LeftCluster(NamedTuple):
    """The reply to `Finish`: the loop may exit.

    Attributes:
        difference: With gossip, why the final models differ, or "".
        goes_on: With gossip, whether the daemon waits for the `PhaseModel` of the next training phase.
        others_train_on: With gossip, whether this loop has ended before the run.
        has_missed_agreement: With gossip, whether the other sites have agreed on further weights without this one.
    """

    difference: str = ""
    goes_on: bool = False
    others_train_on: bool = False
    has_missed_agreement: bool = False


class DaemonFailed(NamedTuple):
    """The daemon is exiting because of an error.

    Attributes:
        message: The error message.
        code: The exit code.
        is_refusal: Whether the loop must exit too. Otherwise it may continue alone.
        has_other_model: Whether the run or its checkpoint has other tensors than the loop.
    """

    message: str
    code: int
    is_refusal: bool = False
    has_other_model: bool = False


CommonMessage = (
    RegisterLoop
    | StateWritten
    | ProgressReport
    | Finish
    | Interrupt
    | Joined
    | PeerCountChanged
    | SaveState
    | LeftCluster
    | DaemonFailed
    | StartAgain
)
