"""Detects the first line after an unmodified script's training loop, before that line can read or save the model.

The training loop is in the outermost frame whose bytecode can reach the optimizer step again. A trace function follows the lines of that
frame. Tracing slows down all Python code, so it pauses in modules, loaders and optimizers.
"""

import dis
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, wraps
from itertools import pairwise, takewhile
from types import CodeType, FrameType
from typing import Any, Final

import torch
from torch import nn

from grapevine.scripts.runtime.global_hooks import (
    BEFORE_STEP,
    hooked,
)
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.state.read_keys import callers, module_of
from grapevine.scripts.system.torch_internals import LoaderIterator
from grapevine.system.user_code import OWN_FOLDER

#: Instructions that never fall through to the next one.
_JUMPS: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_ENDS: Final = (*_JUMPS, "RETURN_VALUE", "RAISE_VARARGS", "RERAISE")


@lru_cache(maxsize=256)
def loop_around(code: CodeType, offset: int) -> frozenset[int]:
    """Return the offsets of all instructions from which the one at this offset can be reached. Empty if it is in no loop."""
    bytecode = dis.Bytecode(code)
    instructions, before = list(bytecode), defaultdict[int, set[int]](set)
    for each, following in pairwise(instructions):
        if each.opname not in _ENDS:
            before[following.offset].add(each.offset)
    for each in instructions:
        if each.opcode in dis.hasjrel:
            before[each.argval].add(each.offset)
    for handler in bytecode.exception_entries:  # type: ignore[attr-defined]
        before[handler.target].update(range(handler.start, handler.end, 2))
    start = max(each.offset for each in instructions if each.offset <= offset)
    found, new = set[int](), before[start]
    while new:
        found |= new
        new = {earlier for each in new for earlier in before[each]} - found
    return frozenset(found if start in found else ())


@lru_cache(maxsize=256)
def _for_statements(code: CodeType) -> frozenset[int]:
    """Return the offsets at which a `for` statement takes its next element."""
    return frozenset(each.start_offset for each in dis.Bytecode(code) if each.opname == "FOR_ITER")


def _package(frame: FrameType) -> str:
    """Return the top-level package of a frame, or its folder if the module is not in a package."""
    return (frame.f_globals.get("__package__") or "").partition(".")[0] or os.path.dirname(frame.f_code.co_filename)


class LoopEnd:
    """Detects the end of the training loop.

    Args:
        on_end: Called in the loop's thread when the loop ends. After an exception, it is called once a handler has dealt with it.
        on_line: Called before each line of the loop, with its distance from the line of the last step.

    Attributes:
        has_run_out: Whether the loop's last line was a `for` statement, so that no condition of the script has ended it.
    """

    def __init__(self, on_end: Callable[[], object], on_line: Callable[[int], object] = lambda _: None) -> None:
        self._on_end, self._on_line, self._step_line = on_end, on_line, 0
        self.has_run_out = False
        self._frame: FrameType | None = None
        self._outside: FrameType | None = None
        self._inside = self._for_offsets = frozenset[int]()
        self._first_calls: dict[CodeType, FrameType | None] = {}
        self._handled: BaseException | None = None
        self._ignore: Any = lambda frame, event, argument: None  # the trace function for all other frames

    @contextmanager
    def active(self) -> Iterator[None]:
        """Notice the ends of loops inside a `with` block. Loops around the code that has started Grapevine do not count."""
        others = (each for each in callers() if not each.f_code.co_filename.startswith(OWN_FOLDER))
        self._outside = next((each.f_back for each in others if module_of(each) != "contextlib"), None)
        with (
            patched(nn.Module, "__call__", self._untraced),
            patched(LoaderIterator, "__next__", self._untraced),
            hooked(BEFORE_STEP, self._pause),
        ):
            try:
                yield
            finally:
                self._stop()
                self._outside, self._first_calls = None, {}

    def watch(self) -> None:
        """Call this after each step. It has no effect while a debugger traces the script."""
        if sys.gettrace() not in (None, self._ignore):
            return
        if self._frame is None:
            self._find_loop()
            self._handled = sys.exception()
        if self._frame is not None:
            self._frame.f_trace, self._step_line = self._see, self._frame.f_lineno or 0
            sys.settrace(self._ignore)

    def _find_loop(self) -> None:
        """Find the frame of the training loop.

        A library may call the training function in a loop that runs only once, as Python Fire does. So a loop around another package's
        looping function counts only once it calls that function a second time, unless it is in the script itself.
        """
        entry = inner = None  # frames that loop around the step: the outermost of another package, and the last one
        for frame in takewhile(lambda each: each is not self._outside, callers()):
            if not frame.f_code.co_filename.startswith(OWN_FOLDER) and _package(frame) != "torch":
                if inner is not None and _package(inner) != _package(frame):
                    entry = inner
                if inside := loop_around(frame.f_code, frame.f_lasti):
                    is_script = frame.f_globals.get("__name__") == "__main__"
                    if not is_script and entry is not None and self._is_first_call(entry):
                        return
                    self._frame, self._inside, self._for_offsets = frame, inside, _for_statements(frame.f_code)
                if self._frame is not None:
                    inner = frame

    def _is_first_call(self, entry: FrameType) -> bool:
        is_first = self._first_calls.setdefault(entry.f_code, entry) is entry
        if not is_first:
            self._first_calls[entry.f_code] = None  # frees its variables
        return is_first

    def _see(self, frame: FrameType, event: str, argument: object) -> Any:
        if frame is not self._frame:
            return None
        if is_inside := event == "line" and frame.f_lasti in self._inside:
            self.has_run_out = frame.f_lasti in self._for_offsets
            self._on_line(frame.f_lineno - self._step_line)
        if event == "exception" or is_inside:
            return self._see
        operation = dis.opname[frame.f_code.co_code[frame.f_lasti]]
        if operation in ("PUSH_EXC_INFO", "YIELD_VALUE") or (event == "line" and sys.exception() is not self._handled):
            return self._see
        if event == "return" and operation != "RETURN_VALUE":  # an exception propagates out of this frame
            self._frame, self._inside = frame.f_back, frozenset()
            if self._frame is not None and not self._frame.f_code.co_filename.startswith(OWN_FOLDER):
                self._frame.f_trace = self._see
            return None
        self._stop()
        self._on_end()
        return None

    def _stop(self) -> None:
        self._pause()
        self._frame = None

    def _pause(self, *_: object) -> None:
        if sys.gettrace() is self._ignore:
            sys.settrace(None)

    def _untraced(self, method: Method) -> Method:
        @wraps(method)
        def new(*args: Any, **options: Any) -> Any:
            if torch.compiler.is_compiling() or sys.gettrace() is not self._ignore:
                return method(*args, **options)
            sys.settrace(None)
            try:
                return method(*args, **options)
            finally:
                sys.settrace(self._ignore)

        return new
