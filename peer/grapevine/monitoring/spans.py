"""Records the rounds of a peer as OpenTelemetry spans. Only a peer with `--tracing` imports this module, because the package is optional.

    round        a round of this peer; each round is a trace of its own
      mix        a computation of the algorithm, for instance the averaging of models
      chunk      the gradient of one chunk. Its parent is the round whose parameters it uses, even if it ends later
      exchange   the exchange of vectors with one neighbour, in one phase
    leader, plan a change in a cluster of scripts on the default engine

The span of an exchange has an OpenTelemetry link to the span that the neighbour records for the same exchange. For this purpose, each peer
sends the id of its span to the neighbour when it opens the exchange, as a W3C traceparent on the control stream. This id may arrive before
the receiver opens the exchange, or after the exchange has ended. So the span is exported two rounds later.

All methods run on the event loop, except `chunk`.
"""

import asyncio
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.trace import SpanContext, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from grapevine.gossip.core.effects import Exchange
from grapevine.gossip.core.round import RoundReport
from grapevine.system.stopping import detached
from grapevine.system.version import __version__
from grapevine.training.chunks.trainer import ChunkEvent
from grapevine.transport.base import ExchangeHandle, ExchangeKey, Outcome

#: The maximum number of span ids from neighbours that are kept for exchanges that this peer has not opened yet.
MAX_EARLY: Final = 256
#: A chunk can end some rounds after the one in which it began. So the spans of this many rounds are kept as possible parents.
KEPT_ROUNDS: Final = 64
#: How long a peer waits before its exit until the last spans are exported.
FLUSH_SECONDS: Final = 2.0

_W3C = TraceContextTextMapPropagator()
_Edge = tuple[int, ExchangeKey]


@dataclass(slots=True)
class _Exchange:
    """The span of an exchange with a neighbour. `ended` is its end time in ns, or None while it is in progress."""

    span: trace.Span
    round: int
    outcome: asyncio.Future[Outcome]
    ended: int | None = None


class _Ids(RandomIdGenerator):
    """Creates the ids of spans from random numbers of the operating system.

    By default, OpenTelemetry uses Python's random generator. Grapevine seeds this generator for each chunk, so ids would repeat."""

    def generate_span_id(self) -> int:
        return 1 + secrets.randbelow((1 << 64) - 1)

    def generate_trace_id(self) -> int:
        return 1 + secrets.randbelow((1 << 128) - 1)


class PeerSpans:
    """Records the OpenTelemetry spans of one peer."""

    def __init__(self, provider: TracerProvider) -> None:
        self._provider = provider
        provider.id_generator = _Ids()
        self._tracer = provider.get_tracer("grapevine", __version__)
        self._epoch = time.time_ns() - time.perf_counter_ns()  # all spans use perf_counter, which never jumps
        self._round: trace.Span = trace.INVALID_SPAN
        self._round_context = Context()  # makes the current round the parent of a new span
        self._round_contexts: dict[int, Context] = {}
        self._exchanges: dict[_Edge, _Exchange] = {}
        self._early: dict[_Edge, SpanContext] = {}

    def now(self) -> int:
        """Return the time in nanoseconds since 1970."""
        return self._epoch + time.perf_counter_ns()

    def change(self, name: str, fields: Mapping[str, int | str]) -> None:
        """Record an event as a span without duration."""
        now, attributes = self.now(), {f"grapevine.{key}": value for key, value in fields.items()}
        self._tracer.start_span(name, Context(), attributes=attributes, start_time=now).end(now)

    # rounds

    def round_begins(self, round: int) -> None:
        self._round = self._tracer.start_span(
            "round", Context(), attributes={"grapevine.round": round}, start_time=self.now()
        )
        self._round_context = trace.set_span_in_context(self._round, Context())
        self._round_contexts[round] = self._round_context
        self._round_contexts.pop(round - KEPT_ROUNDS, None)
        for edge, exchange in list(self._exchanges.items()):
            if exchange.round < round - 1 and exchange.outcome.done():
                self._end(edge, exchange)
        self._early = {edge: remote for edge, remote in self._early.items() if edge[1].round >= round}

    def round_ends(self, report: RoundReport) -> None:
        self._round.set_attributes(
            {
                "grapevine.close_reason": report.close_reason,
                "grapevine.samples": report.num_samples,
                "grapevine.chunks": report.num_chunks,
                "grapevine.staleness": max(report.staleness, default=0),
                "grapevine.received": report.num_received,
                "grapevine.lost": [f"{peer}: {reason}" for peer, reason in sorted(report.lost.items())],
            }
        )
        now = self.now()
        for exchange in self._exchanges.values():  # `_on_outcome` may not have run yet
            if exchange.ended is None and exchange.outcome.done():
                exchange.ended = now
        self._round.end(now)

    def round_broken(self, error: Exception) -> None:
        """End the span of a round that was cancelled or failed with `error`."""
        self._round.set_status(Status(StatusCode.ERROR, f"{type(error).__name__} {error}".strip()))
        self._round.end(self.now())

    def mixed(self, began: int) -> None:
        """Record a mixing span from `began`, a result of `now()`, until now."""
        self._tracer.start_span("mix", self._round_context, start_time=began).end(self.now())

    # chunks

    def chunk(self, event: ChunkEvent) -> None:
        """Record a span for the gradient of a chunk, on the thread of the trainer."""
        span = self._tracer.start_span(
            "chunk",
            self._round_contexts.get(event.round, Context()),
            attributes={
                "grapevine.round": event.round,
                "grapevine.verdict": str(event.verdict) if event.verdict is not None else "failed",
                "grapevine.staleness": event.staleness,
                "grapevine.samples": event.num_samples,
            },
            start_time=self._epoch + nanoseconds(event.started),
        )
        if event.error is not None:
            span.record_exception(event.error)
            span.set_status(Status(StatusCode.ERROR, str(event.error)))
        span.end(self._epoch + nanoseconds(event.finished))

    # exchanges

    def exchange(self, peer: int, effect: Exchange, handle: ExchangeHandle) -> str:
        """Start the span of an exchange that was just opened. Return its id for the neighbour, or "" if it is not sampled."""
        key, sent, num_received = handle.key, effect.send.get(peer), effect.receive.get(peer, 0)
        span = self._tracer.start_span(
            "exchange",
            self._round_context,
            attributes={
                "grapevine.neighbor": peer,
                "grapevine.round": handle.round,
                "grapevine.phase": key.phase,
                "grapevine.send_bytes": 0 if sent is None else sent.nbytes,
                "grapevine.receive_bytes": num_received * effect.dtype.itemsize,
            },
            start_time=self.now(),
        )
        edge = (peer, key)
        if (earlier := self._exchanges.get(edge)) is not None:  # a new link numbers its carried exchanges anew
            self._end(edge, earlier)
        self._exchanges[edge] = _Exchange(span, handle.round, handle.outcome)
        if (remote := self._early.pop(edge, None)) is not None:
            span.add_link(remote, {"grapevine.peer": peer})
        handle.outcome.add_done_callback(partial(self._on_outcome, edge))
        headers: dict[str, str] = {}
        if span.get_span_context().trace_flags.sampled:
            _W3C.inject(headers, trace.set_span_in_context(span, Context()))
        return headers.get("traceparent", "")

    def received(self, peer: int, key: ExchangeKey, traceparent: str) -> None:
        """Handle the id of the span that a neighbour has recorded for an exchange with this peer. Ignore an invalid id."""
        remote = trace.get_current_span(_W3C.extract({"traceparent": traceparent}, Context())).get_span_context()
        if not remote.is_valid:
            return
        edge = (peer, key)
        exchange = self._exchanges.get(edge)
        if exchange is not None:
            exchange.span.add_link(remote, {"grapevine.peer": peer})
            return
        while len(self._early) >= MAX_EARLY:
            del self._early[next(iter(self._early))]
        self._early[edge] = remote

    def _on_outcome(self, edge: _Edge, outcome: asyncio.Future[Outcome]) -> None:
        exchange = self._exchanges.get(edge)
        if exchange is None:
            return
        exchange.ended = exchange.ended or self.now()
        lost = outcome.result().lost
        if lost is not None:
            exchange.span.set_attribute("grapevine.lost", str(lost))
            exchange.span.set_status(Status(StatusCode.ERROR, str(lost)))

    def _end(self, edge: _Edge, exchange: _Exchange) -> None:
        self._exchanges.pop(edge, None)
        exchange.span.end(exchange.ended or self.now())

    def shut_down(self) -> None:
        """Export the spans that have ended, and end the threads of the exporters. This blocks if there are such spans."""
        self._provider.shutdown()

    async def close(self) -> None:
        """End and export all spans. Wait at most FLUSH_SECONDS, because the server that collects them may not respond."""
        for edge, exchange in list(self._exchanges.items()):
            self._end(edge, exchange)
        with suppress(TimeoutError):
            await asyncio.wait_for(detached(self.shut_down), FLUSH_SECONDS)


def nanoseconds(seconds: float) -> int:
    return round(seconds * 1e9)
