"""The messages between a training loop and its daemon that belong to no single engine."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple, TypeAlias

from grapevine.wire.encoding import Amount

#: A script enters with its number plus this one for a connection without messages, which shows that the daemon still runs.
FOR_LIFE: Final = 2000
#: A script has a second connection for shared calls (grapevine/protocols/shared_calls). It enters with its number plus this one.
FOR_CALLS: Final = 1000


# from the loop


class Enter(NamedTuple):
    """The first message of a loop. number: its number among the loops of this daemon, from 0."""

    number: int


class Saved(NamedTuple):
    """The loop has written its state to a file, because another machine needs it. With gossip, the path is empty if that has failed.

    steps: with gossip, how many steps the state contains."""

    path: str
    steps: int = 0


class Exported(NamedTuple):
    """The reply to `Export`. path: the file with the weights; empty if the loop can't write it."""

    path: str


class Advanced(NamedTuple):
    """Where the loop computes, and which fraction of its training is done. counter: what has counted this; empty: it is unknown."""

    device: str = ""
    counter: str = ""
    fraction: Amount = 0.0


class Finish(NamedTuple):
    """The loop has ended normally. The daemon replies with `Save` while other machines need the final state, and then with `Left`."""


class Interrupt(NamedTuple):
    """The loop ends, but the others go on, for instance after ctrl-C. If it ends without this message or `Finish`, it has failed."""


# from the daemon


class Joined(NamedTuple):
    """This machine is a part of the cluster now. seed: a random number that all machines have. peer: the number of this machine.

    num_others: how many other machines are there. address: that of this peer. page: its web page, or "".
    entry: where more machines can join, if that is a forwarder.
    has_other_buffers: with gossip, whether the private buffers of the sites differ."""

    seed: int
    peer: int
    num_others: int
    address: str
    page: str
    has_other_buffers: bool = False
    entry: str = ""


class Others(NamedTuple):
    """The number of other machines has changed. departure: why it has fallen, if that is known."""

    num_others: int
    departure: Literal["", "ended", "lost"] = ""


class Save(NamedTuple):
    """Another machine needs the final state of the loop. The loop replies with `Saved`."""


class Export(NamedTuple):
    """`grapevine export` needs the weights of the loop, as soon as they are right."""


class Left(NamedTuple):
    """The reply to `Finish`: the loop may exit.

    With gossip: difference: why the final models differ, or empty. goes_on: whether the daemon waits for the `Model` of the next phase."""

    difference: str = ""
    goes_on: bool = False


class DaemonFailed(NamedTuple):
    """The daemon ends because of an error. sentence: the error message. code: the exit code. is_refusal: as in `Failed`."""

    sentence: str
    code: int
    is_refusal: bool = False


CommonMessage: TypeAlias = (
    Enter | Saved | Exported | Advanced | Finish | Interrupt | Joined | Others | Save | Export | Left | DaemonFailed
)
