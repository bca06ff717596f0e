"""The messages between the launcher and an agent, on the standard streams of ssh.

A frame has two lengths, a message as JSON, and bytes. The name of a file is its absolute path on the launcher's host, and that of a folder
ends with a slash. A checkpoint has only its base name.
"""

import json
import struct
from collections.abc import Iterator, Sequence
from typing import IO, Final, NamedTuple, get_args

#: Prefix of an agent's first line, followed by its version. Shell startup files may print other lines before it.
GREETING: Final = "grapevine agent"
#: Environment variable with the root under which a host mirrors the launcher's paths. It is empty for a shared folder.
ROOT: Final = "GRAPEVINE_COPY_ROOT"
LENGTHS: Final = struct.Struct(">II")
#: The interval between heartbeats, and the timeout after which either side gives up on a silent connection.
PING_SECONDS, SILENT_SECONDS = 2.0, 30.0
#: The longest part of a frame. It is enough for a Listing of a million files.
MAX_BYTES: Final = 1 << 28


class Setup(NamedTuple):
    """Asks an agent to prepare its host. The reply is Ready.

    Attributes:
        folder: The launcher's working folder.
        checkpoints: The `--checkpoint` folder.
        marker: The name of a file in both folders. A host that sees it shares that folder.
        key: Names the host's own checkpoint folder.
    """

    folder: str
    checkpoints: str
    marker: str
    key: str
    port: int


class Ready(NamedTuple):
    """An agent's answer to Setup.

    Attributes:
        addresses: The addresses on which the agent listens until Start, the most likely to be reachable first.
        problem: Why it can't listen.
        token: Identifies it in probes.
        entrance: The loopback address that leads to its ssh tunnel.
    """

    python: str
    is_shared: bool
    shares_checkpoints: bool
    num_gpus: int
    addresses: list[str]
    problem: str
    token: str = ""
    entrance: str = ""


class Probe(NamedTuple):
    """Connect to these addresses of other hosts. The answer is Probed."""

    addresses: list[str]


class Probed(NamedTuple):
    """An agent's answer to Probe.

    Attributes:
        answers: The response from each address, or "" if there was none.
    """

    answers: list[str]


class Tunnel(NamedTuple):
    """From now on, this loopback port of the host leads to the launcher's forwarder."""

    port: int


class Part(NamedTuple):
    """The next bytes of a file, or the target of a link.

    Attributes:
        mode: The file's `st_mode`.
    """

    name: str
    mode: int
    mtime_ns: int
    is_first: bool = True
    is_last: bool = True


class Start(NamedTuple):
    """Asks an agent to start the script.

    Attributes:
        words: The arguments after `grapevine run`, except for `--secret-file` and `--checkpoint`.
        is_held: Whether the host must stay available for others to join until it receives Release.
        awaited: The addresses of running hosts that will connect to this one at `address`, so that it must not begin a new run.
    """

    words: list[str]
    variables: dict[str, str]
    secret: str
    is_held: bool = False
    address: str = ""
    awaited: Sequence[str] = ()


class Release(NamedTuple):
    """No other host needs this one any longer to join the cluster (see HOLD in channel/variables.py)."""


class Output(NamedTuple):
    stream: int


class Events(NamedTuple):
    """Its bytes are new events of the host (channel/events.py). They arrive before the Output with their messages."""


class Stop(NamedTuple):
    """Asks an agent to signal its scripts.

    Attributes:
        signal: The name of a signal for the scripts. Its number differs between systems.
    """

    signal: str


class Ended(NamedTuple):
    code: int
    steps: int = 0


class Listing(NamedTuple):
    """The size and mtime of all checkpoints, and of files that changed since the upload. An empty Listing is the request."""

    stamps: dict[str, list[int]]


class Fetch(NamedTuple):
    """Requests files. The agent sends their Parts, followed by a Fetch."""

    names: list[str]


class Keep(NamedTuple):
    """Keep the files, because the launcher can't write them. The answer is a Keep with their folder."""

    folder: str = ""


class DropCheckpoints(NamedTuple):
    """Tells a host to delete its checkpoints, because the launcher has the latest ones."""


class Failed(NamedTuple):
    reason: str


class Ping(NamedTuple):
    """A heartbeat, which the agent returns.

    Attributes:
        steps: In the answer, how many optimizer steps the script has run or skipped.
    """

    steps: int = 0


class Install(NamedTuple):
    """Asks an installer to build an environment. The reply is Installed.

    Attributes:
        pins: Requirements with exact versions.
        requirements: Lines of a requirements file, used instead of `pins`.
        constraints: Lines of a constraints file.
        key: A hash of the fields above.
        files: The launcher's archives that pip may use.
        wheels: The packages that the launcher packed itself.
        wheels_key: A hash of `wheels`.
        needed: Names of the packages that Grapevine requires.
        variables: Environment variables for pip.
    """

    key: str
    pins: list[str]
    requirements: list[str]
    constraints: list[str]
    files: list[str]
    wheels_key: str
    wheels: list[str]
    needed: list[str]
    variables: dict[str, str]


class Installed(NamedTuple):
    """An installer's answer to Install.

    Attributes:
        python: The environment's interpreter. If it is empty, the launcher sends the Parts of the missing files, and repeats its request.
    """

    python: str
    lacking: list[str]


class Progress(NamedTuple):
    """A progress update from an installer.

    Attributes:
        is_notice: Whether the user must see this text in any case.
    """

    text: str
    is_notice: bool = False


Message = (
    Setup
    | Ready
    | Probe
    | Probed
    | Tunnel
    | Part
    | Start
    | Release
    | Output
    | Events
    | Stop
    | Ended
    | Listing
    | Fetch
    | Keep
    | DropCheckpoints
    | Failed
    | Ping
    | Install
    | Installed
    | Progress
)
KINDS: Final = {kind.__name__: kind for kind in get_args(Message)}


def encode(message: Message, data: bytes = b"") -> bytes:
    text = json.dumps([type(message).__name__, *message]).encode()
    return LENGTHS.pack(len(text), len(data)) + text + data


def decode(text: bytes) -> Message:
    kind, *fields = json.loads(text)
    message: Message = KINDS[kind](*fields)
    return message


def frames(source: IO[bytes]) -> Iterator[tuple[Message, bytes]]:
    """Yield the messages of a stream with their bytes, until it ends."""
    while len(head := source.read(LENGTHS.size)) == LENGTHS.size:
        text, data = [source.read(length) for length in LENGTHS.unpack(head)]
        if (len(text), len(data)) != LENGTHS.unpack(head):
            return
        yield decode(text), data
