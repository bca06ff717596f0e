"""Tests that peers refuse a revoked certificate, as servers and as clients."""

import asyncio
import shutil
from pathlib import Path

import grpc.aio
import pytest

from grapevine.security.authority_folder import AuthorityFolder
from grapevine.security.keyring import Keyring, find_keyring, new_keyring
from grapevine.transport.client import NotAdmitted, PeerClient
from grapevine.transport.grpc_channel import PACKAGE_SERVICE, open_channel
from grapevine.transport.pinning import REVOKED
from grapevine.wire import gossip_pb2 as wire

from .rig import Rig
from .test_members_only import start


@pytest.fixture
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AuthorityFolder:
    """Issue three certificates. The folder of peer 1 is moved to `away`, so it gets no new list."""
    monkeypatch.setattr("grapevine.transport.grpc.REVOCATION_SECONDS", 0.02)
    monkeypatch.chdir(tmp_path)
    authority = AuthorityFolder.open_or_create(tmp_path / "ca")
    authority.issue([[0], [1], [2]])[1].rename("away")
    return authority


def keys(folder: str) -> Keyring:
    keyring = find_keyring(Path(folder), None, {})
    assert keyring is not None
    return keyring


async def test_the_check_of_a_certificate_is_no_unauthenticated_connection(
    grpc_rig: Rig, authority: AuthorityFolder
) -> None:
    server = await start(grpc_rig, 0, keys("ca/peer-0"))
    async with PeerClient(server.address, keys("away").credentials()) as client:
        await client.status()
    assert vars(server.transport)["_handshakes"].num_failed(float("inf")) == 0


async def test_every_method_refuses_a_revoked_client(grpc_rig: Rig, authority: AuthorityFolder) -> None:
    server = await start(grpc_rig, 0, keys("ca/peer-0"))
    authority.revoke(1)
    # Only a standalone forwarder has Claim.
    methods = set(wire.DESCRIPTOR.services_by_name["Gossip"].methods_by_name) - {"Claim"}
    async with open_channel(server.address, keys("away").credentials()) as channel:
        for method in methods:
            call: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(f"/{PACKAGE_SERVICE}/{method}")
            assert await call(b"").details() == REVOKED, method
    assert server.recorder.refused == [(1, "revoked", "the certificate of peer 1 is revoked")] * len(methods)
    async with open_channel(server.address, keys("away").credentials()) as channel:
        for method in wire.DESCRIPTOR.services_by_name["Forwarding"].methods_by_name:
            call = channel.unary_stream(f"/grapevine.v1.Forwarding/{method}")
            assert await call(b"").details() == REVOKED, method
    assert [field for _, field, _ in server.recorder.refused[len(methods) :]] == ["forwarding"] * 3


async def test_a_client_refuses_a_revoked_server(grpc_rig: Rig, authority: AuthorityFolder) -> None:
    server = await start(grpc_rig, 1, keys("away"))
    async with PeerClient(server.address, keys("ca/peer-0").credentials()) as client:
        await client.status()
        authority.revoke(1)
        with pytest.raises(NotAdmitted, match="is revoked"):
            await client.complete_snapshot(0)
        await client.close()
        with pytest.raises(NotAdmitted, match="is revoked"):
            await client.status()


@pytest.mark.usefixtures("authority")
async def test_a_certificate_of_another_authority_is_not_pinned(grpc_rig: Rig) -> None:
    server = await start(grpc_rig, 1, new_keyring())
    async with PeerClient(server.address, keys("ca/peer-0").credentials()) as client:
        with pytest.raises(NotAdmitted):
            await client.status()


@pytest.mark.usefixtures("authority")
async def test_a_channel_accepts_only_the_pinned_certificate(grpc_rig: Rig) -> None:
    server = await start(grpc_rig, 1, keys("away"))
    other = keys("ca/peer-2").credentials().certificate
    async with open_channel(server.address, keys("ca/peer-0").credentials(), pinned=other) as channel:
        status: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{PACKAGE_SERVICE}/Status")
        with pytest.raises(grpc.aio.AioRpcError, match="CERTIFICATE_VERIFY_FAILED"):
            await status(b"")


@pytest.mark.slow
@pytest.mark.parametrize("has_list", [True, False], ids=["updated list", "first list"])
async def test_running_peers_drop_a_revoked_site_and_accept_its_replacement(
    grpc_rig: Rig, authority: AuthorityFolder, has_list: bool
) -> None:
    if not has_list:
        await asyncio.to_thread(Path("ca/peer-0/ca.crl").unlink)
    folders = "ca/peer-0", "away", "ca/peer-2"
    client, revoked, server = [await start(grpc_rig, peer, keys(folder)) for peer, folder in enumerate(folders)]
    client.transport.connect({1: revoked.address, 2: server.address})
    revoked.transport.connect({2: server.address})
    await asyncio.gather(client.linked_to(1), client.linked_to(2), server.linked_to(1))

    authority.revoke(1)
    shutil.copy(authority.crl_path, "ca/peer-0")
    await client.recorder.until(lambda: f"{revoked.address} is revoked" in str(client.recorder.refused))
    await revoked.recorder.until(lambda: REVOKED in str(revoked.recorder.refused))
    assert 1 not in {*client.transport.linked(), *server.transport.linked()}

    authority.issue([[1]])
    replacement = await start(grpc_rig, 1, keys("ca/peer-1"))
    client.transport.connect({1: replacement.address})
    replacement.transport.connect({2: server.address})
    await asyncio.gather(replacement.linked_to(0), replacement.linked_to(2), client.linked_to(2))
