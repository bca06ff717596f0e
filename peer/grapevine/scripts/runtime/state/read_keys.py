"""Identifies the call site of a tensor read, such as `item()`, consistently across peers and Python versions.

A key is a checksum of the statement's text and of the names of the calling functions. It leaves out what differs between versions:

- The versions attribute some operations to different lines of a statement, such as those in an f-string.
- The functions of the standard library change."""

import linecache
import sys
import tokenize
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import FrameType
from typing import Final, Literal
from zlib import crc32

from grapevine.system.user_code import origin_of

OPTIMIZER: Final = "torch.optim.optimizer"
#: Reads in these modules do not affect the script's control flow.
IGNORED: Final = ("grapevine.", OPTIMIZER, "torch._", "safetensors")
#: A key contains the names of this many functions.
NUM_CALLERS: Final = 8


def module_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__") or ""


def callers(frame: FrameType | None = None) -> Iterator[FrameType]:
    """Yield a frame and those that have called it, the innermost first. By default, yield the callers of the code that iterates."""
    frame = frame or sys._getframe(1).f_back
    while frame is not None:
        yield frame
        frame = frame.f_back


def read_key(method: str, caller: FrameType) -> str | None:
    """Return the key for a call of this method of a tensor, or None if the read is not logged."""
    if (module := module_of(caller)).startswith(IGNORED):
        return None
    place: FrameType | None = caller
    names = [caller.f_code.co_name]
    if _origin(module, caller.f_code.co_filename) == "python":
        place, names = None, [module.partition(".")[0]]
    frame = caller.f_back
    while frame is not None and names[-1] != "<module>":
        code = frame.f_code
        origin = _origin(module_of(frame), code.co_filename)
        if origin == "loader":
            return None
        if origin == "script":
            names.append(code.co_name)
            place = place or frame
        frame = frame.f_back
    place = place or caller
    return _key(place.f_code.co_filename, place.f_lineno, method, *names[:NUM_CALLERS])


@lru_cache(maxsize=4096)
def _origin(module: str, path: str) -> Literal["loader", "framework", "python", "script"]:
    if module.startswith("torch.utils.data"):
        return "loader"
    if module.startswith(("grapevine.", "torch.")):
        return "framework"
    return "python" if origin_of(path) == "python" else "script"


@lru_cache(maxsize=4096)
def _key(path: str, line: int, *names: str) -> str:
    texts = [linecache.getline(path, number).strip() for number in statement_lines(path, line)]
    return f"{crc32(' '.join([*names, *texts]).encode()):x}"


def statement_lines(path: str, line: int) -> range:
    """Return the numbers of all lines of the statement that contains this line. A compound statement ends with its header."""
    return _long_statements(path).get(line, range(line, line + 1))


@lru_cache(maxsize=64)
def _long_statements(path: str) -> dict[int, range]:
    found: dict[int, range] = {}
    first = 0
    with suppress(tokenize.TokenError, SyntaxError):
        for token in tokenize.generate_tokens(iter(linecache.getlines(path)).__next__):
            if token.type == tokenize.NEWLINE:
                if 0 < first < token.start[0]:
                    lines = range(first, token.start[0] + 1)
                    found.update(dict.fromkeys(lines, lines))
                first = 0
            elif not first and token.type not in (tokenize.NL, tokenize.COMMENT):
                first = token.start[0]
    return found
