"""Send losses and metrics to an experiment tracker: TensorBoard, Weights & Biases or MLflow (`--track`).

Each adapter uses the default settings of its library, so its environment variables and config files determine the destination. If a call
fails, the training and the other values are not affected."""

import logging
import os
import queue
import re
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import chain, count
from types import MappingProxyType
from typing import Final, NamedTuple

from grapevine.assembly.parts import without_host_options
from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event

log = logging.getLogger("grapevine.trackers")


#: If the tracker is slow, this many points (the values of one time) wait in a queue. Additional points are dropped.
MAX_QUEUED: Final = 1000
#: At the end of a run, the tracker has this many seconds to write the last points.
CLOSE_SECONDS: Final = 30.0
#: MLflow takes names of 250 characters, and its file store 255 bytes. This leaves room for the number that makes a name unique.
MAX_NAME_BYTES: Final = 240
#: The names of the values that Grapevine itself tracks.
RESERVED: Final = (
    "train loss",
    "batch loss",
    "test loss",
    "test accuracy",
    "consensus distance",
    "idle share",
    "samples",
    "seconds",
)


def with_distinct_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return a task's metrics with the prefix "metric" before each name that Grapevine uses too."""
    renamed = dict(metrics)
    for name in filter(metrics.__contains__, RESERVED):
        prefixed = ("metric " * number + name for number in count(1))
        renamed[next(each for each in prefixed if each not in metrics)] = renamed.pop(name)
    return renamed


def _encodable(name: str) -> str:
    return name.encode(errors="backslashreplace").decode() or "unnamed"


class Adapter(NamedTuple):
    """The interface to one experiment tracker.

    Attributes:
        log: Takes the values and their step.
        spelling: Returns the most similar name that the tracker accepts.
        has_folders: Whether names are paths of files, so that `loss` and `loss/cats` can't both exist.
    """

    log: Callable[[dict[str, float], int], object]
    close: Callable[[], object]
    spelling: Callable[[str], str] = _encodable
    has_folders: bool = False


class _Names:
    """Gives each of the user's names a unique one that a tracker accepts."""

    def __init__(self, spelling: Callable[[str], str], *, has_folders: bool) -> None:
        self._spelling, self._has_folders = spelling, has_folders
        self._known: dict[str, str] = {}

    def translate[T](self, values: Mapping[str, T]) -> dict[str, T]:
        """Return the values by the tracker's names. Among new names, those that need no change take precedence."""
        for name in sorted(values.keys() - self._known.keys(), key=lambda name: (self._spelling(name) != name, name)):
            spelled = self._spelling(name)
            numbered = (f"{spelled.replace('/', '_')}_{number}" for number in count(2))
            self._known[name] = next(filter(self._is_free, chain([spelled], numbered)))
        return {self._known[name]: value for name, value in values.items()}

    def _is_free(self, name: str) -> bool:
        if not self._has_folders:
            return name not in self._known.values()
        own = f"{name}/".casefold()  # as on macOS and Windows
        others = (f"{other}/".casefold() for other in self._known.values())
        return not any(own.startswith(other) or other.startswith(own) for other in others)


def _markdown(text: str) -> str:
    """Return Markdown that displays this text in the cell of a table."""
    return re.sub(r"[\\`*_\[\]<>&|\r\n]", lambda found: f"&#{ord(found[0])};", text.encode(errors="replace").decode())


def _wandb_spelling(name: str) -> str:
    """Names such as `_step` and `_runtime` are reserved, and a leading underscore hides a chart."""
    return _encodable(f"metric{name}" if name.startswith("_") else name)


def _mlflow_spelling(name: str) -> str:
    """MLflow accepts normalized relative paths of letters, digits, spaces and `_-.:`. On Windows, it refuses the colon."""
    name = re.sub(r"[^/\w.\- :]", "_", name.replace("'", " ").replace("@", "_at_"))
    name = name.replace(":", "_") if os.name == "nt" else name
    parts = name.encode()[:MAX_NAME_BYTES].decode(errors="ignore").split("/")
    return re.sub(r"^\.\.", "__", "/".join(part if part.strip(".") else "_" for part in parts))


def tensorboard(name: str, options: dict[str, str]) -> Adapter:
    writer = import_module("torch.utils.tensorboard").SummaryWriter(f"runs/{name}")
    rows = [f"| {_markdown(option)} | {_markdown(value)} |" for option, value in options.items()]
    writer.add_text("options", "\n".join(["| option | value |", "|---|---|", *rows]))

    def add(values: dict[str, float], step: int) -> None:
        for key, value in values.items():
            writer.add_scalar(key, value, step)

    return Adapter(add, writer.close)


def wandb(name: str, options: dict[str, str]) -> Adapter:
    # wandb prefers arguments to its own environment variables
    project, name = os.environ.get("WANDB_PROJECT") or "grapevine", os.environ.get("WANDB_NAME") or name
    arguments, sys.argv = sys.argv, sys.argv[:1]  # wandb uploads them, and they can have a host's private options
    try:
        run = import_module("wandb").init(project=project, name=name, config=options)
    finally:
        sys.argv = arguments
    latest = 0

    def add(values: dict[str, float], step: int) -> None:
        nonlocal latest
        latest = max(latest, step)  # a validation ends after later rounds, and Weights & Biases drops older steps
        run.log(values, step=latest)

    return Adapter(add, run.finish, _wandb_spelling)


def mlflow(name: str, options: dict[str, str]) -> Adapter:
    library = import_module("mlflow")
    uri = library.get_tracking_uri()
    if uri.startswith("sqlite:"):  # the default
        import_module("sqlalchemy")  # the package mlflow-skinny does not install it
    run_id = library.start_run(run_name=name).info.run_id
    library.log_params(options)
    # MLflow has an active run for each thread. So this thread releases it, and the tracker's thread resumes it.
    library.end_run("RUNNING")

    def resume() -> None:
        if library.active_run() is None:
            library.start_run(run_id=run_id)

    def add(values: dict[str, float], step: int) -> None:
        resume()
        library.log_metrics(values, step=step)

    def close() -> None:
        resume()
        library.end_run()

    has_folders = uri.startswith("file:") or ("://" not in uri and not uri.startswith("databricks"))
    return Adapter(add, close, _mlflow_spelling, has_folders)


ADAPTERS: Final = MappingProxyType({"tensorboard": tensorboard, "wandb": wandb, "mlflow": mlflow})


class Tracker:
    """Sends losses and metrics to an experiment tracker, on a separate thread. So the training never waits for it. Only `close` waits."""

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter
        self._names = _Names(adapter.spelling, has_folders=adapter.has_folders)
        self._refused: set[str] = set()
        self._has_ended = self._has_dropped = False
        self._points: queue.Queue[tuple[dict[str, float], int] | None] = queue.Queue(MAX_QUEUED)
        self._thread = threading.Thread(target=self._run, name="tracker", daemon=True)
        self._thread.start()

    def log(self, values: Mapping[str, float | None], step: int) -> None:
        """Queue the values of round `step` for the tracker, skipping those that are None."""
        if self._has_ended:
            return
        try:
            self._points.put_nowait(({key: value for key, value in values.items() if value is not None}, step))
        except queue.Full:
            if not self._has_dropped:
                log.warning("the experiment tracker is too slow, so points are dropped", extra=event("tracker-slow"))
            self._has_dropped = True

    def close(self, seconds: float = CLOSE_SECONDS) -> None:
        """Wait up to `seconds` for the tracker to write all values. Idempotent."""
        if self._has_ended:
            return
        self._has_ended, until = True, time.monotonic() + seconds
        with suppress(queue.Full):
            self._points.put(None, timeout=seconds)
            self._thread.join(max(until - time.monotonic(), 0.0))

    def _run(self) -> None:
        # A full queue has no room for the None of `close`.
        while not (self._has_ended and self._points.empty()) and (point := self._points.get()) is not None:
            self._write(self._names.translate(point[0]), point[1])
        try:
            self._adapter.close()
        except Exception as error:
            log.warning("the experiment tracker failed: %s", error, extra=event("tracker-failed"))

    def _write(self, values: dict[str, float], step: int) -> None:
        """Write a point. If the tracker refuses it, write each value alone, and warn once about each name that fails."""
        if self._refused.isdisjoint(values) and self._error_of(values, step) is None:
            return
        errors = {name: error for name, value in values.items() if (error := self._error_of({name: value}, step))}
        if new := [name for name in errors if name not in self._refused]:
            self._refused.update(new)
            names = ", ".join(map(repr, new))
            log.warning(
                "the experiment tracker did not take %s: %s", names, errors[new[0]], extra=event("tracker-failed")
            )

    def _error_of(self, values: dict[str, float], step: int) -> str | None:
        try:
            self._adapter.log(values, step)
        except Exception as error:
            return str(error) or repr(error)
        return None


def check_tracker(config: Config) -> None:
    """Raise ConfigError if the library of `--track` is missing. It is not imported, because it may start threads, which prevent a fork."""
    if config.track is not None and not (sys.modules.get(config.track) or find_spec(config.track)):
        raise _missing(config, config.track)


def _missing(config: Config, package: str | None) -> ConfigError:
    return ConfigError(f"--track {config.track} needs the package {package}: pip install {config.track}")


def open_tracker(config: Config, peer: int | None = None) -> Tracker | None:
    """Open the tracker that `--track` names, or return None without that option.

    Args:
        peer: Id of the peer to track, or None for the whole run.

    Raises:
        ConfigError: The tracker's library is missing or failed.
    """
    if config.track is None:
        return None
    given = without_host_options(config).model_dump(mode="json", exclude_unset=True)
    options = {name: str(value) for name, value in given.items()}
    try:
        adapter = ADAPTERS[config.track](config.run if peer is None else f"{config.run}-peer-{peer}", options)
    except ModuleNotFoundError as error:
        raise _missing(config, error.name) from None
    except Exception as error:
        raise ConfigError(f"--track {config.track}: {' '.join(str(error).split())}") from None
    return Tracker(adapter)
