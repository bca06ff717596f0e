"""The events of a run on which a launcher acts. The user's message is rendered from the event, so no code depends on its wording.

If the environment variable `EVENTS` names a file, each event is also appended to it as a line of JSON.
"""

import io
import json
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from grapevine.channel.variables import EVENTS
from grapevine.members.links import LinkStatus, describe
from grapevine.system.own_process import print_notice, print_warning

#: A message names at most this many files.
MAX_NAMED: Final = 5


class Event:
    """The base class of events. Each is a dataclass of JSON values, and `str` returns its message."""

    kinds: ClassVar[dict[str, type[Event]]] = {}

    def __init_subclass__(cls) -> None:
        Event.kinds[cls.__name__] = cls

    @property
    def is_warning(self) -> bool:
        return False

    def for_launcher(self, hosts: Mapping[int, str]) -> str:
        """Return the message for the terminal of `--hosts`, given the host names by peer id."""
        return str(self)

    def as_error[E: Exception](self, kind: Callable[..., E], *args: object) -> E:
        """Return an exception with this message. `record_error` records the event if the exception ends the process."""
        error = kind(str(self), *args)
        vars(error)["event"] = self
        return error


def emit(event: Event) -> None:
    """Record an event, and then print its message."""
    _record(event)
    (print_warning if event.is_warning else print_notice)(str(event))


def record_error(error: BaseException) -> None:
    """Record the event of an exception from `Event.as_error`. Other exceptions are ignored."""
    if isinstance(event := vars(error).get("event"), Event):
        _record(event)


def _record(event: Event) -> None:
    if path := os.environ.get(EVENTS):
        with suppress(OSError), io.FileIO(path, "a") as file:  # `open` may be patched
            file.write(json.dumps([type(event).__name__, vars(event)]).encode() + b"\n")


def read_lines(path: Path, offset: int = 0) -> bytes:
    """Return the complete lines of a file of events, from a byte offset on. The file need not exist."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(offset)
        data = file.read()
        return data[: data.rfind(b"\n") + 1]
    return b""


def decode_events(lines: bytes) -> list[Event]:
    """Return the events in these lines. Invalid lines, which a full disk can leave, are skipped."""
    events = []
    for line in lines.splitlines():
        with suppress(ValueError, KeyError, TypeError):
            kind, fields = json.loads(line)
            events.append(Event.kinds[kind](**fields))
    return events


# Membership


@dataclass(frozen=True)
class ClusterStarted(Event):
    peer: int
    address: str
    is_loopback: bool

    def __str__(self) -> str:
        others = "processes on this host" if self.is_loopback else "hosts"
        return f"{self.for_launcher({})}; other {others} can join at {self.address}"

    def for_launcher(self, hosts: Mapping[int, str]) -> str:
        return f"started a cluster as peer {self.peer}"  # the launcher chooses the addresses


@dataclass(frozen=True)
class ClusterJoined(Event):
    peer: int
    num_others: int

    def __str__(self) -> str:
        others = "one other peer" if self.num_others == 1 else f"{self.num_others} other peers"
        return f"joined {others} as peer {self.peer}"


@dataclass(frozen=True)
class ClusterLeft(Event):
    peer: int
    reason: str
    trains_alone: bool

    def __str__(self) -> str:
        return f"peer {self.peer} {self.reason}. It has left the cluster{' and trains alone' * self.trains_alone}"


@dataclass(frozen=True)
class TooLateToJoin(Event):
    def __str__(self) -> str:
        return "this peer is exiting, because the other peers in this folder finished before it could join"


@dataclass(frozen=True)
class PageServed(Event):
    url: str

    def __str__(self) -> str:
        return f"web page of this peer: {self.url}"


@dataclass(frozen=True)
class LinksChanged(Event):
    """Some links have a new route.

    Attributes:
        links: The two peers, the forwarder and the round-trip time in seconds of each link.
        advice: What the user can do, if the change is a problem.
    """

    route: str
    links: Sequence[tuple[int, int, str, float]]
    advice: str = ""

    @property
    def is_warning(self) -> bool:
        return bool(self.advice)

    def __str__(self) -> str:
        return self._describe({}, str)

    def for_launcher(self, hosts: Mapping[int, str]) -> str:
        return self._describe(hosts, lambda forwarder: "ssh" if forwarder.startswith("127.0.0.1:") else forwarder)

    def _describe(self, hosts: Mapping[int, str], name: Callable[[str], str]) -> str:
        links = {(a, b): LinkStatus(b, self.route, name(through), seconds) for a, b, through, seconds in self.links}
        return describe(links, self.route, hosts) + f". {self.advice}" * bool(self.advice)


# Catching up


@dataclass(frozen=True)
class FastForwarding(Event):
    step: int
    target: int
    time_left: str

    def __str__(self) -> str:
        return f"this peer is fast-forwarding: step {self.step} of {self.target}, {self.time_left}"


@dataclass(frozen=True)
class FastForwarded(Event):
    step: int
    is_from_checkpoint: bool

    def __str__(self) -> str:
        source = "its checkpoint" if self.is_from_checkpoint else "another peer"
        return f"this peer fast-forwarded to step {self.step} and loaded the weights from {source}"


@dataclass(frozen=True)
class WeightsLost(Event):
    def __str__(self) -> str:
        return "this peer was fast-forwarding, and no peer with the current weights is left; restart the training"


@dataclass(frozen=True)
class CheckpointRefused(Event):
    """The command does not match its checkpoint."""

    path: str
    reason: str
    advice: str

    def __str__(self) -> str:
        return f"--checkpoint: can't continue from {self.path}, because {self.reason}. {self.advice}"


@dataclass(frozen=True)
class DifferentRun(Event):
    """The running script does not match its checkpoint."""

    difference: str
    advice: str = ""

    def __str__(self) -> str:
        return (
            f"the checkpoint belongs to a different run: this script {self.difference}; undo the change, or choose another folder"
            + f". {self.advice}" * bool(self.advice)
        )


# Files


@dataclass(frozen=True)
class UnsavedFiles(Event):
    """The base class of events about files that must come from another peer.

    Attributes:
        names: All their paths, relative to the folder in which the script started.
    """

    names: Sequence[str]

    def _last_names(self) -> str:
        num_more = len(self.names) - MAX_NAMED
        return ", ".join(self.names[-MAX_NAMED:]) + f" and {num_more} more" * (num_more > 0)


@dataclass(frozen=True)
class FilesNotWritten(UnsavedFiles):
    are_outdated: bool

    def __str__(self) -> str:
        # An outdated file looks like a result, so all of them are named.
        files = (
            f"still the older file: {', '.join(self.names)}" if self.are_outdated else f"absent: {self._last_names()}"
        )
        return f"not written, because this peer was fast-forwarding, and so {files}; copy these files from another peer"


@dataclass(frozen=True)
class FilesWithWrongWeights(UnsavedFiles):
    @property
    def is_warning(self) -> bool:
        return True

    def __str__(self) -> str:
        return (
            f"these files belong to skipped steps, but come from the weights of other steps: {self._last_names()}. "
            "Copy them from a peer that ran those steps"
        )


# The end of a script


@dataclass(frozen=True)
class EndedWithoutStep(Event):
    script: str

    def __str__(self) -> str:
        return f"{self.script} ended without a step that Grapevine could distribute"


@dataclass(frozen=True)
class EndedWithoutWeights(Event):
    def __str__(self) -> str:
        return (
            "this peer ended before it received the current weights, or it loaded a file that it did not write; take the "
            "results from a peer that did not fast-forward"
        )


@dataclass(frozen=True)
class EndedInsideLoop(Event):
    @property
    def is_warning(self) -> bool:
        return True

    def __str__(self) -> str:
        return (
            "the script ended inside its training loop, or a debugger hid the end of the loop, so it did not receive "
            "the final averaged model"
        )


@dataclass(frozen=True)
class StoppedBySignal(Event):
    signal: str
    code: int

    def __str__(self) -> str:
        return f"the script was stopped by {self.signal}, so its exit code is {self.code} instead of 0"


#: The prefix of the warning for a script that wrote its results, although a site was missing at the end, or the run was partitioned.
ENDED_WITHOUT: Final = "the run ended without"


@dataclass(frozen=True)
class RunIncomplete(Event):
    """The script wrote its results, but the run ended without one of its sites, or without a common model."""

    explanation: str

    def __str__(self) -> str:
        return self.explanation
