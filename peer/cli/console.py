"""Print the messages of a command to the user: as text on standard output, or with `--log-format json` as JSON events."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, cast

from rich.console import Console, RenderableType

from grapevine.config import Config
from grapevine.logs import as_json, event

if TYPE_CHECKING:
    from grapevine.cluster.results import Results

log = logging.getLogger("grapevine.run")

#: The width of the console without a terminal. It is so large that no line is wrapped.
UNLIMITED = 10_000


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
        with suppress(OSError):
            print("grapevine: standard output is closed; the run continues without it", file=sys.stderr)  # noqa: T201
        return 0


def make_console() -> Console:
    """Return the console of all commands. Without a terminal, it does not wrap lines."""
    width = None if sys.stdout.isatty() else UNLIMITED
    return Console(file=cast(IO[str], Output()), highlight=False, width=width)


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
            end = "\r" if self._console.is_terminal else "\n"
            self._console.print(text, end=end, highlight=False, markup=False)


class Reporter:
    """Prints each message of a command to the user as text, or logs it as a JSON event."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.as_json = as_json()

    def emit(self, sentence: str, name: str, *, style: str | None = None, **facts: object) -> None:
        """Print a sentence, or with `--log-format json` log it as an event with these facts. style: a style of rich."""
        if self.as_json:
            log.info("%s", sentence, extra=event(name, **facts))
        else:
            self.console.print(sentence, style=style, markup=False, soft_wrap=True)

    def summary(self, picture: RenderableType, report: Mapping[str, Any]) -> None:
        """Print the summary of a run. With `--log-format json`, log all values of the report that describe the whole run instead."""
        if not self.as_json:
            self.console.print(picture)
            return
        facts: dict[str, Any] = {
            name: value for name, value in report.items() if isinstance(value, bool | int | float | str | None)
        }
        ended = report["error"] or report["stop_reason"]
        self.emit(f"the run ended after {report['wall_seconds']:.1f} s: {ended}", "summary", **facts)

    def results(self, results: Results) -> None:
        """Print which files were written, after the summary of a run. If an error has ended the run, raise it."""
        if (path := results.report_path) is not None:
            self.emit(f"report: {path}", "report", style="dim", path=str(path))
        self.model(results.model_path, results.why_no_model)
        if results.fatal is not None:
            raise results.fatal

    def model(self, path: Path | None, why_not: str) -> None:
        """Print the path of the final model and the Python code that loads it. If `path` is None, print the reason `why_not`."""
        if path is None:
            if why_not:
                self.emit(why_not, "no-model", reason=why_not)
            return
        self.emit(f"model: {path}; to load it into an instance of your model:", "model", path=str(path))
        if not self.as_json:
            load = f"model.load_state_dict(load_file({str(path)!r}))"
            for line in ("from safetensors.torch import load_file", load):
                self.console.print(line, style="cyan", markup=False, soft_wrap=True)


def mention_default(config: Config) -> None:
    """If the user has chosen an algorithm with which each peer computes whole batches, name the default, which shares them.

    Call this only when the run has been checked, because an invalid option causes only one line on standard error."""
    if "algorithm" in config.model_fields_set and not config.method.shares_batches and config.log_format == "text":
        hint = f"{config.algorithm} gives each peer whole batches; the default algorithm shares them, except with --whole-batches"
        with suppress(OSError):  # standard error may be closed
            print(f"grapevine: {hint}", file=sys.stderr)  # noqa: T201
