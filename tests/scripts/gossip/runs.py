"""Starts train.py with a gossip algorithm, and reads what it prints."""

import re
from pathlib import Path
from typing import Final

from tests.scripts.machines import Start

TRAIN: Final = str(Path(__file__).with_name("train.py"))
RECORDING: Final = str(Path(__file__).parents[1] / "programs" / "recording.py")
QUIET: Final = ("--metrics-port", "-1")


def run_local(
    machine: Start, folder: Path, count: int, options: str, arguments: str = "", script: str = TRAIN, code: int = 0
) -> list[str]:
    """Run so many processes to their end, and return the output of each one."""
    words = ["run", *QUIET, "--local", str(count), "--log-dir", "logs", *options.split()]
    machine(*words, script, "site={peer}", *arguments.split()).finish(code)
    return [(folder / "logs" / f"peer-{number}.log").read_text() for number in range(count)]


def recorded(path: Path) -> dict[str, list[bytes]]:
    """Return the messages that RECORDING has written to a file, by their kind."""
    sent: dict[str, list[bytes]] = {"control": [], "vector": [], "snapshot": []}
    for line in path.read_text().splitlines():
        kind, _, data = line.partition(" ")
        sent[kind].append(bytes.fromhex(data))
    return sent


def printed(name: str, output: str) -> float:
    found = re.search(rf"^{name} (\S+)$", output, re.MULTILINE)
    assert found, output
    return float(found[1])


def samples(output: str) -> list[int]:
    """Return the size of each batch that the script has got."""
    return [*map(int, re.findall(r"^step \d+ samples (\d+)$", output, re.MULTILINE))]


def check_same_model(outputs: list[str], error: float = 0.3) -> None:
    """Check that all scripts have ended with the same bits, and have learned most of the function. The first model has an error of 1."""
    assert len({printed("weights", each) for each in outputs}) == 1, "\n".join(outputs)
    assert all(printed("error", each) < error for each in outputs), "\n".join(outputs)
