"""`grapevine run` starts its scripts before it loads the daemon, and does not wait at its end."""

import subprocess
import sys
from pathlib import Path

import pytest

from grapevine.launch.addresses import free_address
from grapevine.scripts.launch.local import worker_warnings

#: Runs the command until it starts its first script, and prints the modules that it has imported.
UNTIL_FIRST_SCRIPT = """
import sys

def see(event, arguments):
    if event == "subprocess.Popen" and "script_process" in str(arguments[1]):
        print(*sys.modules)
        sys.exit(0)

sys.addaudithook(see)
from grapevine.__main__ import main
main()
"""
SLOW = {"torch", "grpc", "scipy", "matplotlib", "google.protobuf", "prometheus_client", "grapevine.daemon"}
SLOW |= {"cryptography.x509", "grapevine.cli.app", "grapevine.scripts.launch.ssh.launcher"}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "options", ["--local 2", "--join {}", "--local 2 --checkpoint saved --compress", "--local 2 --algorithm dpsgd"]
)
def test_the_scripts_start_before_the_slow_imports(tmp_path: Path, options: str) -> None:
    (tmp_path / "train.py").touch()
    words = [sys.executable, "-c", UNTIL_FIRST_SCRIPT, "run", *options.format(free_address()).split(), "train.py"]
    modules = set(subprocess.check_output(words, cwd=tmp_path, text=True, timeout=120).split())
    assert "grapevine.scripts.launch.local.processes" in modules
    assert not modules & SLOW


def test_the_end_does_not_wait_for_a_warning_of_the_first_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notices: list[str] = []
    monkeypatch.setattr(worker_warnings, "SAME_WARNING_SECONDS", 3600.0)
    monkeypatch.setattr(worker_warnings, "print_notice", notices.append)
    warnings = worker_warnings.Warnings(tmp_path)
    warnings.path_of(0).write_text('"common"\n')
    warnings.path_of(1).write_text('"common"\n"late"\n')
    warnings.see(1)
    warnings.finish()
    assert notices == ["process 1 warns: late"]
