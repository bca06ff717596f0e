"""Tests that only members of the cluster can connect to a peer. All other clients have no valid certificate."""

import asyncio
import contextlib
import socket
import ssl
from pathlib import Path

import grpc.aio
import pytest
import torch

from grapevine.security.keyring import Keyring, new_keyring
from grapevine.transport import grpc_channel as channel_settings
from grapevine.transport.base import ExchangeKey
from grapevine.transport.client import NotAdmitted, PeerClient, PeerUnreachable
from grapevine.transport.grpc import EXCHANGE, GrpcTransport

from .raw_client import RawClient, channel_to
from .rig import KEYRING, PATIENCE_SECONDS, Member, Recorder, Rig, StubService, identity, loss_reasons


@pytest.fixture
async def server(grpc_rig: Rig) -> Member:
    return await grpc_rig.start(identity(1))


async def check_that_members_can_connect(rig: Rig, server: Member) -> None:
    """Start a new peer and connect it to `server`. Check that they can exchange vectors."""
    peer = await rig.start(identity(0))
    peer.transport.connect({1: server.address})
    await asyncio.gather(peer.linked_to(1), server.linked_to(0))
    x, received_by_peer, received_by_server = torch.ones(9), torch.empty(9), torch.empty(9)
    key = ExchangeKey(0, 0)
    exchanges = peer.open(1, key, x, received_by_peer), server.open(0, key, x, received_by_server)
    assert await loss_reasons(*exchanges) == [None, None]
    assert not server.recorder.refused


async def start(rig: Rig, peer: int, keyring: Keyring) -> Member:
    """Start a peer with a certificate from this keyring. A keyring contains the secrets of a cluster."""
    recorder = Recorder()
    transport = GrpcTransport(
        identity(peer, 3), "127.0.0.1:0", service=StubService(), credentials=keyring.credentials(peer)
    )
    member = Member(transport, recorder, await transport.start(recorder))
    rig.members.append(member)
    return member


def port_of(member: Member) -> int:
    """Return the port on which a peer accepts connections."""
    return int(member.address.rpartition(":")[2])


def context(folder: Path, keyring: Keyring | None) -> ssl.SSLContext:
    """Return the TLS settings of a client that accepts every server.

    keyring: where the client's certificate comes from. None: the client has no certificate."""
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls_context.check_hostname, tls_context.verify_mode = False, ssl.CERT_NONE
    tls_context.set_alpn_protocols(["h2"])
    if keyring is not None:
        credentials = keyring.credentials(0)
        (folder / "pem").write_bytes(credentials.certificate + credentials.key)
        tls_context.load_cert_chain(folder / "pem")
    return tls_context


async def read_until_closed(reader: asyncio.StreamReader) -> bytes:
    """Wait until the peer closes the connection. Return all bytes that it has sent."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            return await reader.read()
    return b""


@pytest.mark.parametrize("keyring", [None, new_keyring()], ids=["without a certificate", "of another cluster"])
async def test_a_client_that_is_not_a_member_receives_nothing(
    grpc_rig: Rig, server: Member, tmp_path: Path, keyring: Keyring | None
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server), ssl=context(tmp_path, keyring))
    with contextlib.suppress(ConnectionError):
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5))  # an empty SETTINGS frame
    assert await read_until_closed(reader) == b""
    writer.close()
    await check_that_members_can_connect(grpc_rig, server)


async def test_the_server_does_not_read_a_tls_message_above_64_kib(server: Member) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server))
    client_hello = b"\x01" + (1 << 20).to_bytes(3, "big")  # a handshake message that announces 1 MiB
    with contextlib.suppress(ConnectionError):
        for first in (client_hello, *[bytes(4)] * 4):
            writer.write(b"\x16\x03\x01" + (1 << 14).to_bytes(2, "big") + first + bytes((1 << 14) - 4))
            await writer.drain()
    assert len(await read_until_closed(reader)) < 100  # a TLS alert
    writer.close()


async def test_a_silent_or_slow_client_is_disconnected(grpc_rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel_settings, "HANDSHAKE_SECONDS", 0.3)
    server = await grpc_rig.start(identity(1))
    silent = await asyncio.open_connection("127.0.0.1", port_of(server))
    slow = await asyncio.open_connection("127.0.0.1", port_of(server))

    async def send_slowly() -> None:
        with contextlib.suppress(ConnectionError):
            for byte in b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc" + bytes(500):
                slow[1].write(bytes([byte]))
                await slow[1].drain()
                await asyncio.sleep(0.01)

    sending = asyncio.create_task(send_slowly())
    assert await read_until_closed(silent[0]) == b""
    assert await read_until_closed(slow[0]) == b""
    assert not sending.done() or sending.exception() is None
    await sending
    for _, writer in (silent, slow):
        writer.close()


@pytest.mark.slow
async def test_members_can_connect_despite_a_thousand_silent_connections(grpc_rig: Rig, server: Member) -> None:
    with contextlib.ExitStack() as connections:
        for _ in range(1000):
            connections.enter_context(socket.create_connection(("127.0.0.1", port_of(server))))
        await check_that_members_can_connect(grpc_rig, server)


async def test_connections_above_the_limit_are_closed_at_once(grpc_rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel_settings, "MAX_CONNECTIONS", 10)
    # The time limit for handshakes must not close them first.
    monkeypatch.setattr(channel_settings, "HANDSHAKE_SECONDS", 600.0)
    server = await grpc_rig.start(identity(1))
    connections = [await asyncio.open_connection("127.0.0.1", port_of(server)) for _ in range(11)]
    closed = [asyncio.create_task(read_until_closed(reader)) for reader, _ in connections]
    await asyncio.wait(closed, return_when=asyncio.FIRST_COMPLETED)
    for _, writer in connections:
        writer.close()
    await asyncio.gather(*closed)


async def test_a_member_can_not_use_the_id_of_another_one(server: Member) -> None:
    impostor = RawClient(server.address)
    await impostor.channel.close()
    impostor.channel = channel_to(server.address, peer=2)
    with pytest.raises(AssertionError):
        await impostor.connect()
    assert server.recorder.refused[0][:2] == (0, "certificate")
    assert "peer-2.grapevine" in server.recorder.refused[0][2]
    assert not server.transport.linked()
    await impostor.channel.close()


async def test_an_observer_can_not_open_a_frame_stream(server: Member) -> None:
    async with channel_to(server.address) as channel:
        call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(EXCHANGE)()
        async with asyncio.timeout(PATIENCE_SECONDS):
            assert await call.code() is grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize("connecting", [0, 1])
async def test_the_connecting_peer_reports_that_the_other_one_has_another_secret(
    grpc_rig: Rig, monkeypatch: pytest.MonkeyPatch, connecting: int
) -> None:
    members = [await start(grpc_rig, 0, new_keyring()), await start(grpc_rig, 1, KEYRING)]
    client, server = members[connecting], members[1 - connecting]
    monkeypatch.setattr(client.transport, "_connect_seconds", 0.01)
    client.transport.connect({1 - connecting: server.address})
    await client.recorder.until(lambda: bool(client.recorder.refused))
    sentence = (
        f"the peer at {server.address} has a different secret; use the secret of its cluster (--secret-file FILE)"
    )
    assert client.recorder.refused == [(1 - connecting, "secret", sentence)]
    assert not server.recorder.refused, "clients without a valid certificate must not cause events"


async def test_members_can_connect_while_the_cluster_changes_its_secret(grpc_rig: Rig) -> None:
    (old,), (new,) = KEYRING.secrets, new_keyring().secrets
    first, second = await start(grpc_rig, 0, Keyring((old,))), await start(grpc_rig, 1, Keyring((old, new)))
    third = await start(grpc_rig, 2, Keyring((new, old)))
    first.transport.connect({1: second.address})
    second.transport.connect({2: third.address})
    await asyncio.gather(first.linked_to(1), second.linked_to(2))


async def test_a_client_distinguishes_a_wrong_secret_from_an_absent_peer(server: Member) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # it does not listen
        for address, keyring, error, sentence in (
            (server.address, new_keyring(), NotAdmitted, "has a different secret"),
            (f"127.0.0.1:{closed.getsockname()[1]}", KEYRING, PeerUnreachable, "no peer answers"),
        ):
            async with PeerClient(address, keyring.credentials()) as client:
                with pytest.raises(error, match=sentence):
                    await client.status()


async def test_the_client_reports_a_server_that_is_not_a_peer() -> None:
    async def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    client = PeerClient(address, KEYRING.credentials())
    with pytest.raises(PeerUnreachable, match="not a Grapevine peer"):
        await client.status()
    await client.close()
    server.close()
