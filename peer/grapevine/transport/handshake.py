"""The handshake of a new link: two peers check that they belong to the same run and train the same model with the same settings.

Each peer sends a `Hello`, and answers that of the remote peer with a `Verdict`. The link is up if both verdicts are empty.

Both peers run the same check on the same two messages. But only one of them can detect some problems, for instance a second process with
the same id. The other one then reports the reason in the verdict. So neither closes the connection before the other one has read it."""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from google.protobuf.message import DecodeError

from grapevine.members.run_id import OTHER_RUN, REMEDY, RunId, id_of
from grapevine.options.problem import SKETCHES, Problem, Sketch, difference
from grapevine.security.certificates import peer_name
from grapevine.system.version import __version__
from grapevine.transport.message_stream import Bytes
from grapevine.transport.model_difference import TensorFacts, first_difference, unpack
from grapevine.wire import gossip_pb2 as wire

PROTOCOL: Final = 38
"""The version of the protocol between peers. Two peers can connect only if they have the same version."""

MAX_CONTROL_BYTES: Final = 64 * 1024
"""The maximum size of a control message. Peers refuse larger ones."""

_QUOTED: Final = 64  # how many characters of a text from the remote peer an error message contains


@dataclass(frozen=True, slots=True)
class Identity:
    """Identifies a process of a peer. Two peers can have a link only if all fields except `peer` and `process` are equal.

    Attributes:
        fingerprint: A hash of the names, shapes and dtypes in the model.
        settings: The options that must be equal on all peers, as text.
        process: A number that differs between two processes of one peer.
        run_id: Tells runs with the same name apart. It is set during the life of a process that starts without one.
        max_growth: How many slots the run can add to `num_peers`. It follows from the settings, and is not sent.
        tensors: What the fingerprint covers. It is only sent to explain a refusal.
        problem: The fingerprints of a task's code, data, frozen weights and behaviour. They only need to be equal up to rounding.
    """

    run: str
    peer: int
    num_peers: int
    fingerprint: str
    settings: Mapping[str, str]
    process: int = field(default_factory=lambda: time.time_ns(), compare=False)
    run_id: RunId = field(default_factory=RunId, compare=False, repr=False, kw_only=True)
    max_growth: int = field(default=0, compare=False)
    problem: Problem = field(default_factory=Problem, compare=False, repr=False)
    tensors: Sequence[TensorFacts] = field(default=(), compare=False, repr=False)

    @property
    def max_peers(self) -> int:
        """All valid peer ids are below this number."""
        return self.num_peers + self.max_growth


@dataclass(frozen=True, slots=True)
class Handshake:
    """The result of a successful handshake with process `process` of `peer`.

    Attributes:
        tag_out: The random tag in each sent frame. The tags let peers reject frames of other links.
        tag_in: The tag that each received frame must have.
        socket_name: The Unix socket for a faster connection on the same host, or "".
        grace_seconds: How long a cancelled atomic exchange still waits for the remote peer's vote.
        is_from_lower: Whether the peer with the lower id has opened the connection.
        forwarder: The name of the forwarder, or "" for a direct link.
    """

    peer: int
    num_peers: int
    tag_out: int
    tag_in: int
    process: int
    grace_seconds: float
    socket_name: str
    is_from_lower: bool
    forwarder: str = ""

    @property
    def preference(self) -> tuple[bool, bool]:
        """The link's priority. If two processes have two links to each other, both keep the one with the greater value."""
        return not self.forwarder, self.is_from_lower


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why two peers can not connect.

    Attributes:
        message: The explanation for the user.
        field: The setting that differs, or another reason: run, run_id, protocol, num_peers, fingerprint, peer, certificate, secret, hello,
            problem, duplicate, data, revoked, evicted, or the name of an option.
    """

    field: str
    message: str


def other_release(release: str) -> str:
    """Describe a version mismatch with a remote peer, as the end of an error message. Return "" if the versions match."""
    if release == __version__:
        return ""
    return f"has Grapevine {_quote(release)} instead of {__version__}; install the same version on all hosts"


def check_protocol(hello: wire.Hello) -> Refusal | None:
    """Return None if the remote peer has the same versions of Grapevine and of the protocol. Otherwise return the reason to refuse it."""
    if other := other_release(hello.release):
        return Refusal("protocol", f"peer {hello.peer} {other}")
    if hello.protocol == PROTOCOL:
        return None
    versions = f"uses protocol version {hello.protocol}, but this peer uses version {PROTOCOL}"
    return Refusal("protocol", f"peer {hello.peer} {versions}")


def check_hello(
    local: Identity,
    remote: Identity,
    expected_peer: int | None = None,
    certificate_names: Collection[str] | None = None,
) -> Refusal | None:
    """Return None if both peers can train together. Otherwise return the first difference between them.

    Args:
        expected_peer: The peer to which this peer wanted to connect. None if the remote peer has opened the connection.
        certificate_names: The names in the TLS certificate of the remote peer, which must contain its id. None: they need no check.
    """
    name = f"peer {remote.peer}"
    if remote.run != local.run:
        return Refusal("run", f"{name} belongs to run {_quote(remote.run)}, but this peer to run {_quote(local.run)}")
    if not local.run_id.admits(remote.run_id.tokens, remote.process):
        remedy = f"restart the peer of the unwanted run {REMEDY}"
        return Refusal(OTHER_RUN, f"{name} belongs to another run with the same name; {remedy}")
    if remote.num_peers != local.num_peers:
        sizes = f"expects {remote.num_peers} peers in the cluster, but this peer expects {local.num_peers}"
        return Refusal("num_peers", f"{name} {sizes}")
    if not 0 <= remote.peer < local.max_peers:
        return Refusal("peer", f"{name} can not exist in a cluster of {local.num_peers} peers")
    if remote.peer == local.peer:
        return Refusal("peer", f"{name} has the same id as this peer")
    if certificate_names is not None and peer_name(remote.peer) not in certificate_names:
        return Refusal("certificate", f"{name} has a certificate for {_quote(', '.join(sorted(certificate_names)))}")
    if expected_peer is not None and remote.peer != expected_peer:
        return Refusal("peer", f"{name} answers at the address of peer {expected_peer}")
    # Another task, or an option of the task such as a width, explains a different model best.
    if (theirs := remote.settings.get("--task", "")) != (ours := local.settings.get("--task", "")) and theirs and ours:
        return Refusal("--task", f"{name} has --task {_quote(theirs)}, but this peer has --task {_quote(ours)}")
    for key in sorted(local.settings.keys() & remote.settings.keys()):
        if key.startswith("--task-option ") and (theirs := remote.settings[key]) != local.settings[key]:
            ours = local.settings[key]
            hint = "; if this path may differ, declare the option with per_host=True" if "/" in theirs + ours else ""
            return Refusal(key, f"{name} has {key}={_quote(theirs)}, but this peer has {_quote(ours)}{hint}")
    if remote.fingerprint != local.fingerprint:
        return Refusal("fingerprint", f"{name} trains a different model; all peers must train the same tensors")
    for key in sorted(local.settings.keys() | remote.settings.keys()):
        values = remote.settings.get(key), local.settings.get(key)
        if values[0] != values[1]:
            option = _quote(key) if " " in key else "--" + _quote(key).lstrip("-")  # a key with spaces is a description
            has = [f"has no {option}" if value is None else f"has {option} {_quote(value)}" for value in values]
            return Refusal(key, f"peer {remote.peer} {has[0]}, but this peer {has[1]}")
    if different := difference(local.problem, remote.problem):
        return Refusal("problem", f"{name} {different.what}; {different.remedy}")
    return None


def _quote(text: str) -> str:
    """Return a text from another peer in a form that is safe in a log line: shortened, and with "?" in place of unprintable characters."""
    return _printable(text if len(text) <= _QUOTED else text[:_QUOTED] + "…") or "''"


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in text)


def refusal_in_verdict(peer: int, message: Bytes) -> Refusal | None:
    """Return why the remote peer refuses the connection, or None if it accepts it.

    Args:
        message: The answer of that peer.
    """
    answer = parse_control(message)
    if answer is None or answer.WhichOneof("body") != "verdict":
        return Refusal("hello", f"peer {peer} sent no verdict")
    if answer.verdict.field:
        text = _printable(answer.verdict.message[:500])
        return Refusal(_quote(answer.verdict.field), f"peer {peer} refused the connection: {text}")
    return None


def with_model_difference(refusal: Refusal, local: Identity, verdict: Bytes) -> Refusal:
    """Add the first differing tensor to the refusal of another model, given the verdict of the remote peer."""
    answer = parse_control(verdict)
    if answer is None or not (different := first_difference(local.tensors, unpack(answer.verdict.tensors))):
        return refusal
    return Refusal(refusal.field, refusal.message.replace(";", f": {_printable(different)};", 1))


def encode_hello(identity: Identity, tag_in: int, forwarder: str = "") -> bytes:
    fields = {
        name: getattr(identity, name) for name in ("run", "peer", "num_peers", "fingerprint", "settings", "process")
    }
    fields["problem"] = _encode_problem(identity.problem)
    fields["run_id"] = identity.run_id.tokens
    hello = wire.Hello(protocol=PROTOCOL, release=__version__, session=tag_in, forwarder=forwarder, **fields)
    return wire.ControlMessage(hello=hello).SerializeToString()


def forwarder_in(hello: wire.Hello) -> str:
    return _printable(hello.forwarder[:_QUOTED])


def identity_in(hello: wire.Hello) -> Identity:
    return Identity(
        hello.run,
        hello.peer,
        hello.num_peers,
        hello.fingerprint,
        dict(hello.settings),
        hello.process,
        run_id=RunId(id_of(hello.run_id)),
        problem=_decode_problem(hello.problem),
    )


def _encode_problem(problem: Problem) -> wire.Problem:
    parts = {
        name: [wire.Sketch(key=each.key, values=each.values, tolerance=each.tolerance) for each in sketches]
        for name, sketches in problem.sketches().items()
    }
    return wire.Problem(num_samples=problem.num_samples, **parts)


def _decode_problem(message: wire.Problem) -> Problem:
    parts = (
        tuple(Sketch(each.key, tuple(each.values), each.tolerance) for each in getattr(message, name))
        for name in SKETCHES
    )
    return Problem(message.num_samples, *parts)


def parse_control(message: Bytes) -> wire.ControlMessage | None:
    """Decode a control message. Return None if the bytes are invalid or more than MAX_CONTROL_BYTES."""
    if len(message) > MAX_CONTROL_BYTES:
        return None
    try:
        return wire.ControlMessage.FromString(bytes(message))
    except DecodeError:
        return None
