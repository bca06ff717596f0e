"""Tests which runs end without a common model, with daemons in virtual time and with the simulator."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from grapevine.gossip.partitions import Split
from grapevine.sim.simulate import simulate
from grapevine.system.exit_codes import ExitCode
from grapevine.transport.codec import HEADER_BYTES
from tests.daemon.rig import config
from tests.virtual.cluster import VirtualCluster
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Schedule
from tests.virtual.trainer import run_peers

Fault = Callable[[VirtualCluster], Awaitable[None]]
OPTIONS = {"peers": 5, "chunks": 1, "chunk_seconds": 1.0, "max_rounds": None, "max_seconds": 16.0}
REDRAWN = {"topology": "random-regular", "degree": 2, "random_graph_every": 1}
SLOW = "has finished in the second half of the training"
TWO_PARTS = {0: (0, 1), 1: (0, 1), 2: (2, 3), 3: (2, 3)}


@pytest.fixture
def line(tmp_path: Path) -> str:
    """A user's graph, in which peer 4 connects 0 and 1 with 2 and 3."""
    (path := tmp_path / "line.json").write_text(json.dumps([[0, 1], [1, 4], [4, 2], [2, 3]]))
    return str(path)


def splits(fault: Fault, **options: object) -> dict[int, Split]:
    async def main(loop: VirtualLoop) -> dict[int, Split]:
        cluster = VirtualCluster(Schedule(0, config(**{**OPTIONS, **options}), (), 0.001, False), loop)
        for i in range(cluster.num_peers):
            cluster.start(i)
        try:
            await asyncio.sleep(2.5)
            await fault(cluster)
            await asyncio.gather(*(each.running for each in cluster.current.values() if each.running))
            assert not loop.errors
            return {i: each.peer.split for i, each in cluster.current.items() if each.peer.split}
        finally:
            await cluster.clean_up()

    return run_peers(main)


def parts(found: dict[int, Split]) -> dict[int, tuple[int, ...]]:
    return {i: each.part for i, each in found.items()}


def kill(*peers: int) -> Fault:
    async def fault(cluster: VirtualCluster) -> None:
        for peer in peers:
            cluster.kill(cluster.current.pop(peer))

    return fault


def cut(seconds: float) -> Fault:
    async def fault(cluster: VirtualCluster) -> None:
        await asyncio.gather(*(cluster._cut(i, range(2, cluster.num_peers), seconds) for i in (0, 1)))

    return fault


def throttle(seconds: float, one: tuple[int, ...] = (0, 1), other: tuple[int, ...] = (2, 3)) -> Fault:
    async def fault(cluster: VirtualCluster) -> None:
        size = HEADER_BYTES + cluster.current[0].peer.runner.master.params.nbytes
        for ends in (*product(one, other), *product(other, one)):
            cluster.wiring._network(*ends).bandwidth = size / seconds

    return fault


def damage(one: tuple[int, ...] = (0, 1), other: tuple[int, ...] = (2, 3)) -> Fault:
    async def fault(cluster: VirtualCluster) -> None:
        edges = {*product(one, other), *product(other, one)}
        cluster.wiring.is_damaged = lambda here, there, key, offset: (here, there) in edges  # type: ignore[method-assign]

    return fault


@pytest.mark.parametrize("is_killed", [True, False])
@pytest.mark.slow
def test_both_parts_fail_without_the_peer_between_them(line: str, is_killed: bool) -> None:
    fault = kill(4) if is_killed else lambda cluster: cluster.end(cluster.current[4])
    assert parts(splits(fault, topology=line)) == TWO_PARTS


@pytest.mark.slow
def test_the_survivors_of_killed_peers_succeed(line: str) -> None:
    assert not splits(kill(1, 3))
    assert not splits(kill(1, 2, 3, 4), topology=line)


@pytest.mark.slow
def test_a_directed_graph_must_stay_strongly_connected(tmp_path: Path) -> None:
    (path := tmp_path / "edges.txt").write_text("0 1\n1 2\n2 3\n3 4\n4 0\n3 0")
    options = {"algorithm": "examples.gradient_push:GradientPush", "topology_options": "format=directed-edges"}
    assert not splits(kill(4), topology=str(path), **options)
    found = splits(kill(1), topology=str(path), **options)
    assert found.keys() == {0, 2, 3, 4}
    assert "no directed path is left from peer 0 to peer 2" in found[0].message


@pytest.mark.slow
def test_a_peer_that_finishes_early_causes_no_partition(line: str) -> None:
    slow = ("0=5x", "1=5x", "2=5x", "3=5x")
    assert not splits(kill(), topology=line, algorithm="ad-psgd", straggler=slow, max_rounds=5, max_seconds=None)


@pytest.mark.parametrize("algorithm", ["dpsgd", "ring-all-reduce"])
@pytest.mark.slow
def test_only_a_majority_succeeds_behind_a_network_cut(algorithm: str) -> None:
    assert parts(splits(cut(30), algorithm=algorithm)) == {0: (0, 1), 1: (0, 1)}
    assert parts(splits(cut(30), algorithm=algorithm, peers=4)) == TWO_PARTS
    assert not splits(cut(9), algorithm=algorithm, peers=4)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"closing": "barrier"},
        pytest.param({"max_staleness": 2}, marks=pytest.mark.nightly),
        pytest.param({"algorithm": "matcha"}, marks=pytest.mark.nightly),
    ],
)
@pytest.mark.slow
def test_groups_that_cannot_mix_fail(options: dict[str, object]) -> None:
    found = splits(damage(), peers=4, max_seconds=40.0, **options)
    assert parts(found) == TWO_PARTS
    assert "peers 0, 1 could not mix with peers 2, 3" in found[0].message
    assert "common model" not in found[0].message


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"algorithm": "noloco", "local_steps": 1}])
def test_slow_transfers_cause_only_a_warning(options: dict[str, object], caplog: pytest.LogCaptureFixture) -> None:
    assert not splits(throttle(1000, (0,), (1,)), peers=2, max_seconds=30.0, **options)
    assert caplog.text.count(SLOW) == 2
    assert "will fail" not in caplog.text


@pytest.mark.slow
def test_a_peer_that_has_slept_predicts_no_failure(caplog: pytest.LogCaptureFixture) -> None:
    async def fault(cluster: VirtualCluster) -> None:
        await asyncio.gather(cluster._cut(2, (0, 1), 32), pause(cluster))  # its network returns later

    async def pause(cluster: VirtualCluster) -> None:
        cluster.current[2].process.is_paused = True
        await asyncio.sleep(25)
        cluster.loop.resume(cluster.current[2].process)

    assert not splits(fault, peers=3, max_seconds=40.0)
    assert "will fail" not in caplog.text
    assert SLOW not in caplog.text


@pytest.mark.slow
def test_a_short_run_a_slow_link_and_a_redundant_edge_cause_no_failure() -> None:
    assert not splits(damage(), peers=4)
    assert not splits(throttle(25), peers=4, max_seconds=51.0)
    assert not splits(damage((1,), (2,)), peers=4, max_seconds=30.0)


@pytest.mark.slow
def test_the_simulator_fails_in_the_same_cases(line: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def error(scenario: str, **options: object) -> Any:
        (path := tmp_path / "scenario.toml").write_text(scenario)
        report = simulate(config(**{**OPTIONS, "task": "timing", "scenario": str(path), **options}))
        assert report["simulation"]["exit_code"] == (ExitCode.INCOMPLETE if report["error"] else ExitCode.OK)
        return report["error"]

    crash, apart = "[[crash]]\npeer = {}\nat = 2\n".format, "[[partition]]\npeers = [0, 1]\nat = 2\nuntil = {}".format
    assert "from peers 0, 1 to peers 2, 3" in error(crash(4), topology=line)
    assert not error(crash(1) + crash(3))
    assert "partitioned" in error(apart(99), max_rounds=8)
    assert not error(apart(9))
    thin = '[network]\nbandwidth = "0.01Mbit/s"'
    assert not error(thin)
    assert not error(thin, max_seconds=30.0)
    assert not error(thin, max_seconds=30.0, closing="barrier")
    assert not error(thin, max_seconds=30.0, peers=16, **REDRAWN)
    assert caplog.text.count(SLOW) == 3


@pytest.mark.parametrize(("joins_at", "fails"), [(1, True), (35, False)])
@pytest.mark.slow
def test_an_added_peer_on_a_broken_link_counts_the_training_of_the_whole_run(joins_at: float, fails: bool) -> None:
    async def fault(cluster: VirtualCluster) -> None:
        await asyncio.sleep(joins_at)
        added = cluster.start(2)
        while added.peer.state != "training":
            await asyncio.sleep(0.1)
        await damage((0, 1), (2,))(cluster)

    assert bool(splits(fault, peers=2, max_seconds=68.0)) == fails


@pytest.mark.slow
def test_hosts_that_go_off_one_by_one_are_no_partition() -> None:
    async def fault(cluster: VirtualCluster) -> None:
        for off in (3, 2):
            for other in range(off):
                cluster.wiring.cut(off, other)
            await kill(off)(cluster)
            await asyncio.sleep(65)

    assert not splits(fault, peers=4, chunk_seconds=4.0, max_seconds=85.0)
