"""Send losses and metrics to an experiment tracker: TensorBoard, Weights & Biases or MLflow (`--track`).

Each adapter uses the default settings of its library, so its environment variables and config files determine the destination. If a call
fails, training continues without the tracker."""

from __future__ import annotations

import logging
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from types import MappingProxyType
from typing import Final, NamedTuple

from grapevine.options.config import Config
from grapevine.system.exit_codes import ConfigError
from grapevine.system.logs import event

log = logging.getLogger("grapevine.trackers")

#: If the tracker is slow, this many points (the values of one time) wait in a queue. Additional points are dropped.
MAX_QUEUED: Final = 1000
#: At the end of a run, the tracker has this many seconds to write the last points.
CLOSE_SECONDS: Final = 30.0


class Adapter(NamedTuple):
    """The interface to one experiment tracker. `log` takes the values and their step."""

    log: Callable[[dict[str, float], int], object]
    close: Callable[[], object]


def tensorboard(name: str, options: dict[str, str]) -> Adapter:
    writer = import_module("torch.utils.tensorboard").SummaryWriter(f"runs/{name}")
    rows = [f"| {option} | {value} |" for option, value in options.items()]
    writer.add_text("options", "\n".join(["| option | value |", "|---|---|", *rows]))

    def add(values: dict[str, float], step: int) -> None:
        for key, value in values.items():
            writer.add_scalar(key, value, step)

    return Adapter(add, writer.close)


def wandb(name: str, options: dict[str, str]) -> Adapter:
    # wandb prefers arguments to its own environment variables
    project, name = os.environ.get("WANDB_PROJECT") or "grapevine", os.environ.get("WANDB_NAME") or name
    run = import_module("wandb").init(project=project, name=name, config=options)
    return Adapter(lambda values, step: run.log(values, step=step), run.finish)


def mlflow(name: str, options: dict[str, str]) -> Adapter:
    library = import_module("mlflow")
    if library.get_tracking_uri().startswith("sqlite:"):  # the default
        import_module("sqlalchemy")  # the package mlflow-skinny does not install it
    library.start_run(run_name=name)
    library.log_params(options)

    def add(values: dict[str, float], step: int) -> None:
        library.log_metrics({key.replace("'", " "): value for key, value in values.items()}, step=step)

    return Adapter(add, library.end_run)


ADAPTERS: Final = MappingProxyType({"tensorboard": tensorboard, "wandb": wandb, "mlflow": mlflow})


class Tracker:
    """Sends losses and metrics to an experiment tracker, on a separate thread. So the training never waits for it. Only `close` waits."""

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter
        self._has_ended = False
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
            log.warning("the experiment tracker is too slow, so a point was dropped", extra=event("tracker-slow"))

    def close(self, seconds: float = CLOSE_SECONDS) -> None:
        """Wait up to `seconds` for the tracker to write all values. Idempotent."""
        if self._has_ended:
            return
        self._has_ended, until = True, time.monotonic() + seconds
        with suppress(queue.Full):
            self._points.put(None, timeout=seconds)
            self._thread.join(max(until - time.monotonic(), 0.0))

    def _run(self) -> None:
        try:
            while (point := self._points.get()) is not None:
                self._adapter.log(*point)
            self._adapter.close()
        except Exception as error:
            self._has_ended = True
            log.warning("the experiment tracker failed: %s", error, extra=event("tracker-failed"))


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
    options = {name: str(value) for name, value in config.model_dump(mode="json", exclude_unset=True).items()}
    try:
        adapter = ADAPTERS[config.track](config.run if peer is None else f"{config.run}-peer-{peer}", options)
    except ModuleNotFoundError as error:
        raise _missing(config, error.name) from None
    except Exception as error:
        raise ConfigError(f"--track {config.track}: {' '.join(str(error).split())}") from None
    return Tracker(adapter)
