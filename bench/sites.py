"""Run examples/sites.py on one machine with all data, and at four sites with Grapevine and with Flower's FedAvg.

    python bench/sites.py                             # execute the missing runs, then print the table; about seven minutes
    python bench/sites.py --rows Grapevine --again    # repeat the rows whose names contain one of these words
    python bench/sites.py --repeats 3 --insert        # three seeds for each row; write the table into bench/comparisons.md
    python bench/sites.py --table                     # execute nothing

Each site is a separate command on the loopback interface. This host should be otherwise idle. The benchmark needs the Debian package
dataset-fashion-mnist, and installs Flower into the folder `build`. A run fails if a site is quarantined.
"""

import argparse
import json
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from support import flower_port
from support.result_file import ResultFile
from support.results_page import insert
from support.runs import HERE, ROOT, Result, Run, kill, start, started
from support.tables import table

from grapevine.launch.addresses import free_address
from grapevine.security.keyring import new_keyring

EXAMPLE = ROOT / "examples" / "sites.py"
SITES, EPOCHS = 4, 3
WORKLOAD = f"--epochs {EPOCHS} --sample-ms 0.1 --slowness 1 4 1 1"
#: This site is killed after this epoch, and started again at once.
KILLED_SITE, KILLED_EPOCH = 2, 1
MAX_SECONDS = 300.0
ONE_THREAD = Run("", "")
ACCUMULATING_LOOP = """\
    for number, (x, y) in enumerate(loader, epoch * len(loader) + 1):
        (criterion(model(x), y) / {0}).backward()
        if number % {0} == 0:
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
"""


@dataclass(frozen=True, slots=True)
class Row:
    """One configuration in the table.

    Attributes:
        arguments: Arguments for the example script.
        options: Options for `grapevine run`, or None to run without Grapevine.
        rounds: FedAvg rounds per epoch, or 0 to run without Flower.
        weight: A Python expression for a site's weight in FedAvg.
        accumulates: The number of batches for each optimizer step.
        batch_sizes: Those of the sites, if they differ.
    """

    name: str
    arguments: str = ""
    options: str | None = None
    restarts: bool = False
    rounds: int = 0
    weight: str = "len(train)"
    accumulates: int = 1
    batch_sizes: tuple[int, ...] = ()

    def key(self, seed: object) -> str:
        return f"{self.name} | {WORKLOAD} | {seed}"


ROWS = [
    Row("one machine with all data"),
    Row("one machine, with the batches of four sites together", "--batch 128"),
    Row("Grapevine, `--partition own`", options=""),
    Row("Grapevine, `--compress`", options="--compress"),
    Row("Grapevine, a site is killed and restarted", options="", restarts=True),
    Row("Grapevine, `--local-steps 8`", options="--local-steps 8"),
    Row("Grapevine, the script accumulates 8 batches", options="", accumulates=8),
    Row("Grapevine, batches of 256 to 25, in proportion to the sites", options="", batch_sizes=(256, 119, 55, 25)),
    Row("Grapevine, `dpsgd`", options="--algorithm dpsgd"),
    Row("Grapevine, `matcha`", options="--algorithm matcha"),
    Row("Flower, a round in each epoch", rounds=1),
    Row("Flower, a round in each epoch, equal weights", rounds=1, weight="1"),
    Row("Flower, 28 rounds in each epoch, equal weights", rounds=28, weight="1"),
]


class RunFailed(Exception):
    pass


def while_running(processes: Sequence[subprocess.Popen[bytes]]) -> Iterator[int]:
    """Yield a counter ten times a second, until all processes have ended. Raises RunFailed."""
    for tick in range(int(10 * MAX_SECONDS)):
        if any(codes := [each.poll() for each in processes]):
            raise RunFailed(f"the exit codes are {codes}")
        if None not in codes:
            return
        yield tick
        time.sleep(0.1)
    raise RunFailed(f"it did not end within {MAX_SECONDS:g} s")


def printed(folder: Path, count: int) -> Result:
    """Return the result of the site with the lowest accuracy."""
    results: list[Result] = [json.loads((folder / f"{site}.out").read_text().splitlines()[-1]) for site in range(count)]
    return min(results, key=lambda each: each["accuracy"])


def alone(row: Row, script: Sequence[str], folder: Path) -> Result:
    with started([[sys.executable, *script]], ONE_THREAD, folder) as processes:
        list(while_running(processes))
    return {**printed(folder, 1), "bytes": 0, "lines": 0}


def bytes_sent(port: str, token: str) -> float:
    """Return the number of bytes that a peer has sent so far, or 0 if it does not answer."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/metrics", headers={"Authorization": f"Bearer {token}"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError, HTTPException), opener.open(request, timeout=5) as reply:
        return sum(map(float, re.findall(rb"\ngrapevine_neighbor_sent_bytes_total\S* (\S+)", reply.read())))
    return 0.0


def accumulating(example: str, num_batches: int) -> str:
    """Return the example with gradient accumulation, which continues across epochs."""
    first = example.index("    for x, y in loader:\n")
    loop = example[first : example.index(flower_port.STEP) + len(flower_port.STEP)]
    changed = example.replace(loop, ACCUMULATING_LOOP.format(num_batches))
    return changed.replace("given.epochs * len(loader))", f"given.epochs * len(loader) // {num_batches})")


def with_grapevine(row: Row, script: Sequence[str], folder: Path, count: int = SITES) -> Result:
    keyring, ports = new_keyring(), [free_address().rpartition(":")[2] for _ in range(count)]
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(keyring.secrets[0])
    lines = 0
    if row.accumulates > 1:
        (folder / "accumulating.py").write_text(changed := accumulating(EXAMPLE.read_text(), row.accumulates))
        script, lines = (
            [*script, "--script", "accumulating.py"],
            flower_port.changed_lines(EXAMPLE.read_text(), changed),
        )
    words = (
        f"-m grapevine run --partition own {row.options} --join {free_address()} --peers {count} --secret-file secret"
    )
    commands = [
        [sys.executable, *words.split(), "--metrics-port", port, *script, "--site", str(site)]
        for site, port in enumerate(ports)
    ]
    for command, size in zip(commands, row.batch_sizes, strict=False):
        command += ["--batch", str(size)]
    sent, must_kill = 0.0, row.restarts
    with started(commands, ONE_THREAD, folder) as processes:
        for tick in while_running(processes):
            if tick % 10 == 0:  # a peer that ends waits for the next scrape
                sent = max(sent, *(bytes_sent(port, keyring.read_tokens()[0]) for port in ports))
            if must_kill and f"epoch {KILLED_EPOCH}:" in (folder / f"{KILLED_SITE}.out").read_text():
                kill(processes[KILLED_SITE])
                processes[KILLED_SITE], must_kill = start(commands[KILLED_SITE], ONE_THREAD, folder, KILLED_SITE), False
    if must_kill or not sent:
        raise RunFailed("no site was killed" if must_kill else "the metrics have no bytes")
    for site in range(count):
        if found := re.search(r".*(is quarantined|is disputed|is outvoted).*", (folder / f"{site}.err").read_text()):
            raise RunFailed(f"an honest site was quarantined: {found[0]}")
    missing = re.findall(r"were missing .*", (folder / "0.err").read_text())
    return {**printed(folder, count), "bytes": sent, "lines": lines, "missing": missing}


def with_flower(row: Row, script: Sequence[str], folder: Path) -> Result:
    address, rounds, example = free_address(), EPOCHS * row.rounds, EXAMPLE.read_text()
    server = flower_port.SERVER.format(sites=SITES, address=address, rounds=rounds)
    (folder / "client.py").write_text(client := flower_port.client(example, address, row.rounds, row.weight))
    python = [*flower_port.ENVIRONMENT, sys.executable]
    with started([], ONE_THREAD, folder) as processes:
        processes.append(start([*python, "-c", server], ONE_THREAD, folder, SITES))
        for _ in while_running(processes):  # a client fails if the server does not listen yet
            with suppress(OSError), socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), 1):
                break
        for site in range(SITES):
            command = [*python, *script, "--script", "client.py", "--site", str(site)]
            processes.append(start(command, ONE_THREAD, folder, site))
        list(while_running(processes))
    if (folder / f"{SITES}.err").read_text().count(f"aggregate_fit: received {SITES} results") != rounds:
        raise RunFailed("some rounds lack a site")
    result, lines = printed(folder, SITES), flower_port.changed_lines(example, client + server)
    return {**result, "bytes": rounds * result["model_bytes"], "lines": lines}


def measure(row: Row, seed: int) -> Result | None:
    """Execute a run. If it fails, print the errors of its processes and return None."""
    if row.rounds:
        flower_port.install()
    execute = with_flower if row.rounds else alone if row.options is None else with_grapevine
    script = [str(HERE / "workloads" / "sites.py"), *f"{WORKLOAD} {row.arguments} --seed {seed}".split()]
    with tempfile.TemporaryDirectory() as folder:
        began = time.monotonic()
        try:
            return {**execute(row, script, Path(folder)), "whole": round(time.monotonic() - began, 1)}
        except RunFailed as error:
            errors = (each.read_text()[-1500:] for each in sorted(Path(folder).glob("*.err")))
            print(f"{row.name} failed: {error}", *errors, sep="\n", file=sys.stderr)
    return None


def cells(row: Row, saved: Mapping[str, Result]) -> list[str]:
    """Return the means of all stored seeds."""
    if not (found := [each for key, each in saved.items() if key.startswith(row.key(""))]):
        return [row.name]
    accuracy, sent = (statistics.mean(each[name] for each in found) for name in ("accuracy", "bytes"))
    seeds = f" ({', '.join(format(100 * each['accuracy'], '.1f') for each in found)})" if len(found) > 1 else ""
    return [
        row.name,
        f"{100 * accuracy:.1f} %{seeds}",
        f"{sent / 1e6:.1f} MB",
        str(found[0]["lines"]),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", default=[""], metavar="WORD", help="filter the rows by name")
    parser.add_argument("--repeats", type=int, default=1, help="number of seeds for each row")
    parser.add_argument("--again", action="store_true", help="discard the stored runs of the selected rows")
    parser.add_argument("--table", action="store_true", help="execute nothing")
    parser.add_argument("--insert", action="store_true", help="write the table into the docs")
    parser.add_argument("--out", type=Path, default=HERE / "results" / "sites.json")
    given, num_failed = parser.parse_args(), 0
    if not (rows := [row for row in ROWS if any(word in row.name for word in given.rows)]):
        parser.error("--rows: no row name contains any of these words")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the processes of the current run are killed too
    file = ResultFile(given.out, {})
    for old in [key for key in file.runs for row in rows if given.again and key.startswith(row.key(""))]:
        del file.runs[old]
    for seed in range(0 if given.table else given.repeats):
        for row in (row for row in rows if row.key(seed) not in file.runs):
            if result := measure(row, seed):
                file.add(row.key(seed), result)
                print(f"{row.name}, seed {seed}: {result}", file=sys.stderr, flush=True)
            num_failed += not result
    head = [
        "4 sites, sizes of 1 to 10, one 4x slower",
        "accuracy (seeds)",
        "a site sends",
        "changed lines",
    ]
    print(text := table(head, [cells(row, file.runs) for row in ROWS]))
    if given.insert:
        insert("sites", text)
    if num_failed:
        raise SystemExit(f"{num_failed} runs failed and are missing from the table")


if __name__ == "__main__":
    main()
