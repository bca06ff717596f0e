"""Evicts peers from running clusters."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from grapevine.cli.evict import evict
from grapevine.monitoring.report.figures import PeerSummary
from grapevine.security.authority_folder import AuthorityFolder
from grapevine.security.eviction import ALL_PEERS, is_signed_eviction, sign_eviction
from grapevine.security.secret import new_secret
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.tasks.peer import TaskPeer
from grapevine.wire.gossip_pb2 import Eviction
from tests.daemon.rig import Rig, config, grpc_transport
from tests.transport.rig import KEYRING

pytestmark = pytest.mark.timeout(180)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.02)


@asynccontextmanager
async def training(**options: object) -> AsyncIterator[tuple[Rig, list[asyncio.Task[PeerSummary]]]]:
    rig = Rig(config(max_rounds=None, chunk_seconds=0.01, **options), over="grpc").build()
    runs = [asyncio.create_task(peer.run(rig.address_book)) for peer in rig.peers]
    try:
        await until(lambda: all(peer.state == "training" and peer.num_ready() == len(runs) for peer in rig.peers))
        yield rig, runs
    finally:
        for peer in rig.peers:
            peer.request_stop("the test has ended")
        await asyncio.gather(*runs, return_exceptions=True)


async def check_others_continue(rig: Rig, evicted: int) -> None:
    others = [peer for peer in rig.peers if peer.peer != evicted]
    await until(lambda: all(each.status().evictions and evicted not in each.transport.linked() for each in others))
    goal = max(each.control.round for each in others) + 10
    await until(lambda: max(each.control.round for each in others) > goal)
    for each in others:
        assert (each.state, each.partitions.split()) == ("training", None)
        assert (evicted, "evicted") in [(found.peer, found.verdict) for found in each.status().findings]
        assert evicted not in each.invitation().empty_slots


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "shared-batch"])
async def test_an_evicted_peer_ends_and_the_others_continue(algorithm: str) -> None:
    async with training(algorithm=algorithm) as (rig, runs):
        await evict(rig.peers[2].bound.address, 0, [KEYRING])
        with pytest.raises(Fatal, match="peer 0 was evicted by the operator") as ended:
            await runs[0]
        assert ended.value.code is ExitCode.EVICTED
        await check_others_continue(rig, 0)


@pytest.mark.slow
async def test_a_peer_stays_out_if_it_ignores_the_order_or_restarts() -> None:
    async with training(closing="barrier") as (rig, runs):
        rig.peers[0].control.evictions._on_own = lambda fatal: None
        await evict(rig.peers[2].bound.address, 0, [KEYRING])
        await check_others_continue(rig, 0)
        rig.peers[0].request_stop("it restarts")
        await runs[0]
        with pytest.raises(Fatal, match="peer 0 was evicted"):
            await TaskPeer(rig.config, 0, grpc_transport).run(rig.address_book)


@pytest.mark.slow
async def test_invalid_orders_are_refused() -> None:
    async with training(algorithm="sync-sgd", peers=3) as (rig, _):
        for peer, reason in ((0, "parameter server"), (7, "never joined")):
            with pytest.raises(Fatal, match=reason):
                await evict(rig.peers[1].bound.address, peer, [KEYRING])
        order = Eviction(peer=2, signature=sign_eviction(new_secret(), rig.config.run, 2))
        assert "not signed" in rig.peers[0].evict(order)
        assert not any(peer.status().evictions for peer in rig.peers)


def test_a_site_verifies_the_order_of_its_authority(tmp_path: Path) -> None:
    (site,) = AuthorityFolder.open_or_create(tmp_path / "ca").issue([[0]])
    trusted = (site / "ca.crt").read_bytes()
    signature = sign_eviction((tmp_path / "ca/ca.secret").read_text().strip(), "a", 1)
    assert is_signed_eviction(trusted, "a", 1, signature)
    for run, peer, signed in (("b", 1, signature), ("a", 2, signature), ("a", 1, b"")):
        assert not is_signed_eviction(trusted, run, peer, signed)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "shared-batch", "relay", "sync-sgd"])
async def test_the_operator_ends_the_run_with_one_final_model(algorithm: str) -> None:
    async with training(algorithm=algorithm) as (rig, runs):
        await until(lambda: all(peer.control.round > 2 for peer in rig.peers))
        assert "not signed" in rig.peers[1].evict(Eviction(peer=ALL_PEERS, signature=b"forged"))
        await evict(rig.peers[2].bound.address, None, [KEYRING])
        await asyncio.gather(*runs)
    assert all(peer.outcome is not None and not peer.status().findings for peer in rig.peers)
    assert all(peer.final_model()[0].equal(rig.peers[0].final_model()[0]) for peer in rig.peers)
