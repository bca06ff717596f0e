"""Tests that peers can be restarted one after the other, while the others continue to train. Each peer is a process of `grapevine peer`."""

import asyncio
import signal
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from grapevine.security.keyring import private_keyring
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from grapevine.transport.client import PeerClient
from tests.checkpoints.packed import unpack
from tests.launch.forked_command import ForkedCommand
from tests.ports import free_ports
from tests.tasks.launch.test_up import DONE_WITHIN, wait_for


async def models(ports: list[int]) -> tuple[list[int], torch.Tensor]:
    """Fetch the models of the peers at these ports. Return the current round of each peer, and the n models [n, d]."""
    size = Replica(load_task("digits"), 0).model.vector.numel()
    vectors, rounds = torch.zeros(len(ports), size), list[int]()
    for port, vector in zip(ports, vectors, strict=True):
        client = PeerClient(f"127.0.0.1:{port}", private_keyring().credentials(), DONE_WITHIN)
        state = unpack(await client.complete_snapshot(1 << 26, DONE_WITHIN))
        rounds.append(state.round)
        vector.copy_(state.model)
        await client.close()
    return rounds, vectors


def wait_for_round(ports: list[int], round: int) -> list[int]:
    """Wait until the peers at these ports have reached a round. Return the current round of each peer."""
    until = time.monotonic() + DONE_WITHIN
    while min(rounds := asyncio.run(models(ports))[0]) < round:
        assert time.monotonic() < until, rounds
        time.sleep(0.1)
    return rounds


@pytest.mark.slow
@pytest.mark.processes
def test_after_a_rolling_restart_all_peers_still_train_one_model(tmp_path: Path) -> None:
    ports = free_ports(3)
    config = tmp_path / "peer.toml"
    addresses = ", ".join(f'"127.0.0.1:{port}"' for port in ports)
    # With their own data, no peer rests on a busy machine. A resting peer would keep its old model.
    options = "chunk_seconds = 0.002\nmetrics_port = -1\nlr = 0.3\npartition = 'sorted'"
    config.write_text(f"peers = 3\naddresses = [{addresses}]\n{options}\n")
    start = torch.as_tensor(Replica(load_task("digits"), 0).model.vector)
    with ExitStack() as processes:

        def started(peer: int) -> ForkedCommand:
            return processes.enter_context(ForkedCommand(["peer", "--config", str(config), "--peer", str(peer)]))

        running = [started(peer) for peer in range(3)]
        for process in running:
            wait_for(process, "training")
        wait_for_round(ports, 100)
        for peer, sign in ((1, signal.SIGTERM), (2, signal.SIGKILL), (0, signal.SIGTERM)):
            before, _ = asyncio.run(models(ports))
            running[peer].send_signal(sign)
            running[peer].wait(DONE_WITHIN)
            running[peer] = started(peer)
            wait_for(running[peer], "training")
            after = wait_for_round(ports, 1)
            assert min(after) >= min(before), "no peer starts again at round 0"
        until = time.monotonic() + DONE_WITHIN
        while True:  # messages that are still on their way can make the models differ more for a moment
            rounds, vectors = asyncio.run(models(ports))
            distances = (vectors - vectors.mean(dim=0)).norm(dim=1)
            are_equal = distances.max() < 0.2 * (vectors.mean(dim=0) - start).norm()
            if are_equal or time.monotonic() > until:
                break
            time.sleep(0.5)
        for process in running:
            process.send_signal(signal.SIGTERM)
        ends = [process.communicate(DONE_WITHIN) for process in running]
    assert [process.returncode for process in running] == [0, 0, 0], ends
    assert max(rounds) < 2 * min(rounds), "a restarted peer continues at the round of another peer"
    assert are_equal, f"the models are equal, except for the noise of a round: {distances}"
