"""Tests that the processes of a task hash strings alike, and that no command line keeps a secret."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from grapevine.system.restart import invitation_in

#: Replaces the first library that the command line imports, and ends the command there.
PROBE = "import os; print(os.environ.get('PYTHONHASHSEED'), hash('word'), flush=True); os._exit(0)"


def output(folder: Path, *command: str, probe: str = PROBE, **variables: str) -> str:
    (folder / "typer.py").write_text(probe)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    environment["PYTHONPATH"] = os.pathsep.join([str(folder), *sys.path])
    return subprocess.check_output(command, env=environment | variables, text=True, timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "peer", "join", "simulate", "compare", "export"])
def test_the_commands_of_tasks_have_a_fixed_hash_seed(tmp_path: Path, command: str) -> None:
    expected = output(tmp_path, sys.executable, "-c", PROBE, PYTHONHASHSEED="0")
    assert output(tmp_path, sys.executable, "-P", "-m", "grapevine", command) == expected


@pytest.mark.parametrize(("given", "used"), [("", "0"), ("7", "7"), ("random", "random")])
def test_the_hash_seed_of_the_user_wins(tmp_path: Path, given: str, used: str) -> None:
    program = str(Path(sys.executable).with_name("grapevine"))
    assert output(tmp_path, program, "up", PYTHONHASHSEED=given).split()[0] == used


def test_a_program_that_calls_the_command_line_is_not_restarted(tmp_path: Path) -> None:
    assert output(tmp_path, sys.executable, "-c", "import grapevine.__main__", "up").startswith("None ")


SECRET = "kZ3/only-for-this-test-0123456789abcdefghij"
#: Prints whether the command line, the arguments and the environment have the secret, and then the invitation.
SECRET_PROBE = f"""
import os, sys
from grapevine.system.restart import as_typed
print([{SECRET!r} in str(each) for each in (open("/proc/self/cmdline").read(), sys.argv, os.environ)])
print(as_typed(sys.argv[-1]), flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["join --task job.py", "export", "status --json", "top", "evict --all", "invite"])
def test_the_secret_of_an_invitation_leaves_the_command_line(tmp_path: Path, command: str) -> None:
    program, invitation = str(Path(sys.executable).with_name("grapevine")), f"[::1]:7000/{SECRET}"
    start = [program] if " " in command else [sys.executable, "-P", "-m", "grapevine"]
    printed = output(tmp_path, *start, *command.split(), invitation, probe=SECRET_PROBE)
    assert printed.splitlines() == ["[False, False, False]", invitation]


@pytest.mark.parametrize(
    ("line", "invitation"),
    [
        ("join --store minio:9000/bucket host:7000/key", "host:7000/key"),
        ("join host:7000 --store minio:9000/bucket", ""),
        ("join --store=minio:9000/bucket `host:7000/key`.", "`host:7000/key`."),
        ("export checkpoints --save at-12:30/model", ""),
    ],
)
def test_other_arguments_are_no_invitation(line: str, invitation: str) -> None:
    assert invitation_in(line.split()) == invitation
