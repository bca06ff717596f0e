"""Print the messages of a command to the user: as text on standard output, or with `--log-format json` as JSON events."""

import logging
import os
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final, cast

from rich.console import Console, ConsoleOptions, RenderableType
from rich.control import Control
from rich.segment import ControlType, Segment
from rich.text import Text

from grapevine.members.validation import MEAN, Validation
from grapevine.monitoring.terminal.numbers import value_text
from grapevine.options.config import Config
from grapevine.options.memory import MemoryNeed
from grapevine.options.plan import TrainingPlan
from grapevine.system.event_loop import Interrupted
from grapevine.system.logs import as_json, event
from grapevine.system.own_process import print_notice, without_controls

log = logging.getLogger("grapevine.run")

#: The width of the console without a terminal. It is so large that no line is wrapped.
UNLIMITED = 10_000
#: A longer line of standard error is printed in parts.
MAX_LINE_BYTES: Final = 1 << 16
DRAIN_SECONDS: Final = 2.0
#: A line shows at most this many results of an evaluation.
MAX_RESULTS: Final = 8
#: The message that ends the thread which reads the pipe. Closing the pipe would not be enough, because other processes may keep it open.
_END: Final = b"\0end\n"


class Output:
    """A file object for a rich console that writes to standard output. If it is closed, as by `grapevine up | head -1`, the run continues
    without it."""

    def write(self, text: str) -> int:
        try:
            return self._stream.write(text)
        except OSError:
            return self._discard()

    def flush(self) -> None:
        try:
            self._stream.flush()
        except OSError:
            self._discard()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    @property
    def _stream(self) -> IO[str]:
        """The current standard output. rich replaces sys.stdout while it shows a live view."""
        return cast(IO[str], getattr(sys.stdout, "rich_proxied_file", sys.stdout))

    def _discard(self) -> int:
        """Connect the closed standard output to /dev/null, so that later output raises no error. Print a message to standard error."""
        with suppress(OSError, ValueError):
            nothing = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nothing, self._stream.fileno())
            os.close(nothing)
        print_notice("standard output is closed; the run continues without it")
        return 0


class LiteralConsole(Console):
    """A console that prints every string as text, because names and error messages come from users and other peers.

    It interprets neither markup nor emoji codes, and removes control characters. Styles come from `Text` objects and `style` arguments.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(without_controls(segment.text), segment.style)


def make_console() -> Console:
    """Return the console of all commands. Without a terminal, it does not wrap lines."""
    return LiteralConsole(file=cast(IO[str], Output()), width=None if sys.stdout.isatty() else UNLIMITED)


class ProgressLine:
    """Prints how far a long computation is, once a second. In a terminal, each line replaces the previous one."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._next = time.monotonic() + 1

    def show(self, text: str) -> None:
        """Print a line, unless the last one was printed less than a second ago."""
        now = time.monotonic()
        if now >= self._next:
            self._next = now + 1
            self._console.print(Text(text), end="" if self._console.is_terminal else "\n")
            if self._console.is_terminal:
                self._console.control(Control(ControlType.CARRIAGE_RETURN))


def results_text(values: Mapping[str, float | None]) -> str:
    """Return the results of an evaluation on the test set, as in "test loss 0.3120, accuracy 91.2%, F1 0.9"."""
    known = [(name, value) for name, value in values.items() if value is not None]
    words = [
        f"{'test loss' if name == 'loss' else name} {value_text(name, value)}" for name, value in known[:MAX_RESULTS]
    ]
    return ", ".join(words) + (f", and {len(known) - len(words)} more" if len(known) > len(words) else "")


def validation_text(seen: Validation, config: Config) -> str:
    has_one_model = config.method.shares_batches or (config.peers == 1 and not seen.peer)
    own = "the model" if has_one_model else f"peer {seen.peer}'s replica"
    model = "the mean model" if seen.model == MEAN else own
    note = "" if seen.counts else " (does not count)"
    return f"validation of {model} in round {seen.round}: {results_text(seen.values())}{note}"


class Reporter:
    """Prints each message of a command to the user as text, or logs it as a JSON event."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.as_json = as_json()

    @property
    def is_watched(self) -> bool:
        """Whether the messages go to a terminal, and not to a log. FORCE_COLOR makes no terminal."""
        return not self.as_json and self.console.file.isatty()

    def emit(self, message: str, name: str, *, style: str | None = None, **facts: object) -> None:
        """Print a message in a rich `style`. With `--log-format json`, log it as the event `name` with the fields `facts`."""
        if self.as_json:
            log.info("%s", message, extra=event(name, **facts))
        else:
            self.console.print(message, style=style, soft_wrap=True)

    def show_plan(self, plan: TrainingPlan) -> None:
        """Print what the run will do, and warn about typed options that have no effect."""
        self.emit(plan.describe(), "run-plan", style="dim", algorithm=plan.algorithm.value)
        self.warn_about_options(plan.warnings)

    def show_memory(self, need: MemoryNeed | None) -> None:
        if need is not None:
            sizes = {name: getattr(need, name) for name in ("device_bytes", "host_bytes", "join_bytes")}
            self.emit(need.describe(), "memory-plan", style="dim", **sizes)

    def warn_about_options(self, messages: Iterable[str]) -> None:
        for message in messages:
            if self.as_json:
                log.warning("%s", message, extra=event("option-without-effect"))
            else:
                self.console.print(f"warning: {message}", style="yellow", soft_wrap=True)

    @contextmanager
    def until_interrupted(self) -> Iterator[None]:
        """A context that ctrl-C ends without an error. When the training has begun, the commands handle this signal themselves."""
        try:
            yield
        except Interrupted, KeyboardInterrupt:
            self.emit("interrupted before training began", "interrupted")

    def show_validation(self, seen: Validation, config: Config) -> None:
        facts = {"evaluator" if name == "peer" else name: value for name, value in seen.as_dict().items()}
        self.emit(validation_text(seen, config), "validation", **facts)

    def best_model(self, best: Mapping[str, Any], *, is_wanted: bool = True) -> None:
        """Print the report's entry for the best model."""
        value = f"{best['monitor']} {value_text(best['monitor'], best['value'])} in round {best['round']}"
        absent = (
            f"not on this host; peer {best['peer']} has evaluated it"
            if is_wanted
            else "not saved without a file for --save"
        )
        place = best["path"] or absent
        if lost := best.get("lost"):
            better = value_text(best["monitor"], lost["value"])
            text = f"peer {lost['peer']} had a better model ({best['monitor']} {better} in round {lost['round']})"
            self.emit(
                f"{text}, but its file did not reach this host; the next best takes its place",
                "best-model-replaced",
                style="yellow",
            )
        self.emit(
            f"best model ({value}): {place}", "best-model", path=best["path"], value=best["value"], round=best["round"]
        )

    def model(self, path: Path, *, is_complete: bool = True, is_state_dict: bool = True) -> None:
        """Print the path of the final model and, for a `state_dict()`, the Python code that loads it."""
        if not is_state_dict:
            self.emit(f"model: {path}; it contains the task's saved_state()", "model", path=str(path))
            return
        self.emit(f"model: {path}; to load it into an instance of your model:", "model", path=str(path))
        if not self.as_json:
            load = f"model.load_state_dict(load_file({str(path)!r}){'' if is_complete else ', strict=False'})"
            for line in ("from safetensors.torch import load_file", load):
                self.console.print(line, style="cyan", soft_wrap=True)


@contextmanager
def lines_above(console: Console) -> Iterator[None]:
    """While this context is active, print the lines of standard error with `console`, so that they do not overwrite its live table. This
    includes the lines of child processes that start later."""
    reader, writer = os.pipe()
    terminal = os.dup(2)
    os.dup2(writer, 2)
    thread = threading.Thread(target=_print_lines, args=(reader, console), name="lines above", daemon=True)
    thread.start()
    try:
        yield
    finally:
        sys.stderr.flush()
        os.dup2(terminal, 2)
        os.close(terminal)
        os.write(writer, _END)
        os.close(writer)
        thread.join(DRAIN_SECONDS)


def _print_lines(reader: int, console: Console) -> None:
    unfinished = b""
    while piece := os.read(reader, MAX_LINE_BYTES):
        *complete, unfinished = (unfinished + piece).split(b"\n")
        if len(unfinished) >= MAX_LINE_BYTES:
            complete, unfinished = [*complete, unfinished], b""
        for line in complete:
            text, end, _ = line.partition(_END[:-1])
            if text or not end:
                console.print(Text.from_ansi(text.decode(errors="replace")))
            if end:
                os.close(reader)
                return
