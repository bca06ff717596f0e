"""Checks the program of `grapevine run`: a Python script, or a command from PATH that is one."""

import os
import shutil
from pathlib import Path

from grapevine.system.exit_codes import ConfigError


def check_program(name: str) -> None:
    """Raise ConfigError unless Python can run this script or command."""
    path = name if os.path.isfile(name) else shutil.which(name)
    if Path(name).name.startswith("python") and not name.endswith(".py") and not os.path.isdir(name):
        raise ConfigError(f"there is no script {name}; write only the script and its arguments")
    if path is None and os.path.isdir(name):
        raise ConfigError(f"{name} is a folder, not a script")
    if path is None and not os.path.exists(name):
        raise ConfigError(f"there is no script {name}")
    if path is None or name.endswith(".py") or os.name == "nt":
        return
    try:
        with open(path, "rb") as file:
            start = file.read(1024)
    except OSError as error:
        raise ConfigError(f"can't read {path}: {error.strerror}") from None
    # If the path of Python is long, pip writes a first line for the shell, and names Python in the second one.
    first, second, *_ = *start.splitlines(), b"", b""
    is_python = b"python" in first or second.startswith(b"'''exec") or not first.startswith(b"#!")
    if b"\0" in start or not is_python:
        raise ConfigError(
            f"{path} is not a Python program; put `grapevine run` before the Python script that it starts"
        )
