"""Tests that programs of the user find the same names in `status --json`, in `/state`, in the metrics and in the report.

The expected names are in the files beside this one. If they must change, run these tests with WRITE_SEEN=1, and look at the difference.
"""

import json
import os
import re
import signal
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pytest

from tests.conftest import Grapevine
from tests.ports import free_ports
from tests.tasks.launch.test_up import metrics_of, start_command, wait_for

HOME: Final = Path(__file__).parent
NUMBERS: Final = re.compile(r"^\d+$")
#: So often the names are read again, because some appear later than others.
MAX_READ: Final = 200

Names = dict[str, set[str]]


def paths(value: Any, path: str = "") -> Iterator[str]:
    """Yield all names in a JSON value, each with the names on the way to it. A number that is a name becomes a star."""
    if isinstance(value, dict):
        for name, inner in value.items():
            inner_path = f"{path}.{'*' if NUMBERS.match(name) else name}"
            yield inner_path
            yield from paths(inner, inner_path)
    elif isinstance(value, list):
        for inner in value:
            yield from paths(inner, f"{path}[]")


def metrics(text: str) -> Iterator[str]:
    """Yield the name, the labels, the type and the description of each metric."""
    for name, about, kind in re.findall(r"^# HELP (\S+) (.+)\n# TYPE \S+ (\S+)$", text, re.MULTILINE):
        series = re.findall(rf"^{name}(?:_bucket|_sum|_count)?\{{(.+)\}} \S+$", text, re.MULTILINE)
        labels = sorted({*re.findall(r'(\w+)="', " ".join(series))})
        yield f"{name} ({kind}; {', '.join(labels)}): {about}"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["dpsgd", pytest.param("relay", marks=pytest.mark.nightly), "shared-batch"])
def test_the_names_that_other_programs_read(algorithm: str, grapevine: Grapevine, tmp_path: Path) -> None:
    *ports, metrics_port = free_ports(3)
    words = [
        "peer",
        "--peers",
        "2",
        "--algorithm",
        algorithm,
        "--chunk-seconds",
        "0.005",
        "--eval-steps",
        "10",
    ]
    for port in ports:
        words += ["--address", f"127.0.0.1:{port}"]
    file = HOME / f"{algorithm}.json"
    known = (
        {} if "WRITE_SEEN" in os.environ else {kind: {*names} for kind, names in json.loads(file.read_text()).items()}
    )
    found: Names = {"status": set(), "state": set(), "metrics": set()}
    report = tmp_path / "report.json"
    with (
        start_command(*words, "--peer", "0", "--metrics-port", str(metrics_port), "--report", str(report)) as zero,
        start_command(*words, "--peer", "1", "--metrics-port", "-1"),
    ):
        wait_for(zero, "training")
        for _ in range(MAX_READ):
            time.sleep(0.2)
            status = grapevine("status", f"127.0.0.1:{ports[0]}", "--json")
            found["status"] |= {*paths(json.loads(status.out))}
            with closing(urllib.request.urlopen(f"http://127.0.0.1:{metrics_port}/state", timeout=10)) as state:
                found["state"] |= {*paths(json.load(state))}
            found["metrics"] |= {*metrics(metrics_of(metrics_port))}
            if found.items() <= known.items():
                break
        zero.send_signal(signal.SIGINT)
        out, err = zero.communicate(timeout=150)
        assert zero.returncode == 0, out + err
    found["report"] = {*paths(json.loads(report.read_text()))}
    if "WRITE_SEEN" in os.environ:
        file.write_text(json.dumps({kind: sorted(names) for kind, names in found.items()}, indent=1) + "\n")
        return
    assert found == known
