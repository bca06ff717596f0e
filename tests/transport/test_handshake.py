"""Tests the handshake between two peers. Each peer sends a hello with its options, and refuses a peer with other options."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grapevine.system.version import __version__
from grapevine.transport.base import Identity
from grapevine.transport.handshake import PROTOCOL, Refusal, check_hello, check_protocol, parse_control
from grapevine.transport.message_stream import StreamClosed
from grapevine.wire import gossip_pb2 as wire
from tests.transport.memory import MemoryNetwork, memory_stream

LOCAL = Identity("run", 3, 8, "cafe", {"lr": "0.1", "batch-size": "64"})
REMOTE = replace(LOCAL, peer=1)


def test_peers_with_equal_settings_accept_each_other() -> None:
    assert check_hello(LOCAL, REMOTE) is None
    assert check_hello(REMOTE, LOCAL, expected_peer=3) is None


@pytest.mark.parametrize(
    ("remote", "expected", "field", "sentence"),
    [
        (replace(REMOTE, run="b"), None, "run", "peer 1 belongs to run b, but this peer to run run"),
        (
            replace(REMOTE, num_peers=9),
            None,
            "num_peers",
            "peer 1 expects 9 peers in the cluster, but this peer expects 8",
        ),
        (replace(REMOTE, peer=8), None, "peer", "peer 8 can not exist in a cluster of 8 peers"),
        (replace(REMOTE, peer=3), None, "peer", "peer 3 has the same id as this peer"),
        (replace(REMOTE, peer=5), 4, "peer", "peer 5 answers at the address of peer 4"),
        (
            replace(REMOTE, fingerprint="x"),
            None,
            "fingerprint",
            "peer 1 trains a different model; all peers must train the same tensors",
        ),
        (
            replace(REMOTE, settings={**LOCAL.settings, "lr": "1"}),
            None,
            "lr",
            "peer 1 has --lr 1, but this peer has --lr 0.1",
        ),
        (
            replace(REMOTE, settings={**LOCAL.settings, "a": "\n"}),
            None,
            "a",
            "peer 1 has --a ?, but this peer has no --a",
        ),
        (
            replace(REMOTE, settings={**LOCAL.settings, "random graph": "f00d"}),
            None,
            "random graph",
            "peer 1 has random graph f00d, but this peer has no random graph",
        ),
    ],
)
def test_the_error_names_the_first_difference(
    remote: Identity, expected: int | None, field: str, sentence: str
) -> None:
    assert check_hello(LOCAL, remote, expected) == Refusal(field, sentence)


@pytest.mark.parametrize(("sent", "named"), [("7.0", "7.0"), ("", "''")])
def test_another_version_of_grapevine_is_named(sent: str, named: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grapevine.transport.handshake.__version__", "8.0")
    refusal = check_protocol(wire.Hello(peer=1, protocol=PROTOCOL, release=sent))
    assert refusal is not None
    assert refusal.message.startswith(f"peer 1 has Grapevine {named} instead of 8.0")


def test_another_protocol_version_is_refused() -> None:
    refusal = check_protocol(wire.Hello(peer=1, protocol=1, release=__version__))
    assert refusal == Refusal("protocol", f"peer 1 uses protocol version 1, but this peer uses version {PROTOCOL}")


TEXT = st.text(max_size=100)


@pytest.mark.slow
@given(st.builds(Identity, TEXT, st.integers(0, 2**32 - 1), st.integers(0, 9), TEXT, st.dictionaries(TEXT, TEXT)))
def test_the_error_for_any_hello_is_short_and_printable(remote: Identity) -> None:
    refusal = check_hello(LOCAL, remote)
    assert refusal is None or (refusal.message.isprintable() and len(refusal.message) < 400)


@pytest.mark.slow
@given(st.binary(max_size=200))
async def test_a_random_first_message_is_refused(noise: bytes) -> None:
    parse_control(noise)  # does not raise
    here, there = memory_stream(8)
    transport, listener = MemoryNetwork().transport(LOCAL), Mock()
    await transport.start(listener)
    await there.write(noise)
    there._outbound.close("a test")
    try:
        assert await transport._handshake(here, None, 1) is None
        assert listener.on_refused.call_args.args[:2] == (None, "hello")
    except StreamClosed:
        pass  # the random bytes were a valid hello, and the stream ended before the verdict
