"""Executes real runs of bench/language_model.py side by side on emulated hosts, and evaluates their snapshots afterwards."""

import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean

import torch
from workloads.language.device import INTERVALS
from workloads.language.model import BATCH, PEERS, SLOWNESS, held_out_loss, windows

from support import slow_links
from support.language_contenders import ROUND_TRIP_SECONDS, STEP_SECONDS, Contender, Settings
from support.runs import Result, Run, kill, start

HEALTHY, NON_IID, FAULTS = "healthy", "non-iid", "faults"
UNEVEN, UNEVEN_FAST = "uneven", "uneven-fast"
#: The peers that are SLOWNESS times slower, by scenario.
SLOW_PEERS = {FAULTS: range(1, 2), UNEVEN: range(1, PEERS), UNEVEN_FAST: range(1, PEERS)}
VICTIM = 3
#: The fraction of a run after which the victim is killed.
KILLED_AFTER = 0.4
START_SECONDS = 300.0
#: The burst of a link is two packets, so that even a small message takes its time. Its queue holds about 50 packets.
BURST_BYTES, QUEUE_MS = 3200, 200


class RunFailed(Exception):
    """A peer has ended, or a run has missed its deadline."""


@dataclass(slots=True)
class Cluster:
    """The peers of one run.

    Attributes:
        scenario: With FAULTS, one peer is a straggler, and another one is killed. With NON_IID, each peer has the speeches of one era.
            With UNEVEN and UNEVEN_FAST, all peers but the first are slow.
    """

    name: str
    contender: Contender
    settings: Settings
    scenario: str
    seed: int
    seconds: float
    folder: Path = field(init=False)
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    @property
    def has_faults(self) -> bool:
        return self.scenario == FAULTS

    @property
    def batch_size(self) -> int:
        return int(self.settings.get("batch_size", BATCH))

    @property
    def survivors(self) -> list[int]:
        return [peer for peer in range(self.contender.peers) if not (self.has_faults and peer == VICTIM)]

    def step_seconds(self, peer: int) -> float:
        """Return how long a peer needs for BATCH samples."""
        return STEP_SECONDS * BATCH / self.batch_size * (SLOWNESS if peer in SLOW_PEERS.get(self.scenario, ()) else 1)

    def start(self, hosts: Sequence[list[str]], addresses: Sequence[str], logs: Path, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.folder / "secret").touch(0o600)
        (self.folder / "secret").write_text(secrets.token_hex(16))
        is_iid = self.scenario != NON_IID
        for peer, host in enumerate(hosts[: self.contender.peers]):
            slow_links.limit(host, self.contender.mbit, BURST_BYTES, QUEUE_MS)
            device = {"folder": str(self.folder), "peer": peer, "seed": self.seed, "seconds": self.seconds}
            variables = [
                f"DEVICE={json.dumps({**device, 'step_seconds': self.step_seconds(peer), 'is_iid': is_iid})}",
                f"GLOO_SOCKET_IFNAME={slow_links.INTERFACE}",
                "no_proxy=*",
                f"TMPDIR={self.folder}",
                "HIVEMIND_MEMORY_SHARING_STRATEGY=file_descriptor",  # shared files would remain after a kill
            ]
            command = [*host, "env", *variables, *self.contender.command(peer, addresses, self.settings, is_iid)]
            self.processes.append(start(command, Run(self.name, ""), self.folder, peer))
            stack.callback(shutil.copy, self.folder / f"{peer}.err", logs / f"{self.name}, peer {peer}.log")
            stack.callback(kill, self.processes[-1])

    def elapsed(self) -> float:
        """Return the seconds since the first optimizer step, or 0 before it."""
        return time.time() - began.stat().st_mtime if (began := self.folder / "began").exists() else 0.0

    def is_ready(self) -> bool:
        self._check()
        return all((self.folder / f"ready-{peer}").exists() for peer in range(self.contender.peers))

    def advance(self) -> bool:
        """Kill the victim when its time has come. Return whether all survivors have saved their last snapshot."""
        self._check()
        if self.has_faults and self.elapsed() > KILLED_AFTER * self.seconds and not self.processes[VICTIM].returncode:
            kill(self.processes[VICTIM])
        return all(self._snapshot(peer, INTERVALS).exists() for peer in self.survivors)

    def _check(self) -> None:
        for peer in self.survivors:
            if (code := self.processes[peer].poll()) is not None:
                errors = (self.folder / f"{peer}.err").read_text()[-2000:]
                raise RunFailed(f"{self.name}: peer {peer} has ended with exit code {code}:\n{errors}")

    def _snapshot(self, peer: int, number: int) -> Path:
        return self.folder / f"snapshot-{peer}-{number}.pt"

    def evaluate(self) -> Result:
        """Return peer 0's `curve` of (seconds, steps, loss), and the survivors' final `losses`, `mean_loss` and `utilization`."""
        paths = (self._snapshot(0, number) for number in range(INTERVALS + 1))
        snapshots = (torch.load(path) for path in paths if path.exists())
        last = {peer: torch.load(self._snapshot(peer, INTERVALS)) for peer in self.survivors}
        return {
            "date": time.strftime("%Y-%m-%d"),
            "settings": dict(self.settings),
            "losses": [held_out_loss(vector) for _, _, vector in last.values()],
            "mean_loss": held_out_loss(torch.stack([vector for _, _, vector in last.values()]).mean(0)),
            "utilization": [
                round(samples / BATCH * self.step_seconds(peer) / seconds, 3)
                for peer, (seconds, samples, _) in last.items()
            ],
            "curve": [
                (round(at, 1), samples // self.batch_size, held_out_loss(vector)) for at, samples, vector in snapshots
            ],
        }

    def sent_bytes(self) -> float:
        """Return the mean number of bytes that the hosts of the survivors have sent, including all headers."""
        texts = (Path(f"/proc/{self.processes[peer].pid}/net/dev").read_text() for peer in self.survivors)
        return fmean(int(text.partition(f"{slow_links.INTERFACE}:")[2].split()[8]) for text in texts)


def waves(clusters: Sequence[Cluster], cores: float) -> list[list[Cluster]]:
    """Group the clusters that run at the same time. Each joins the first group in which it fits into this many cores."""
    groups: list[list[Cluster]] = []
    for cluster in clusters:
        for group in groups:
            if sum(each.contender.cores for each in (*group, cluster)) <= cores:
                group.append(cluster)
                break
        else:
            groups.append([cluster])
    return groups


def wait_until(condition: Callable[[], bool], seconds: float, what: str) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise RunFailed(f"the runs did not {what} within {seconds:.0f} s")
        time.sleep(0.1)


def cpu_seconds() -> float:
    """Return the CPU time that all processes of this computer have used."""
    user, nice, system, _, _, interrupts, soft_interrupts = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")


def execute(clusters: Sequence[Cluster], logs: Path) -> list[Result]:
    """Run the clusters at the same time, each on its own hosts. Raise RunFailed if a peer fails.

    Besides the values of `Cluster.evaluate`, a result has the sent `mbit` per second and host, and the computer's `busy_cores`.
    """
    windows()
    torch.set_num_threads(1)  # each cluster has a thread for its evaluation
    logs.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        hosts = stack.enter_context(slow_links.hosts(PEERS * len(clusters), 0, ROUND_TRIP_SECONDS))
        for first, cluster in zip(range(0, len(hosts), PEERS), clusters, strict=True):
            addresses = [slow_links.address(first + peer) for peer in range(cluster.contender.peers)]
            cluster.start(hosts[first:], addresses, logs, stack)
        wait_until(lambda: all(cluster.is_ready() for cluster in clusters), START_SECONDS, "start")
        for cluster in clusters:
            (cluster.folder / "go").touch()
        began, cpu_before = time.monotonic(), cpu_seconds()
        limit = START_SECONDS + clusters[0].seconds
        wait_until(lambda: sum(cluster.advance() for cluster in clusters) == len(clusters), limit, "end")
        busy_cores = round((cpu_seconds() - cpu_before) / (time.monotonic() - began), 2)
        mbits = [round(cluster.sent_bytes() * 8e-6 / cluster.elapsed(), 2) for cluster in clusters]
        for process in (process for cluster in clusters for process in cluster.processes):
            kill(process)
        with ThreadPoolExecutor() as pool:
            results = zip(pool.map(Cluster.evaluate, clusters), mbits, strict=True)
            return [{"busy_cores": busy_cores, "mbit": mbit, **result} for result, mbit in results]
