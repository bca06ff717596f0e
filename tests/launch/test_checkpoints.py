"""Tests that a cluster of `grapevine peer` processes continues from its checkpoints after all of them were killed and started again."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.tasks.launch.test_up import DONE_WITHIN, start_command


@pytest.mark.slow
@pytest.mark.processes
def test_a_cluster_continues_after_all_its_processes_were_killed(tmp_path: Path) -> None:
    command = [
        *("peer", "--peers", "2", *(word for port in free_ports(2) for word in ("--address", f"127.0.0.1:{port}"))),
        *("--save", "none", "--metrics-port", "-1", "--chunk-seconds", "0.001"),
        *("--checkpoint", str(tmp_path), "--checkpoint-every", "0.1", "--log-level", "debug"),
    ]
    with ExitStack() as processes:
        killed = [processes.enter_context(start_command(*command, "--peer", str(peer))) for peer in range(2)]
        for process in killed:
            assert any("wrote the checkpoint" in line for line in process.stderr)
        for process in killed:
            process.send_signal(signal.SIGKILL)
            process.wait(DONE_WITHIN)
        resumed = [
            processes.enter_context(start_command(*command, "--peer", str(peer), "--max-seconds", "0.1"))
            for peer in range(2)
        ]
        for process in resumed:
            output, errors = process.communicate(DONE_WITHIN)
            assert process.returncode == 0, errors
            assert "training; it continues in round" in output, output + errors
