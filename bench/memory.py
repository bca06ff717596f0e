"""Measure the peak memory of a peer in bytes per parameter, beside a plain loop and the estimate of the plan.

    python bench/memory.py [--parameters 10e6 100e6] [--only fake cpu script up]

Three D-PSGD peers train with AdamW on IID data, each on an emulated host, so that each has two slow edges. They write checkpoints. One is
killed, and rejoins with the model of a neighbour. Then they compute the final mean. The row `up` has no slow links and no kill.

A figure is the largest peak of any peer, minus that of the same run with a tiny model. Buffers of a fixed size that only a large model
fills still count, so the figures fall with the size of the model. The peaks are sampled, except that of the fake device.
The fake device has the memory of the goal, plus FIXED_MB. With more, a peer keeps a second gradient whenever a pass outlasts its round.
The stops of checkpoints are given for an interval of 30 s. The default interval is never shorter, and grows with the stops.

It needs Linux, root, and the Debian package iproute2. 100M parameters need about 16 GB.
"""

import argparse
import json
import math
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Final

from support import slow_links
from support.runs import HERE, ROOT
from support.watched_peers import Watched, WatchedPeers

PEERS, PORT, TINY = 3, 7000, 4000
SCRIPT: Final = str(HERE / "workloads" / "square_layers.py")
GRAPEVINE: Final = (sys.executable, "-m", "grapevine")
COMMON: Final = f"--peers {PEERS} --algorithm dpsgd --metrics-port -1 --log-format json --log-level debug"
#: The default interval of checkpoints is at least this long.
DEFAULT_CHECKPOINT_SECONDS: Final = 30.0
#: The fake device also has this much room for the temporary tensors of the mixing, which do not grow with the model.
FIXED_MB: Final = 16
#: The lines of the table for each run: the title, the place of the memory, and the goal.
LINES: Final = {
    "fake": [("task on the fake device: device", "device", 21), ("the same: peak on the host", "host", 24)],
    "cpu": [("task on the CPU: peak", "host", 38)],
    "script": [("gossip script on the CPU: peak", "host", 50)],
    "up": [(f"launcher of `up` with {PEERS} peers", "host", 8)],
}


@dataclass(frozen=True, slots=True)
class Setup:
    """One run. `seconds` is the duration of a task's training, and `options` are added to those of each peer."""

    row: str
    parameters: int
    mbit: int = 0
    seconds: float = 0.0
    options: str = ""
    device_bytes: float = math.inf  # the memory of the fake device, per parameter

    def environment(self) -> list[str]:
        path = ":".join(map(str, (ROOT, ROOT / "peer", ROOT / "topology", HERE / "workloads")))
        words = ["env", f"PYTHONPATH={path}", f"PARAMETERS={self.parameters}"]
        words += ["PYTHONDONTWRITEBYTECODE=", f"FAKE_MB={self.device_bytes * self.parameters / 1e6 + FIXED_MB}"]
        return words + ["DEVICE=fake", "MALLOC_MMAP_THRESHOLD_=65536"] * (self.row == "fake")

    def command(self, peer: int) -> list[str]:
        options = f"{COMMON} --secret-file ../secret --preset lan --start-timeout 300 --checkpoint checkpoints"
        options += f" --checkpoint-every {self.seconds / 8} {self.options}"
        if self.row == "script":
            words = [*f"run --join {slow_links.address(0)}:{PORT} {options}".split(), SCRIPT, "10000"]
        else:
            options += "".join(f" --address {slow_links.address(each)}:{PORT}" for each in range(PEERS))
            options += f" --max-seconds {self.seconds} --report ../report-{peer}.json" + " --device fake" * (
                self.row == "fake"
            )
            words = f"peer --peer {peer} --task square_layers:Layers {options}".split()
        return ["env", "-C", f"host-{peer}", *self.environment(), *GRAPEVINE, *words]


@dataclass(slots=True)
class Peaks:
    """The result of a run.

    Attributes:
        measured, planned: Bytes by their place, "device" or "host".
        phases: The peak of the whole processes in each phase of the run. The phase "end" includes the rest of a task's training.
        stops: The seconds for which each checkpoint has stopped the training.
        slices: The least number of slices in which a peer's slowest edge exchanged the model. 0 if it is unknown.
    """

    measured: dict[str, int]
    planned: dict[str, int] = field(default_factory=dict)
    phases: dict[str, int] = field(default_factory=dict)
    stops: list[float] = field(default_factory=list)
    slices: int = 0


@contextmanager
def _peers(setup: Setup, keep: Path | None = None) -> Iterator[WatchedPeers]:
    with tempfile.TemporaryDirectory() as name, WatchedPeers(Path(name), 600 + 4 * setup.seconds) as peers:
        try:
            yield peers
        finally:
            if keep is not None:
                (folder := keep / f"{setup.row}-{setup.parameters}").mkdir(parents=True, exist_ok=True)
                for file in (*peers.folder.glob("*.err"), *peers.folder.glob("*.json")):
                    shutil.copy(file, folder)


def _peaks(peers: WatchedPeers) -> Peaks:
    peaks = Peaks({"host": max(each.memory.stop().peak for each in peers.started)})
    if fake := [json.loads(file.read_text()) for file in peers.folder.rglob("fake-*.json")]:
        peaks.measured = {place: max(each[place] for each in fake) for place in ("device", "host")}
    for peer in peers.started:
        if peer.events("optimizer-on-host"):
            raise SystemExit("the optimizer has left the device; raise --device-bytes")
        for phase, size in peer.memory.phases.items():
            peaks.phases[phase] = max(peaks.phases.get(phase, 0), size)
        peaks.stops += [each["stop_seconds"] for each in peer.events("checkpoint") if "stop_seconds" in each]
    peaks.planned = _planned(peers.started[0])
    reports = [json.loads(file.read_text()) for file in peers.folder.glob("report-*.json")]
    peaks.slices = int(min((each["slices_per_model"] for each in reports), default=0))
    return peaks


def _planned(peer: Watched) -> dict[str, int]:
    """Return the estimate that a peer has printed, with a join. A script prints it as text."""
    for each in peer.events("memory-plan"):
        return {"device": each["device_bytes"], "host": each["host_bytes"] + each["join_bytes"]}
    sizes = re.findall(r"([\d.]+) ([kMG])B (?:on the host|more while a peer joins)", peer.log.read_text())
    return {"host": round(sum(float(size) * 1000 ** (1 + "kMG".index(unit)) for size, unit in sizes))}


@cache
def plain_loop(row: str, parameters: int) -> Peaks:
    setup = Setup(row, parameters)
    with _peers(setup) as peers:
        peers.start([*setup.environment(), sys.executable, SCRIPT, "4"])
        peers.finish()
        return _peaks(peers)


def launcher(setup: Setup, keep: Path | None) -> Peaks:
    options = f"up --task square_layers:Layers {COMMON} --max-rounds 12 --checkpoint checkpoints {setup.options}"
    with _peers(setup, keep) as peers:
        peers.start([*setup.environment(), *GRAPEVINE, *options.split()], with_children=False)
        peers.finish()
        return Peaks(_peaks(peers).measured)


def cluster(setup: Setup, keep: Path | None) -> Peaks | None:
    """Run three peers through checkpoints, a join and the end. Return None if they end too early. With the tiny model, none is killed."""
    with slow_links.hosts(PEERS, setup.mbit) as hosts, _peers(setup, keep) as peers:

        def start(peer: int) -> Watched:
            (peers.folder / f"host-{peer}").mkdir(exist_ok=True)
            return peers.start([*hosts[peer], *setup.command(peer)])

        def passes(number: int) -> int:
            return (peers.folder / f"{number}.out").stat().st_size

        def reaches(phase: str, is_over: Callable[[], object]) -> bool:
            peers.wait(phase, lambda: is_over() or first[0].process.poll() is not None)
            return bool(is_over())

        first = [start(peer) for peer in range(PEERS)]
        reaches("start", lambda: min(map(passes, range(PEERS))) >= 5)
        has_saved = reaches("training", lambda: all(each.events("checkpoint") for each in first))
        if setup.parameters > TINY:
            peers.kill(first[-1])
            for file in peers.folder.glob(f"host-{PEERS - 1}/checkpoints/peer-*/*"):
                file.unlink()
            late = start(PEERS - 1)
            if not (has_saved and reaches("join", lambda: late.events("resumed"))):
                return None
            done = passes(PEERS)
            reaches("after the join", lambda: passes(PEERS) >= done + 6)
            if passes(PEERS) == done:
                return None
        for peer in range(PEERS):
            (peers.folder / f"host-{peer}" / "end").touch()
        peers.finish()
        return _peaks(peers)


@cache
def measure(setup: Setup, keep: Path | None) -> Peaks:
    if setup.row == "up":
        return launcher(setup, keep)
    for factor in (1, 2, 4):
        if peaks := cluster(replace(setup, seconds=factor * setup.seconds), keep):
            return peaks
        print(f"{setup.row}: {factor * setup.seconds:g} s ended before the killed peer trained again", file=sys.stderr)
    raise SystemExit("raise --seconds")


def lines(setup: Setup, keep: Path | None) -> Iterator[list[str]]:
    """Yield the cells of the table's lines for one run. Print further facts to standard error."""
    row, count, began = setup.row, setup.parameters, time.monotonic()
    found, fixed = measure(setup, keep), measure(Setup(row, TINY, seconds=3, options=setup.options), keep)

    def per_parameter(large: dict[str, int], tiny: dict[str, int], place: str) -> str:
        return f"{(large[place] - tiny.get(place, 0)) / count:.1f}" if place in large else ""

    for title, place, goal in LINES[row]:
        loops = [plain_loop("fake" if row == "fake" else "cpu", each).measured for each in (count, TINY) if row != "up"]
        plain = per_parameter(loops[0], loops[1], place) if loops else ""
        measured, planned = (
            per_parameter(found.measured, fixed.measured, place),
            per_parameter(found.planned, {}, place),
        )
        yield [title, plain, measured, planned, str(goal)]
    if found.stops:
        share = fmean(found.stops) / DEFAULT_CHECKPOINT_SECONDS
        yield ["the same: time that a checkpoint every 30 s stops the training", "", f"{100 * share:.2f} %", "", "2 %"]
    phases = ", ".join(
        f"{name} {(size - max(fixed.phases.values())) / count:.1f}" for name, size in found.phases.items()
    )
    slices = f"; at least {found.slices} slices per model" * bool(found.slices)
    print(f"{row}, {time.monotonic() - began:.0f} s; whole processes: {phases or '-'}{slices}", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", nargs="+", type=float, default=[10e6, 100e6])
    parser.add_argument("--only", nargs="+", choices=list(LINES), default=list(LINES), help="measure only these rows")
    parser.add_argument("--mbit", type=int, help="the bandwidth; by default 250 at 10M parameters, and 790 at 100M")
    parser.add_argument("--seconds", type=float, help="a task's training; by default 28 at 10M, and 127 at 100M")
    parser.add_argument("--device-bytes", type=float, default=21, help="the fake device's memory per parameter, or inf")
    parser.add_argument("--options", default="", help="further options of the peers")
    parser.add_argument("--logs", type=Path, help="keep the logs of the peers in this folder")
    given = parser.parse_args(arguments)
    if given.only != ["up"] and not slow_links.is_possible():
        raise SystemExit("emulated links need root and the package iproute2")
    print(f"| bytes per parameter, {time.strftime('%Y-%m-%d')} | parameters | plain loop | measured | plan | goal |")
    print("|---|--:|--:|--:|--:|--:|")
    for count in given.parameters:
        scale = math.sqrt(count / 10e6)
        for row in given.only:
            mbit, seconds = given.mbit or round(250 * scale), given.seconds or 17 + 1.1e-6 * count
            setup = Setup(row, int(count), mbit, seconds, given.options, given.device_bytes)
            for title, *cells in lines(setup, given.logs):
                print(f"| {title} | {count / 1e6:g}M | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the peers are killed too
    main()
