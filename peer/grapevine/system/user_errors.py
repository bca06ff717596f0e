"""Describe an exception from the code of a task or a plug-in in one line, with its position in the user's files."""

import logging
import os
import re
import traceback
from typing import Final

from grapevine.system.user_code import is_user_file

log = logging.getLogger("grapevine.run")

#: A DataLoader raises the error of a worker again, with the worker's traceback in the message.
_OF_WORKER: Final = re.compile(r"Caught \w+ in DataLoader worker process \d+\.\s+Original Traceback")
_FRAME: Final = re.compile(r'^  File "(.+)", line (\d+)', re.MULTILINE)
#: The files and package folders of the loaded tasks and plug-ins. They are the user's code, even if they are installed.
_LOADED: Final[set[str]] = set()


def note_user_module(name: str, file: str | None) -> None:
    """Count the top-level module or package of this module as the user's code."""
    if file is not None and name.partition(".")[0] != "grapevine":
        top = os.sep + name.partition(".")[0] + os.sep
        _LOADED.add(file[: file.rindex(top)] + top if "." in name and top in file else file)


def describe_error(error: BaseException) -> str:
    """Return a text such as "KeyError: 'label' (/home/ada/job.py, line 13)". Log the traceback at the level debug."""
    log.debug("the traceback of the error:", exc_info=error)
    kind, text = type(error).__name__, error.msg if isinstance(error, SyntaxError) else str(error)
    if _OF_WORKER.match(text):
        last_frame = text[max((found.end() for found in _FRAME.finditer(text)), default=0) :].splitlines()[1:]
        kind, _, text = " ".join(line for line in last_frame if not line.startswith(" ")).partition(": ")
    text = " ".join(str(text).split()).rstrip(".")
    position = position_of(error)
    return (f"{kind}: {text}" if text else kind) + (f" ({position})" if position not in text else "")


def position_of(error: BaseException) -> str:
    """Return the innermost file and line of the user's code that has led to an exception or to its cause, or ""."""
    seen: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in seen:
        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(current.__traceback__)]
        if isinstance(current, SyntaxError) and current.filename and current.lineno:
            frames.append((current.filename, current.lineno))
        elif _OF_WORKER.match(text := str(current)):
            frames += [(file, int(line)) for file, line in _FRAME.findall(text)]
        for file, line in reversed(frames):
            if file.startswith(tuple(_LOADED)) or (is_user_file(file) and "grapevine_topology" not in file):
                return f"{file}, line {line}"
        seen.append(current)
        current = current.__cause__
    return ""
