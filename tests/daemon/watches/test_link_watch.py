"""Tests that the user sees whether each link is direct, forwarded or missing. Real peers run in virtual time."""

import asyncio
import re
from unittest.mock import Mock

import pytest
from rich.console import Console

from grapevine.cli.status import tables
from grapevine.cli.top import _about_links
from grapevine.daemon.watches.link_watch import FIX
from tests.daemon.rig import Rig, config
from tests.daemon.test_cluster_monitor import page_of, running
from tests.daemon.test_metrics import scrape
from tests.transport.faulty import FaultyWiring
from tests.virtual.trainer import in_virtual_time

pytestmark = pytest.mark.slow

WARNING = f"grapevine: warning: missing link between peers 1 and 2. {FIX}\n"


def three_peers(algorithm: str = "dpsgd") -> tuple[Rig, FaultyWiring]:
    """Return peers that print like those of a script."""
    rig = Rig(config(peers=3, algorithm=algorithm, max_rounds=None, chunks=1, chunk_seconds=1.0))
    wiring = rig.network.wiring = FaultyWiring()
    for peer in rig.build().peers:
        peer._link_watch._prints = True
    return rig, wiring


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce", "shared-batch"])
@in_virtual_time
async def test_a_missing_link_is_named_once_within_15_seconds(
    algorithm: str, capsys: pytest.CaptureFixture[str]
) -> None:
    rig, wiring = three_peers(algorithm)
    wiring.cut(1, 2)
    async with running(rig):
        await asyncio.sleep(9)
        assert not capsys.readouterr().err, "a forwarded link could still come up"
        await asyncio.sleep(6)
        assert capsys.readouterr().err == WARNING
        for peer in rig.peers:
            assert [link["route"] for link in page_of(peer)["routes"]] == ["direct", "direct", "missing"]
        assert scrape(rig.peers[1].metrics)["grapevine_neighbor_route"]["2", "missing"] == 1
        wiring.heal(1, 2)
        await asyncio.sleep(10)
        assert capsys.readouterr().err.startswith("grapevine: direct link between peers 1 and 2 (round trip ")


@in_virtual_time
async def test_an_open_link_that_carries_nothing_is_missing(capsys: pytest.CaptureFixture[str]) -> None:
    rig, _ = three_peers("relay")
    async with running(rig):
        await asyncio.sleep(3)
        for i, j in ((1, 2), (2, 1)):
            vars(rig.transports[i])["_links"][j].control.put = lambda message: None
        await asyncio.sleep(15)
        assert capsys.readouterr().err == WARNING


@in_virtual_time
async def test_direct_links_and_a_lost_peer_print_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    rig, wiring = three_peers()
    async with running(rig):
        await asyncio.sleep(2)
        listening, rig.network.listening = rig.network.listening, {}  # introductions would pass a cut
        for other in (0, 1):
            wiring.cut(other, 2)
        await asyncio.sleep(15)
        assert [link.route for link in rig.peers[0].links()] == ["direct", "missing"]
        rig.network.listening = listening
        for other in (0, 1):
            wiring.heal(other, 2)
        await asyncio.sleep(10)
    assert not capsys.readouterr().err


@in_virtual_time
async def test_the_terminals_show_the_forwarder_and_the_round_trip(capsys: pytest.CaptureFixture[str]) -> None:
    rig, _ = three_peers()
    async with running(rig):
        await asyncio.sleep(2)
        rig.transports[1].traffic()[2].forwarder = rig.transports[2].traffic()[1].forwarder = "peer 0"
        await asyncio.sleep(2)
        statuses = [peer.status() for peer in rig.peers]
    sentence = r"forwarded link between peers 1 and 2 \(through peer 0, round trip [\d.]+ ms\)"
    assert re.fullmatch(f"grapevine: {sentence}\n", capsys.readouterr().err)
    direct, forwarded = map(str, _about_links(Mock(answering=statuses)))
    assert direct.startswith("direct links: 2, round trip ")
    assert re.fullmatch(sentence, forwarded)
    Console(width=140).print(*tables(statuses[1]))
    assert re.search(r"forwarded through peer 0 +[\d.]+ ms", capsys.readouterr().out)


@in_virtual_time
async def test_the_terminal_names_a_forwarder_that_takes_over(capsys: pytest.CaptureFixture[str]) -> None:
    rig, _ = three_peers()
    async with running(rig):
        for forwarder in ("a:1", "b:1"):
            await asyncio.sleep(2)
            rig.transports[1].traffic()[2].forwarder = rig.transports[2].traffic()[1].forwarder = forwarder
        await asyncio.sleep(2)
    assert re.findall(r"through (\S+),", capsys.readouterr().err) == ["a:1", "b:1"]
