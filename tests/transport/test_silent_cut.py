"""Tests two peers on different hosts. For some seconds, all packets between them are lost, without any error.

Needs root and iproute2 for network namespaces.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

BENCHMARK = Path(__file__).with_name("silent_cut.py")


pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and iproute2"),
]


def run_benchmark(*options: str) -> dict[str, Any]:
    """Run silent_cut.py. Return the JSON object that it prints."""
    with subprocess.Popen(
        [sys.executable, str(BENCHMARK), *options], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            out, err = process.communicate(timeout=110)
        except subprocess.TimeoutExpired:
            process.terminate()  # with `kill`, its peers and namespaces would remain
            out, err = process.communicate(timeout=150)
    if "Operation not permitted" in err:
        pytest.skip("the system does not allow network namespaces")
    assert process.returncode == 0, err
    result: dict[str, Any] = json.loads(out)
    return result


def test_peers_drop_their_connection_during_a_silent_cut_and_reconnect_after_it() -> None:
    """A peer that kept the dead connection would wait for TCP's retransmission backoff. test_reconnect.py checks the timers."""
    result = run_benchmark("--until-dropped", "--no-reference")
    assert None not in result["again_seconds"]
