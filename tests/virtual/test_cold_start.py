"""Tests machines that restart at different times and with different checkpoints. They must agree on one state, and train one model.

The peers run in virtual time.
"""

import asyncio
import logging
import random
import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read
from grapevine.daemon.base_peer import BoundPorts
from grapevine.members.records import Checkpoint, choose_start
from grapevine.options.config import Config
from grapevine.tasks.peer import TaskPeer
from tests.daemon.rig import config
from tests.daemon.test_checkpoints import settings, train
from tests.nightly import nightly_except
from tests.transport.memory import MemoryNetwork
from tests.virtual.trainer import run_peers

pytestmark = pytest.mark.slow

PEERS = 4
TIMEOUT = 5.0


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the checkpoints of rounds 6, 7 and 8 of each peer."""
    folder = tmp_path_factory.mktemp("checkpoints")
    train(**settings(folder, peers=PEERS))
    return folder


async def begin(config: Config, delays: list[float], rounds: int = 4) -> list[TaskPeer]:
    """Start each peer after its delay. When all have trained for this number of rounds, stop them. Return the peers."""
    network = MemoryNetwork()
    peers = [TaskPeer(config, i, network.transport_of) for i in range(PEERS)]

    async def addresses(bound: BoundPorts) -> Mapping[int, str]:
        return {i: network.address(i) for i in range(PEERS)}

    async def live(peer: TaskPeer) -> None:
        await asyncio.sleep(delays[peer.peer])
        await peer.run(addresses)

    running = [asyncio.create_task(live(peer)) for peer in peers]
    async with asyncio.timeout(60):
        while any(peer.state != "training" or peer.runner.totals.rounds < rounds for peer in peers):
            for task in running:
                if task.done():
                    task.result()
            await asyncio.sleep(0.1)
    for peer in peers:
        peer.request_stop("the test is over")
    await asyncio.gather(*running)
    return peers


@pytest.mark.parametrize("seed", nightly_except(range(6), 0, 1))
def test_all_members_begin_with_the_same_state(seed: int, checkpoints: Path, tmp_path: Path) -> None:
    rng = random.Random(seed)
    folder = tmp_path / "checkpoints"
    shutil.copytree(checkpoints, folder)
    offers: dict[int, list[Checkpoint]] = {}
    for peer in range(PEERS):
        lost = rng.choice([(), (8,), (7, 8), (6, 7, 8)])
        for file in files_of(folder, peer):
            if read(file, values=False).round in lost:
                file.unlink()
        found = [read(file, values=False) for file in files_of(folder, peer)]
        offers[peer] = [Checkpoint(own.round, own.samples_clock) for own in found]
    delays = [rng.uniform(0.0, 1.0) for _ in range(PEERS)]
    late = seed % 2  # with odd seeds, one machine starts at about the time when the others begin without it
    if late:
        delays[rng.randrange(PEERS)] = TIMEOUT + rng.uniform(-0.2, 1.2)
    values = settings(folder, peers=PEERS, max_rounds=None, start_timeout=TIMEOUT, chunk_seconds=0.05)
    peers = run_peers(lambda loop: begin(config(**values), delays), seed)
    clocks = {peer.control.coordination.members.own.start_clock for peer in peers}
    assert len(clocks) == 1, "there is one run"
    if not late:
        assert clocks == {choose_start(offers, common=True, parameter_server=None).samples_clock}


def test_a_newer_checkpoint_that_appears_later_is_kept_and_reported(
    checkpoints: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = tmp_path / "checkpoints"
    shutil.copytree(checkpoints, folder)
    for peer in range(PEERS - 1):
        for file in files_of(folder, peer)[1:]:
            file.unlink()
    newest = files_of(folder, PEERS - 1)[-1]
    values = settings(folder, peers=PEERS, max_rounds=None, start_timeout=TIMEOUT, chunk_seconds=4.0)
    delays = [0.0] * (PEERS - 1) + [TIMEOUT + 2.0]
    with caplog.at_level(logging.WARNING, "grapevine.checkpoint"):
        run_peers(lambda loop: begin(config(**values), delays, rounds=1))
    aside = folder / f"peer-{PEERS - 1}-old-1"
    assert (aside / newest.name).read_bytes() == (checkpoints / f"peer-{PEERS - 1}" / newest.name).read_bytes()
    assert f"had checkpoints that are newer than this run's initial state; they were moved to {aside}" in caplog.text


def test_a_restart_before_the_first_round_reports_no_lost_model(caplog: pytest.LogCaptureFixture) -> None:
    async def restart_early() -> None:
        network, options = MemoryNetwork(), config(peers=3, topology="ring", max_rounds=3)
        waiting, stopped = (TaskPeer(options, i, network.transport_of) for i in (0, 1))

        async def addresses(bound: BoundPorts) -> Mapping[int, str]:
            return {i: network.address(i) for i in range(3)}

        first, second = (asyncio.create_task(peer.run(addresses)) for peer in (waiting, stopped))
        await asyncio.sleep(2)
        stopped.request_stop("a restart")
        await second
        await stopped.close()
        later = [TaskPeer(options, i, network.transport_of) for i in (1, 2)]
        await asyncio.gather(first, *(peer.run(addresses) for peer in later))
        assert [peer.runner.totals.rounds for peer in (waiting, *later)] == [3, 3, 3]

    run_peers(lambda loop: restart_early())
    assert "none has the model" not in caplog.text
