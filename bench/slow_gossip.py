"""Measure the device utilization of four D-PSGD peers with a large model on slow links, in real time.

    python bench/slow_gossip.py            # execute the runs that the result file lacks, then print the table; a minute per row

Each standalone peer has its own emulated host with a link of 100 Mbit/s, and an emulated device that needs 0.3 s for a step. The model has
10M parameters and a cheap forward pass. It is a task, or a script under `grapevine run`. The peers' metrics are read after a
warm-up, and again at the end.

The utilization is the fraction of the time in which a device computes. On a busy host a step can take longer than 0.3 s, so the table
also has the throughput: the applied samples, as a fraction of what the device could compute.

It needs root, and the Debian package iproute2. The host should be otherwise idle.
"""

import argparse
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from prometheus_client.parser import text_string_to_metric_families
from support import slow_links
from support.result_file import ResultFile
from support.runs import HERE, MBIT, ROOT, Result, Run, started

from grapevine.security.secret import read_token

PEERS, BATCH, STEP_SECONDS, START_SECONDS = 4, 16, 0.3, 180
PORT, METRICS_PORT = 7000, 7001
#: The options of each row. A name that begins with "script" selects the script.
ROWS = {
    "task": "",
    "task, `--mixing-order mix-first`": "--mixing-order mix-first",
    "script": "",
    "script, `--mixing-order mix-first`": "--mixing-order mix-first",
    "script, `--local-steps 4`": "--local-steps 4",
}
#: A program that prints the metrics of a peer. Its argument is the address, and its input is the read token.
SCRAPE = f"""
import sys
from http.client import HTTPConnection
connection = HTTPConnection(sys.argv[1], {METRICS_PORT}, timeout=30)
connection.request("GET", "/metrics", headers={{"Authorization": "Bearer " + input()}})
print(connection.getresponse().read().decode())
"""


@dataclass(frozen=True, slots=True)
class Counters:
    """A peer's totals since the start of the training. `seconds` is the sum of its computing time and its idle time."""

    seconds: float
    computing: float
    samples: float
    bytes_sent: float

    @classmethod
    def parse(cls, metrics: str) -> Counters:
        found = [sample for family in text_string_to_metric_families(metrics) for sample in family.samples]

        def total(name: str, **labels: str) -> float:
            named = (each for each in found if each.name == f"grapevine_{name}_total")
            return sum(each.value for each in named if labels.items() <= each.labels.items())

        return cls(
            total("trainer_seconds"),
            total("trainer_seconds", state="computing"),
            total("samples", fate="applied"),
            total("neighbor_sent_bytes"),
        )


def scrape(peer: int, host: Sequence[str], token: str) -> Counters:
    """Return the counters of a peer, whose host has the command prefix `host`. They are 0 if it does not answer."""
    words = [*host, sys.executable, "-S", "-c", SCRAPE, slow_links.address(peer)]
    answer = subprocess.run(words, input=token, capture_output=True, text=True, check=False)
    return Counters.parse(answer.stdout)


def rates(before: Sequence[Counters], after: Sequence[Counters]) -> Result:
    """Return each peer's `utilization`, `throughput` and sent `mbit` per second, between two readings."""
    peers = [(old, new, new.seconds - old.seconds) for old, new in zip(before, after, strict=True)]
    return {
        "utilization": [round((new.computing - old.computing) / seconds, 3) for old, new, seconds in peers],
        "throughput": [
            round((new.samples - old.samples) / BATCH * STEP_SECONDS / seconds, 3) for old, new, seconds in peers
        ],
        "mbit": [round((new.bytes_sent - old.bytes_sent) * 8e-6 / seconds, 1) for old, new, seconds in peers],
    }


def command(peer: int, row: str, parameters: int) -> list[str]:
    path = os.pathsep.join(map(str, (ROOT / "peer", ROOT / "topology", HERE / "workloads")))
    options = [
        f"--peers {PEERS} --min-peers {PEERS} --start-timeout {START_SECONDS} --secret-file secret",
        f"--algorithm dpsgd --metrics-port {METRICS_PORT} {ROWS[row]}",
    ]
    script = []
    if row.startswith("script"):
        options = [f"run --join {slow_links.address(0)}:{PORT}", *options]
        script = [str(HERE / "workloads" / "large.py"), str(BATCH), str(STEP_SECONDS)]
    else:
        options = [
            f"peer --peer {peer} --preset lan --save none",
            *(f"--address {slow_links.address(number)}:{PORT}" for number in range(PEERS)),
            f"--task large:Large --lr 0.01 --batch-size {BATCH} --chunks 1 --chunk-seconds {STEP_SECONDS}",
            *options,
        ]
    environment = ["env", f"PYTHONPATH={path}", f"PARAMETERS={parameters}"]
    return [*environment, sys.executable, "-m", "grapevine", *" ".join(options).split(), *script]


def measure(row: str, given: argparse.Namespace) -> Result:
    """Run the peers of a row, and return their `rates` after the warm-up. Exit with an error message if a peer fails."""
    with tempfile.TemporaryDirectory() as name, slow_links.hosts(PEERS, given.mbit) as hosts:
        folder, secret = Path(name), secrets.token_hex(16)
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secret)
        token = read_token(secret)
        commands = [[*host, *command(peer, row, given.parameters)] for peer, host in enumerate(hosts)]

        def failure(peer: int, what: str) -> SystemExit:
            return SystemExit(f"peer {peer} {what}:\n{(folder / f'{peer}.err').read_text()[-2000:]}")

        def read() -> list[Counters]:
            found = [scrape(peer, host, token) for peer, host in enumerate(hosts)]
            for peer, counters in enumerate(found):
                if not counters.samples:
                    raise failure(peer, "has no samples in its metrics")
            return found

        with started(commands, Run("gossip", "large.py"), folder) as processes:
            deadline = time.monotonic() + START_SECONDS
            for number, host in enumerate(hosts):
                while not scrape(number, host, token).samples and time.monotonic() < deadline:
                    for peer, process in enumerate(processes):
                        if process.poll() is not None:
                            raise failure(peer, f"has ended with exit code {process.returncode}")
                    time.sleep(1)
            time.sleep(given.warm_up)
            before = read()
            time.sleep(given.seconds)
            result = rates(before, read())
    return {**result, "load": round(os.getloadavg()[0], 1), "date": time.strftime("%Y-%m-%d")}


def table(runs: Mapping[str, Result]) -> str:
    date = max(run["date"] for run in runs.values())
    head = [f"one run each, {date}", "device utilization", "lowest of a peer", "throughput", "sent per peer"]
    lines = [f"| {' | '.join(head)} |", "|---|" + "--:|" * (len(head) - 1)]
    for name in ROWS:
        if run := runs.get(name):
            fractions = fmean(run["utilization"]), min(run["utilization"]), fmean(run["throughput"])
            lines.append(f"| {name} | {' | '.join(f'{x:.2f}' for x in fractions)} | {fmean(run['mbit']):.0f} Mbit/s |")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "results" / "slow_gossip.json", help="use a new file to measure again"
    )
    parser.add_argument("--only", nargs="+", choices=list(ROWS), default=list(ROWS), help="execute only these rows")
    parser.add_argument("--again", action="store_true", help="replace the stored runs of these rows")
    parser.add_argument("--parameters", type=int, default=10_000_000)
    parser.add_argument("--mbit", type=int, default=MBIT)
    parser.add_argument("--warm-up", type=float, default=15.0, help="seconds from the first step to the measurement")
    parser.add_argument("--seconds", type=float, default=35.0, help="the duration of the measurement")
    given = parser.parse_args(arguments)
    file = ResultFile(given.out, {name: getattr(given, name) for name in ("parameters", "mbit", "warm_up", "seconds")})
    for name in given.only:
        if given.again or name not in file.runs:
            if not slow_links.is_possible():
                raise SystemExit("this benchmark needs root and the Debian package iproute2")
            file.add(name, measure(name, given))
            print(f"{name}: {file.runs[name]}", flush=True)
    print(table(file.runs))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    main()
