"""Tests docker/grapevine.service without running systemd."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from grapevine.options.config import Config, flag
from grapevine.system.exit_codes import ExitCode
from grapevine.system.stopping import EXIT_SECONDS

UNIT = Path(__file__).parents[2] / "docker" / "grapevine.service"
SETTINGS = dict(re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs the Debian package systemd")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    (unit := tmp_path / UNIT.name).write_text(UNIT.read_text().replace("/opt/grapevine", sys.prefix))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert UNIT.name not in done.stderr, "an invalid setting causes only a warning"


def test_the_command_has_valid_options_and_checkpoints() -> None:
    used = set(re.findall(r"--[\w-]+", SETTINGS["ExecStart"]))
    assert {"--checkpoint"} <= used <= {"--config", *map(flag, Config.model_fields)}


def test_systemd_waits_for_the_deadline_of_the_peer() -> None:
    assert float(SETTINGS["TimeoutStopSec"]) > EXIT_SECONDS


def test_a_final_outcome_causes_no_restart() -> None:
    final = {ExitCode.CONFIG, ExitCode.NONFINITE, ExitCode.INCOMPLETE, ExitCode.EVICTED}
    assert SETTINGS["Restart"] == "on-failure"
    assert set(map(int, SETTINGS["RestartPreventExitStatus"].split())) == final
