"""Run a Prometheus server for tests. It uses the configuration and the rules in docker/prometheus. But all durations in them are divided by
SPEEDUP, so that a test does not need to wait for minutes."""

import json
import re
import select
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SHIPPED = Path(__file__).parents[3] / "docker" / "prometheus"
SPEEDUP = 12
SCRAPE_SECONDS = 5 / SPEEDUP
TIMEOUT_SECONDS = 100.0


def speed_up(text: str) -> str:
    """Divide all durations in a text by SPEEDUP, as in "5m". The text is a configuration, rules or a query of Prometheus. Names such as
    rate1m do not change."""
    seconds = {"s": 1, "m": 60, "h": 3600}
    return re.sub(
        r"(?<![\w.])(\d+)([smh])\b", lambda match: f"{int(match[1]) * seconds[match[2]] * 1000 // SPEEDUP}ms", text
    )


@dataclass(frozen=True, slots=True)
class Prometheus:
    """A running Prometheus server, with methods that send queries to it."""

    url: str

    def get(self, path: str, **parameters: str) -> Any:
        """Send a request to the HTTP API of Prometheus, and return the data of the response. Raise AssertionError if the request fails."""
        address = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with closing(urllib.request.urlopen(address, timeout=10)) as response:
                body = json.load(response)
        except urllib.error.HTTPError as error:
            body = json.loads(error.read())
            error.close()
        assert body["status"] == "success", body
        return body["data"]

    def instant(self, expr: str) -> list[dict[str, Any]]:
        """Evaluate a query. Return all series of the result with their current values."""
        data = self.get("query", query=expr)
        assert data["resultType"] == "vector", data["resultType"]
        found: list[dict[str, Any]] = data["result"]
        return found

    def range(self, expr: str, seconds: float) -> list[dict[str, Any]]:
        """Evaluate a query over the last `seconds`. Return all series of the result with their values in this time."""
        now = time.time()
        data = self.get(
            "query_range", query=expr, start=f"{now - seconds:.3f}", end=f"{now:.3f}", step=f"{SCRAPE_SECONDS:.3f}"
        )
        assert data["resultType"] == "matrix", data["resultType"]
        found: list[dict[str, Any]] = data["result"]
        return found

    def wait_until(self, expr: str, condition: Callable[[list[dict[str, Any]]], bool]) -> None:
        """Evaluate a query again and again, until the condition is true for the series of its result."""
        wait_until(lambda: self.instant(expr), condition)

    def addresses(self) -> set[str]:
        """Return the addresses from which Prometheus regularly reads metrics."""
        return {target["scrapeUrl"] for target in self.get("targets", state="active")["activeTargets"]}


def static(targets: Sequence[int]) -> str:
    """Return the configuration in prometheus-static.yml, changed so that Prometheus reads the metrics from these ports of 127.0.0.1."""
    addresses = ", ".join(f'"127.0.0.1:{target}"' for target in targets)
    config = speed_up((SHIPPED / "prometheus-static.yml").read_text())
    config, replaced = re.subn(r"- targets: \[.*\]", f"- targets: [{addresses}]", config)
    assert replaced == 1
    return config


@contextmanager
def running(folder: Path, port: int, config: str, *prefix: str) -> Iterator[Prometheus]:
    """Run a Prometheus server during the `with` block. folder: an empty folder for its files. config: the text of its configuration, after
    `speed_up`. prefix: words before the command, such as another command that starts it."""
    (folder / "rules").mkdir()
    for rules in (SHIPPED / "rules").glob("*.yml"):
        (folder / "rules" / rules.name).write_text(speed_up(rules.read_text()))
    (folder / "prometheus.yml").write_text(config)
    listen = f"127.0.0.1:{port}"
    options = {"--config.file": "prometheus.yml", "--storage.tsdb.path": "data", "--web.listen-address": listen}
    words = [*prefix, "prometheus", *(f"{option}={value}" for option, value in options.items())]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(words, cwd=folder, stdout=log, stderr=subprocess.STDOUT, start_new_session=True) as process,
    ):
        try:
            yield Prometheus(f"http://{_ready(listen, process, folder / 'log')}")
        finally:
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()


def _ready(listen: str, process: subprocess.Popen[bytes], log: Path) -> str:
    """Wait until Prometheus answers requests. Return its address."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while True:
        assert process.poll() is None, log.read_text()
        assert time.monotonic() < end, log.read_text()
        try:
            with closing(urllib.request.urlopen(f"http://{listen}/-/ready", timeout=1)):
                return listen
        except OSError as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()
            select.select([], [], [], 0.05)


def wait_until[T](read: Callable[[], T], condition: Callable[[T], bool]) -> None:
    """Call `read` again and again, until the condition is true for its result. The pause between two calls is the interval in which
    Prometheus reads metrics."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while not condition(result := read()):
        assert time.monotonic() < end, f"timed out; the last result is {result}"
        select.select([], [], [], SCRAPE_SECONDS)


def finite(value: str) -> bool:
    """Return whether a value is a number, and not NaN or infinite. value: the text that the HTTP API of Prometheus returns."""
    return value not in ("NaN", "+Inf", "-Inf")


def labels_of(series: Mapping[str, Any]) -> set[str]:
    return set(series["metric"])
