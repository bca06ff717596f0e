"""Export the metrics of one peer to Prometheus (metrics.py declares them), and measure how late the timers of the event loop are.

Use the registry only on the event loop, because the values change there.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from prometheus_client import CollectorRegistry, Counter, Histogram, ProcessCollector
from prometheus_client import Metric as Family
from prometheus_client.registry import Collector

from grapevine.gossip.core.round import RoundReport
from grapevine.monitoring import metrics
from grapevine.monitoring.metrics import METRICS, MeteredPeer, Metric

#: How often the delay of the event loop is measured.
EVERY_SECONDS: Final = 0.1


class PeerMetrics(Collector):
    """Counts a peer's events, and exports all its metrics to Prometheus.

    Args:
        run: The `run` label of every series.
        peer: The `peer` label of every series.
        options: Names of the options that peers compare in the handshake.
        extra: The metrics of a plug-in.

    Attributes:
        source: The running peer that supplies the remaining metrics, or None before it starts.
    """

    def __init__(self, run: str, peer: int, options: Collection[str] = (), extra: Collection[Metric] = ()) -> None:
        self.registry = CollectorRegistry()
        self.registry.register(self)
        self.source: MeteredPeer | None = None
        self._everywhere = dict(zip(metrics.EVERYWHERE, (run, str(peer)), strict=True))
        self._refusals = frozenset((*metrics.REFUSALS, *options))
        self._extra = extra
        self._counted = CollectorRegistry()
        ProcessCollector(registry=self._counted)
        self._counters: dict[str, Counter] = {}
        self._histograms: dict[str, Histogram] = {}
        self._exported: dict[str, dict[Any, Any]] = {}  # the last values of the counters that are read
        for metric in METRICS:
            about = metric.name, metric.help, tuple(metric.labels)
            if metric.buckets:
                self._histograms[metric.name] = Histogram(*about, buckets=metric.buckets, registry=self._counted)
            elif metric.read is None:
                self._counters[metric.name] = Counter(*about, registry=self._counted)
                for value in metric.first:
                    self._counters[metric.name].labels(value)

    def neighbor(self, peer: int) -> None:
        """Initialize a neighbour's missed-deadline counter, so that Prometheus sees its first increase.

        The other reasons are not initialized, because that would make each scrape much larger.
        """
        self._counters["grapevine_neighbor_missed_payloads_total"].labels(peer, "deadline")

    def closed_message(self, kind: str) -> None:
        """Count a received CLOSED message under one of `metrics.CLOSED_KINDS`."""
        self._counters["grapevine_closed_words_total"].labels(kind).inc()

    def refused(self, field: str) -> None:
        """Count a refused connection under the mismatched setting or other reason (`Refusal.field`)."""
        self._counters["grapevine_refused_links_total"].labels(field if field in self._refusals else "other").inc()

    def dropped(self, reason: str) -> None:
        """Count a received message that this peer ignored. grapevine/transport/README.md explains the reasons."""
        self._counters["grapevine_dropped_messages_total"].labels(reason).inc()

    def http_response(self, status: int) -> None:
        self._counters["grapevine_http_answers_total"].labels(status).inc()

    def lag(self, seconds: float) -> None:
        self._histograms["grapevine_loop_lag_seconds"].observe(seconds)

    def round(self, report: RoundReport) -> None:
        self._histograms["grapevine_round_seconds"].observe(report.timing.total)
        self._histograms["grapevine_exchange_wait_seconds"].observe(report.timing.exchanging)
        for updates in report.staleness:
            self._histograms["grapevine_staleness_updates"].observe(updates)
        for peer, reason in report.lost.items():
            self._counters["grapevine_neighbor_missed_payloads_total"].labels(peer, reason).inc()
        for matching in report.active_matchings:
            self._counters["grapevine_matchings_activated_total"].labels(matching).inc()

    def collect(self) -> Iterator[Family]:
        for family in (*self._counted.collect(), *self._read()):
            family.samples = [
                sample._replace(labels={**self._everywhere, **sample.labels})
                for sample in family.samples
                if not sample.name.endswith("_created")  # their creation times would double the number of values
            ]
            yield family

    def _read(self) -> Iterator[Family]:
        if self.source is None:
            return
        for metric in (*METRICS, *self._extra):
            values = None if metric.read is None else metric.read(self.source)
            if values is not None and values != {}:
                values = values if isinstance(values, Mapping) else {(): values}
                yield _family(metric, self._never_lower(metric, values) if metric.kind == "counter" else values)

    def _never_lower(self, metric: Metric, values: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Clamp a counter so that it never decreases.

        A value can drop when it is corrected, or updated by another thread. Prometheus would treat that as a counter reset and count the
        whole value again.
        """
        last = self._exported.setdefault(metric.name, {})
        last.update({key: max(value, last.get(key, 0)) for key, value in values.items()})
        return last


def _family(metric: Metric, values: Mapping[Any, float | tuple[float, int]]) -> Family:
    """Return the values of a metric in the format of prometheus_client. Each key has the values of the metric's labels."""
    family = Family(metric.name.removesuffix("_total").removesuffix("_info"), metric.help, metric.kind)
    for key, value in values.items():
        labels = dict(zip(metric.labels, map(str, key if isinstance(key, tuple) else (key,)), strict=True))
        if isinstance(value, tuple):
            for suffix, part in zip(("_sum", "_count"), value, strict=True):
                family.add_sample(metric.name + suffix, labels, part)
        else:
            family.add_sample(metric.name, labels, value)
    return family


class LoopLag:
    """Measures from `start` to `stop` by how many seconds a timer is late, because other work blocks the event loop."""

    def __init__(self, observe: Callable[[float], None]) -> None:
        self._observe = observe
        self._loop = asyncio.get_running_loop()
        self._due = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._due = time.monotonic() + EVERY_SECONDS  # not loop.time(), which does not advance while a callback runs
        self._timer = self._loop.call_later(EVERY_SECONDS, self._tick)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self) -> None:
        self._observe(max(time.monotonic() - self._due, 0.0))
        self.start()
