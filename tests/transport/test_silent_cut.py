"""Tests two peers on different hosts. For some seconds, all packets between them are lost, without any error.

Needs root and iproute2 for network namespaces.
"""

from __future__ import annotations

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


def test_peers_continue_alone_and_connect_again_soon_after_a_silent_cut() -> None:
    """The cut lasts 8 s. After that, TCP can wait for another 8 s before it sends again, also in a gRPC channel with default options. Peers
    must connect again within 2 s. The limit in this test is higher, for busy machines. peer/grapevine/transport/README.md has
    measurements."""
    result = run_benchmark("--seconds", "8", "--no-reference")
    for noticed, again in zip(result["noticed_seconds"], result["again_seconds"], strict=True):
        assert noticed is not None
        assert noticed < 8
        assert again is not None
        assert again < 5
