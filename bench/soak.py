"""Inject faults into a cluster of real processes, and measure which fraction of the possible throughput remains.

    python bench/soak.py [--seconds 600] [--every 15] [--faults kill] [--peers 8] [--seed 0] [--algorithm dpsgd]

Every `--every` seconds, a fault occurs at a random peer:
    kill     SIGKILL; the peer restarts immediately
    restart  SIGTERM; the peer restarts after its process has ended
    pause    SIGSTOP, and SIGCONT after 1 to 10 seconds
    cut      all connections to the peer are closed, and new ones are refused for 1 to 10 seconds

The measurement starts when all peers listen. A process can compute from the moment when it listens until its end, except during a pause.
Its speed is that of the emulated device. The result is the fraction of these possible samples that are in the model. A second result also
counts the time in which a process starts, imports PyTorch and loads its data, as if it could compute in this time too.

The exit code is 1 if the first fraction is below `--goal`, if the mean model misses the target loss, or if a peer fails.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from grapevine.options.config import Config, validated
from grapevine.security.keyring import Keyring, new_keyring
from grapevine.security.secret import VARIABLE
from grapevine.training.evaluate import Evaluator
from grapevine.training.loading import load_task
from grapevine.training.model.flat import FlatModel
from grapevine.training.model.replica import Replica
from grapevine.training.task import build_model
from grapevine.transport.client import PeerClient, PeerUnreachable

FAULTS = ("kill", "restart", "pause", "cut")
#: The longest times, in seconds, for the start of a process and for its end after SIGTERM.
START_SECONDS, END_SECONDS = 120.0, 60.0


class Proxy:
    """A TCP proxy in front of a peer, with which the benchmark can interrupt the connections of this peer. The other peers connect to
    `port`, and the peer itself listens on `peer_port`."""

    def __init__(self) -> None:
        self.port = self.peer_port = 0
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.StreamWriter] = set()

    async def open(self) -> None:
        """Choose both ports, and start to forward connections."""
        self.port, self.peer_port = free_port(), free_port()
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port, reuse_address=True)

    async def cut(self, seconds: float) -> None:
        """Close all connections and refuse new ones for some seconds."""
        self.close()
        await asyncio.sleep(seconds)
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port, reuse_address=True)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for writer in self._open:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            peer_reader, peer_writer = await asyncio.open_connection("127.0.0.1", self.peer_port)
        except OSError:
            writer.transport.abort()
            return
        ends = {writer, peer_writer}
        self._open |= ends
        copies = [asyncio.create_task(_copy(reader, peer_writer)), asyncio.create_task(_copy(peer_reader, writer))]
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        for end in ends:
            end.transport.abort()
        await asyncio.gather(*copies, return_exceptions=True)
        self._open -= ends


def free_port() -> int:
    """Return a free port below 32768. The system uses higher ports for outgoing connections, so none of them takes this port while the peer
    restarts."""
    while True:
        port = random.randrange(20_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


class Machine:
    """One emulated host. It runs one peer process at a time, and restarts it after a fault.

    Attributes:
        samples: Samples contributed by its processes that have ended.
        computing_seconds: How long these processes were able to compute.
        running_seconds: `computing_seconds` plus their startup time.
        begin: When the measurement started.
    """

    def __init__(self, slot: int, command: list[str], folder: Path, keyring: Keyring, proxy: Proxy) -> None:
        self.slot = slot
        self.proxy = proxy
        self.samples = 0
        self.begin = 0.0
        self.computing_seconds = self.running_seconds = 0.0
        self.failures: list[str] = []
        self._folder = folder
        self._keyring = keyring
        self._command = [*command, "--peer", str(slot), "--listen", f"127.0.0.1:{proxy.peer_port}"]
        self._process: asyncio.subprocess.Process | None = None
        self._listening: asyncio.Future[float] | None = None
        self._started_at = self._paused_seconds = 0.0
        self._log: asyncio.Task[None] | None = None

    @property
    def model(self) -> Path:
        return self._folder / f"model-{self.slot}.safetensors"

    @property
    def report(self) -> Path:
        return self._folder / f"report-{self.slot}.json"

    async def start(self) -> None:
        """Start a process, and wait until it listens."""
        files = ["--save", str(self.model), "--report", str(self.report)]
        self._started_at, self._paused_seconds = time.monotonic(), 0.0
        self._process = await asyncio.create_subprocess_exec(
            *self._command, *files, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
        )
        self._listening = asyncio.get_running_loop().create_future()
        self._log = asyncio.create_task(self._read_log(self._process))
        async with asyncio.timeout(START_SECONDS):
            await asyncio.wait((self._listening, self._log), return_when=asyncio.FIRST_COMPLETED)

    async def kill(self) -> None:
        """Kill the process with SIGKILL. Immediately before that, request from it how many samples it has contributed, because it writes no
        report."""
        client = PeerClient(f"127.0.0.1:{self.proxy.peer_port}", self._keyring.credentials())
        with contextlib.suppress(PeerUnreachable):  # the process does not listen yet, so it has no samples
            self.samples += (await client.status()).samples
        await client.close()
        await self._end(signal.SIGKILL)

    async def stop(self) -> None:
        """End the process with SIGTERM. Then read from its report how many samples it has contributed."""
        self.report.unlink(missing_ok=True)
        code = await self._end(signal.SIGTERM)
        if code or not self.report.exists():
            self.failures.append(f"peer {self.slot} ended with exit code {code}")
        else:
            self.samples += json.loads(self.report.read_text())["samples"]

    async def pause(self, seconds: float) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        self._process.send_signal(signal.SIGCONT)
        self._paused_seconds += seconds

    async def _end(self, sign: signal.Signals) -> int:
        process, listening = self._process, self._listening
        assert process is not None
        assert listening is not None
        assert self._log is not None
        now = time.monotonic()
        if process.returncode is None:
            process.send_signal(sign)
        else:
            self.failures.append(f"peer {self.slot} ended unexpectedly with exit code {process.returncode}")
        self.running_seconds += now - max(self._started_at, self.begin) - self._paused_seconds
        if listening.done():
            self.computing_seconds += now - max(listening.result(), self.begin) - self._paused_seconds
        async with asyncio.timeout(END_SECONDS):
            code = await process.wait()
            await self._log
        return code

    async def _read_log(self, process: asyncio.subprocess.Process) -> None:
        assert process.stderr is not None
        assert self._listening is not None
        async for line in process.stderr:
            try:
                entry: dict[str, Any] = json.loads(line)
            except ValueError:
                entry = {"event": "", "message": line.decode(errors="replace").rstrip()}
            if entry["event"] == "listening":
                self._listening.set_result(time.monotonic())
            if entry["event"] == "failed":
                self.failures.append(f"peer {self.slot}: {entry['message']}")


@contextlib.asynccontextmanager
async def cluster(given: argparse.Namespace, config: Config, folder: Path) -> AsyncIterator[list[Machine]]:
    """Start all peers, each as a process `grapevine peer`, and stop them at the end of the `with` block."""
    keyring = new_keyring()
    os.environ[VARIABLE] = keyring.secrets[0]
    proxies = [Proxy() for _ in range(given.peers)]
    for proxy in proxies:
        await proxy.open()
    command = [sys.executable, "-m", "grapevine", "peer", "--log-format", "json", "--metrics-port", "-1"]
    for name in ("peers", "algorithm", "lr", "chunk_seconds", "chunks", "batch_size", "seed"):
        command += [f"--{name.replace('_', '-')}", str(getattr(config, name))]
    for proxy in proxies:
        command += ["--address", f"127.0.0.1:{proxy.port}"]
    machines = [Machine(slot, command, folder, keyring, proxy) for slot, proxy in enumerate(proxies)]
    try:
        await asyncio.gather(*(machine.start() for machine in machines))
        for machine in machines:
            machine.begin = time.monotonic()
        yield machines
    finally:
        for machine in machines:
            process = machine._process
            if process is not None and process.returncode is None:
                process.kill()
                await process.wait()
            machine.proxy.close()


async def inject(machine: Machine, fault: str, rng: random.Random) -> None:
    """Inject one of FAULTS at a peer, and wait until the fault is over."""
    seconds = rng.uniform(1.0, 10.0)
    if fault == "pause":
        await machine.pause(seconds)
    elif fault == "cut":
        await machine.proxy.cut(seconds)
    else:
        await (machine.kill if fault == "kill" else machine.stop)()
        await machine.start()


async def soak(given: argparse.Namespace, config: Config, folder: Path) -> tuple[list[Machine], Counter[str]]:
    """Train for the given time, and inject faults. Return the hosts, and how often each fault has occurred."""
    rng, counts, current = random.Random(given.seed), Counter[str](), dict[int, asyncio.Task[None]]()
    async with cluster(given, config, folder) as machines:
        until = time.monotonic() + given.seconds
        while time.monotonic() + given.every < until:
            await asyncio.sleep(given.every)
            free = [slot for slot in range(given.peers) if slot not in current or current[slot].done()]
            slot, fault = rng.choice(free), rng.choice(given.faults)
            print(f"{given.seconds - until + time.monotonic():5.0f} s  {fault} peer {slot}", flush=True)
            counts[fault] += 1
            if slot in current:
                current[slot].result()
            current[slot] = asyncio.create_task(inject(machines[slot], fault, rng))
        await asyncio.sleep(max(until - time.monotonic(), 0.0))
        await asyncio.gather(*current.values())
        await asyncio.gather(*(machine.stop() for machine in machines))
    return machines, counts


def final_loss(machines: list[Machine], config: Config) -> float:
    """Return the loss of the mean of all saved models. Some may be missing, because a process that ends before its first round saves no
    model."""
    task = load_task(config.task)
    models = [load_file(machine.model) for machine in machines if machine.model.exists()]
    mean = FlatModel(build_model(task, config.seed))
    mean.module.load_state_dict({name: torch.stack([saved[name] for saved in models]).mean(0) for name in models[0]})
    return Evaluator(Replica(task, config.seed), config.eval_samples).loss(mean.vector)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--every", type=float, default=15.0, help="seconds between two faults")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=["kill"])
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--algorithm", default="dpsgd")
    parser.add_argument("--chunk-seconds", type=float, default=0.1)
    parser.add_argument("--target-loss", type=float, default=0.1)
    parser.add_argument("--goal", type=float, default=0.95, help="minimum fraction of the possible samples")
    given = parser.parse_args()
    config = validated(
        {
            "peers": given.peers,
            "algorithm": given.algorithm,
            "seed": given.seed,
            "chunk_seconds": given.chunk_seconds,
            "lr": 0.3,
        }
    )
    with tempfile.TemporaryDirectory(prefix="grapevine-soak-") as folder:
        machines, counts = asyncio.run(soak(given, config, Path(folder)))
        failures = [failure for machine in machines for failure in machine.failures]
        loss = final_loss(machines, config) if not failures else float("nan")
    samples = sum(machine.samples for machine in machines)
    speed = config.chunk_samples / config.chunk_seconds
    possible = speed * sum(machine.computing_seconds for machine in machines)
    with_start = speed * sum(machine.running_seconds for machine in machines)
    print(f"\n{given.peers} peers, {given.algorithm}, {given.seconds:g} s, faults: {dict(counts)}")
    print(f"samples in updates                          {samples:10,}")
    print(f"fraction of the possible samples            {samples / possible:10.1%}  (goal: {given.goal:.0%})")
    print(f"the same, with the start of the processes   {samples / with_start:10.1%}")
    print(f"loss of the mean model                      {loss:10.4f}  (target: {given.target_loss:g})")
    for failure in failures:
        print(failure)
    return 0 if samples >= given.goal * possible and loss <= given.target_loss and not failures else 1


if __name__ == "__main__":
    sys.exit(main())
