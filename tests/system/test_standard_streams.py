"""Tests commands that are started without standard streams, as some schedulers do, or with an encoding that lacks characters."""

import os
import subprocess
import sys

import pytest

#: Opens a file, as libraries do, and prints its number and those that a child process has.
PROGRAM = """
import os, subprocess, sys
from grapevine.system import own_process
own_process.repair_streams()
opened = os.open(os.devnull, os.O_RDONLY)
child = subprocess.run(["sh", "-c", "test -e /dev/fd/0 && test -e /dev/fd/1 && test -e /dev/fd/2"])
print("a line")
print("a line", file=sys.stderr)
sys.stdin.read()
os.write(int(sys.argv[1]), f"{opened > 2} {child.returncode}".encode())
"""


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_standard_streams_are_replaced(closed: str) -> None:
    reader, writer = os.pipe()
    with open(reader) as result:
        command = ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, "-c", PROGRAM, str(writer)]
        subprocess.run(command, check=True, pass_fds=[writer], stdin=subprocess.DEVNULL, capture_output=True)
        os.close(writer)
        assert result.read() == "True 0"


def test_a_stream_prints_characters_that_its_encoding_lacks() -> None:
    program = (
        "from grapevine.system import own_process\nown_process.repair_streams()\nprint('wrote /home/Jürgen/модель')"
    )
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, check=True)
    assert done.stdout.decode("latin-1").startswith("wrote /home/Jürgen/\\u043c")
