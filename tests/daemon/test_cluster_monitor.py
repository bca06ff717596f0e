"""Tests that the web page of each peer shows the whole cluster and the age of the data. Real peers run in virtual time."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from grapevine.daemon import round_runner
from grapevine.members import digest as digests
from grapevine.monitoring.web import cluster_monitor
from grapevine.monitoring.web.cluster_monitor import full_state
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import Rig, config
from tests.daemon.test_metrics import scrape
from tests.transport.faulty import FaultyWiring
from tests.virtual.trainer import in_virtual_time


@pytest.fixture(autouse=True)
def fast_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each peer publish its statistics ten times a second, so that the tests take little time."""
    monkeypatch.setattr(digests, "PUBLISH_SECONDS", 0.1)
    monkeypatch.setattr(cluster_monitor, "SEND_SECONDS", 0.025)


@asynccontextmanager
async def running(rig: Rig) -> AsyncIterator[Rig]:
    """Run all peers in the background during the `with` block, and stop them at its end."""
    task = asyncio.create_task((rig if rig.peers else rig.build()).run())
    try:
        async with asyncio.timeout(30):
            yield rig
    finally:
        for peer in rig.peers:
            peer.request_stop("the test is over")
        await task


async def until(holds: Callable[[], bool]) -> None:
    while not holds():
        await asyncio.sleep(0.02)


def page_of(peer: TaskPeer) -> dict[str, Any]:
    """Return the data that the web page of this peer receives now."""
    return dict(json.loads(full_state(peer.monitor)))


def waits_on_page_of(peer: TaskPeer) -> dict[int, tuple[list[int], float]]:
    """Return which peers wait according to the web page of this peer: for each one, the awaited peers and the seconds of waiting."""
    rows = page_of(peer)["peers"]
    return {row["peer"]: (row["waits_for"], row["waits_seconds"]) for row in rows if row.get("waits_for")}


def log_of(peer: TaskPeer) -> str:
    return "\n".join(event.text for event in peer.monitor.events)


@pytest.mark.slow
@in_virtual_time
async def test_the_page_of_every_peer_of_a_ring_shows_all_peers_and_the_straggler() -> None:
    chosen = config(peers=5, topology="ring", max_rounds=None, chunks=1, chunk_seconds=0.016, straggler=("2=8x",))
    async with running(Rig(chosen)) as rig:
        for peer in rig.peers:
            await until(lambda peer=peer: len(peer.monitor.held) == 5)  # type: ignore[misc]
            await until(lambda peer=peer: "peer 2 is a straggler" in log_of(peer))  # type: ignore[misc]
            await until(lambda peer=peer: page_of(peer)["peers"][2]["finished_fraction"] < 0.5)  # type: ignore[misc]
            seen = page_of(peer)
            rows = seen["peers"]
            assert [row["state"] for row in rows] == ["training"] * 5
            assert any(closer != 2 for closer, _ in rows[2]["closed_by"]), "another peer closes its rounds"
            assert len(seen["edges"]) == 5
            assert seen["curve"]
        assert scrape(rig.peers[0].metrics)["grapevine_dropped_messages_total"]["member",] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "waits"),
    [
        ({"algorithm": "dpsgd"}, {0: [3], 1: [3], 2: [3]}),
        ({"algorithm": "ring-all-reduce"}, {0: [3], 1: [3], 2: [3]}),
        ({"algorithm": "sync-sgd", "head_computes": False}, {0: [3], 1: [3], 2: [3]}),
    ],
    ids=["dpsgd", "ring-all-reduce", "sync-sgd"],
)
@in_virtual_time
async def test_every_page_shows_the_peers_that_the_open_round_waits_for(
    options: dict[str, object], waits: dict[int, list[int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a barrier, each round waits for all peers. Peer 3 stops computing in the middle of a round, but keeps its connections."""
    monkeypatch.setattr(round_runner, "SHOWN_WAIT_SECONDS", 0.3)
    chosen = config(
        **options, closing="barrier", max_rounds=None, chunks=1, chunk_seconds=0.016, straggler=("3=pause:60s@500ms",)
    )
    async with running(Rig(chosen)) as rig:
        for peer in rig.peers:
            await until(lambda peer=peer: {j: awaited for j, (awaited, _) in waits_on_page_of(peer).items()} == waits)  # type: ignore[misc]
        before = waits_on_page_of(rig.peers[1])
        await until(lambda: all(waits_on_page_of(rig.peers[1])[j][1] > before[j][1] + 0.5 for j in waits))
        assert rig.peers[3].runner.awaited_peers() == {}


@pytest.mark.slow
@in_virtual_time
async def test_a_page_shows_the_peers_that_wait_for_an_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    """With ring all-reduce, each peer waits for the parts of the sum that its neighbours send. After some rounds, no part arrives any
    more."""
    monkeypatch.setattr(round_runner, "SHOWN_WAIT_SECONDS", 0.3)
    rig = Rig(config(algorithm="ring-all-reduce", closing="first", max_rounds=None, chunks=1, chunk_seconds=0.016))
    wiring = rig.network.wiring = FaultyWiring()
    async with running(rig):
        zero = rig.peers[0]
        await until(lambda: all(peer.state == "training" and peer.runner.totals.rounds > 3 for peer in rig.peers))
        assert waits_on_page_of(zero) == {}
        wiring.drop = 1.0
        await until(lambda: waits_on_page_of(zero).keys() == {0, 1, 2, 3})
        for peer, (awaited, seconds) in waits_on_page_of(zero).items():
            assert set(awaited) <= {(peer - 1) % 4, (peer + 1) % 4}
            assert seconds >= 0.3
    assert all(peer.runner.awaited_peers() == {} for peer in rig.peers), "a cancelled round waits for no peer"


@pytest.mark.slow
@in_virtual_time
async def test_a_page_shows_that_a_peer_is_cut_off_and_that_it_is_back() -> None:
    """In the ring 0 - 1 - 2 - 3, peer 2 loses both its connections. Later it gets them back, and then it leaves. The page of peer 0 must
    show all this."""
    rig = Rig(config(topology="ring", max_rounds=None, chunks=1, chunk_seconds=0.016))
    wiring = rig.network.wiring = FaultyWiring()
    async with running(rig):
        zero = rig.peers[0]
        await until(lambda: "peer 2 is training" in log_of(zero) or 2 in zero.monitor.held)
        await until(lambda: all(peer.state == "training" for peer in rig.peers))
        for other in (1, 3):
            wiring.cut(2, other)
        await until(lambda: "peer 2 is lost" in log_of(zero))
        assert page_of(zero)["peers"][2]["membership"] == "suspect"
        for other in (1, 3):
            wiring.heal(2, other)
        await until(lambda: "peer 2 is back after" in log_of(zero))
        assert [event.kind for event in zero.monitor.events if event.peer == 2] == ["lost", "back"]
        await until(lambda: page_of(zero)["peers"][2]["membership"] == "alive")
        rig.peers[2].request_stop("a test")
        await until(lambda: "peer 2 left" in log_of(zero))
        assert page_of(zero)["peers"][2]["membership"] == "left"


@pytest.mark.parametrize("closing", ["barrier", "first"])
@in_virtual_time
@pytest.mark.slow
async def test_a_cut_link_is_reported_once_and_not_in_every_round(
    closing: str, caplog: pytest.LogCaptureFixture
) -> None:
    """In the ring 0 - 1 - 2 - 3, the connection between peers 1 and 2 breaks. Both still receive each other's records over peers 0 and
    3."""
    caplog.set_level(logging.INFO)
    rig = Rig(config(topology="ring", closing=closing, max_rounds=None, chunks=1, chunk_seconds=0.008))
    wiring = rig.network.wiring = FaultyWiring()
    async with running(rig):
        await until(lambda: all(peer.state == "training" for peer in rig.peers))
        wiring.cut(1, 2)
        one = rig.peers[1]
        await until(lambda: one.runner.totals.lost_by_neighbor.get(2, 0) > 20)
        if closing == "barrier":
            await until(lambda: one.monitor.membership(2) == "alive")
        messages = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
        assert sorted(messages) == ["peer 1 lost its link to peer 2: cut", "peer 2 lost its link to peer 1: cut"]
        await until(lambda: "peers 1 and 2 lost their connection" in log_of(one))
        assert [event.text for event in one.monitor.events if event.peer == 2] == [
            "peers 1 and 2 lost their connection"
        ]
    assert set(one.runner.totals.edges_lost) <= {"link_down", "suspect"}


@pytest.mark.slow
@in_virtual_time
async def test_a_link_that_never_existed_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    """The graph of neighbours changes every two rounds. Two peers that become neighbours later can't connect, as if a firewall separated
    them."""
    caplog.set_level(logging.INFO)
    graphs = {"topology": "random-regular", "degree": 2, "random_graph_every": 2, "seed": 3}
    rig = Rig(config(peers=6, **graphs, max_rounds=None, chunks=1, chunk_seconds=0.008))
    wiring = rig.network.wiring = FaultyWiring()
    schedule = rig.build().peers[0].parts.schedule
    first = {edge for round in range(4) for edge in schedule.control_graph(round).edges}
    i, j = next(edge for round in range(4, 60) for edge in schedule.control_graph(round).edges if edge not in first)
    wiring.cut(i, j)
    async with running(rig):
        await until(lambda: all(peer.state == "training" for peer in rig.peers))
        await until(lambda: rig.peers[i].runner.totals.lost_by_neighbor.get(j, 0) > 4)
        messages = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
        assert messages.count(f"peer {i} has no link to peer {j}") == 1


@pytest.mark.slow
@in_virtual_time
async def test_peers_without_a_link_to_a_lost_peer_also_see_that_it_is_lost() -> None:
    """If someone pulls the network cable of peer 2, its neighbours 1 and 3 first miss a vector. Only long after that, they detect the
    broken connections. Then the pages of all other peers must also show that peer 2 is lost."""
    rig = Rig(config(peers=6, topology="ring", closing="barrier", max_rounds=None, chunks=1, chunk_seconds=0.016))
    wiring = rig.network.wiring = FaultyWiring()
    async with running(rig):
        await until(lambda: all(peer.state == "training" for peer in rig.peers))
        for i in (1, 3):
            control = rig.peers[i].control
            assert control is not None
            # As after a missed deadline; the next control message of peer 2 would make it alive again.
            control.coordination.mark_timed_out(2)
            assert rig.peers[i].monitor.membership(2) == "suspect"
            wiring.cut(2, i)
        assert all(rig.peers[i].monitor.membership(2) == "alive" for i in (0, 4, 5)), (
            "one late payload does not make a peer lost"
        )
        await until(lambda: all(rig.peers[i].monitor.membership(2) == "suspect" for i in (0, 4, 5)))


@pytest.mark.slow
@in_virtual_time
async def test_a_page_shows_the_current_random_graph() -> None:
    options = {"peers": 6, "topology": "random-regular", "degree": 3, "random_graph_every": 2}
    async with running(Rig(config(**options, max_rounds=None, chunks=1, chunk_seconds=0.016))) as rig:
        drawn: set[str] = set()

        def is_drawn() -> bool:
            seen = page_of(rig.peers[3])
            drawn.add(json.dumps(seen["edges"]))
            return len(drawn) > 3 and all(row["age"] is not None for row in seen["peers"])

        await until(is_drawn)


@pytest.mark.slow
@in_virtual_time
async def test_under_a_barrier_a_page_shows_the_straggler_that_the_others_waited_for() -> None:
    chosen = config(
        topology="ring", closing="barrier", max_rounds=None, chunks=1, chunk_seconds=0.016, straggler=("2=6x",)
    )
    async with running(Rig(chosen)) as rig:

        def waits_for_two() -> bool:
            rows = {row["peer"]: row for row in page_of(rig.peers[0])["peers"] if row["age"] is not None}
            return all(i in rows and dict(rows[i]["waited_for"]).get(2, 0) > 0.4 for i in (0, 1, 3))

        await until(waits_for_two)
