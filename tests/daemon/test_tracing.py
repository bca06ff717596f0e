"""Tests the option `--tracing`: real peers record OpenTelemetry spans, and send them to a collector.

A span contains the start and the end of an activity, for instance of a round or an exchange.
"""

import asyncio
import http.server
import importlib.util
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF

from grapevine.launch.forking.forkserver import context
from grapevine.monitoring import spans
from grapevine.monitoring.spans import MAX_EARLY, PeerSpans
from grapevine.monitoring.tracing import check_tracing, open_tracing
from grapevine.options.config import validated
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.transport.base import ExchangeKey
from tests.conftest import Grapevine
from tests.daemon.rig import Rig, config
from tests.daemon.run_without_tracing import report_imports
from tests.launch.forked_command import ForkedCommand
from tests.transport.rig import Rig as Links
from tests.virtual.trainer import in_virtual_time

ROUNDS = 6
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def provider(exporter: SpanExporter, **options: Any) -> TracerProvider:
    tracer_provider = TracerProvider(shutdown_on_exit=False, **options)
    tracer_provider.add_span_processor(SimpleSpanProcessor(exporter))
    return tracer_provider


def build_traced(rig: Rig, providers: dict[int, TracerProvider]) -> Rig:
    """Build the peers of a cluster. Those with a provider record their spans with it."""
    spans = {peer: PeerSpans(one) for peer, one in providers.items()}
    with mock.patch("grapevine.daemon.peer.open_tracing", lambda config, peer: spans.get(peer)):
        return rig.build()


async def run_traced(over: str = "grpc", **values: object) -> tuple[Rig, list[tuple[ReadableSpan, ...]]]:
    """Run three peers with tracing for ROUNDS rounds. Return the cluster, and the spans of each peer."""
    exporters = [InMemorySpanExporter() for _ in range(3)]
    rig = Rig(config(peers=3, max_rounds=ROUNDS, **values), over=over)
    build_traced(rig, {peer: provider(exporter) for peer, exporter in enumerate(exporters)})
    await rig.run()
    for peer in rig.peers:
        await peer.close()
    return rig, [exporter.get_finished_spans() for exporter in exporters]


def with_name(spans: Sequence[ReadableSpan], name: str) -> list[ReadableSpan]:
    return [span for span in spans if span.name == name]


def attributes_of(span: ReadableSpan) -> dict[str, Any]:
    return {name.removeprefix("grapevine."): value for name, value in (span.attributes or {}).items()}


def id_of(span: ReadableSpan) -> int:
    assert span.context is not None
    return int(span.context.span_id)


def times_of(span: ReadableSpan) -> tuple[int, int]:
    assert span.start_time is not None
    assert span.end_time is not None
    return span.start_time, span.end_time


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "phases"), [("dpsgd", 1), ("ring-all-reduce", 1)])
async def test_spans_are_nested_and_linked_to_those_of_the_neighbour(algorithm: str, phases: int) -> None:
    rig, found = await run_traced(algorithm=algorithm, closing="barrier")
    owner = {id_of(span): (peer, span) for peer, spans in enumerate(found) for span in spans}
    for peer, mine in enumerate(found):
        rounds = {id_of(span): span for span in with_name(mine, "round")}
        assert [attributes_of(span)["round"] for span in rounds.values()] == list(range(ROUNDS))
        assert all(span.parent is None for span in rounds.values())
        assert sum(attributes_of(span)["samples"] for span in rounds.values()) == rig.peers[peer].runner.totals.samples
        for span in set(mine) - set(rounds.values()):
            assert span.parent is not None, span.name
            around = rounds[span.parent.span_id]
            assert span.context is not None
            assert around.context is not None
            assert span.context.trace_id == around.context.trace_id
            (began, ended), (first, last) = times_of(span), times_of(around)
            assert first <= began <= ended
            assert ended <= last or span.name == "chunk", "a chunk may outlast its round"
        assert sum(attributes_of(span)["verdict"] == "counted" for span in with_name(mine, "chunk")) >= sum(
            attributes_of(span)["chunks"] for span in rounds.values()
        )
        exchanges = with_name(mine, "exchange")
        assert len(exchanges) == ROUNDS * 2 * phases
        for span in exchanges:
            (link,) = span.links
            theirs, other = owner[link.context.span_id]
            assert other.name == "exchange"
            assert (theirs, attributes_of(other)["neighbor"]) == (attributes_of(span)["neighbor"], peer)
            assert [attributes_of(other)[key] for key in ("round", "phase")] == [
                attributes_of(span)[key] for key in ("round", "phase")
            ]
            assert attributes_of(other)["send_bytes"] == attributes_of(span)["receive_bytes"]
            assert link.context.is_remote
        mixed = 3 if algorithm == "dpsgd" else 3 + phases  # a ring also looks up its members
        assert len(with_name(mine, "mix")) == ROUNDS * mixed


@pytest.mark.slow
@in_virtual_time
async def test_the_spans_of_carried_exchanges_are_linked_and_exported_during_the_run() -> None:
    exporter = InMemorySpanExporter()
    rig = Rig(config(peers=2, max_rounds=8, chunk_seconds=0.1))
    with mock.patch.object(PeerSpans, "close", mock.AsyncMock()):
        await build_traced(rig, {0: provider(exporter), 1: provider(InMemorySpanExporter())}).run()
    exchanges = with_name(exporter.get_finished_spans(), "exchange")
    assert [(attributes_of(span)["round"], len(span.links)) for span in exchanges] == [(k, 1) for k in range(6)]


def test_span_ids_do_not_depend_on_the_seed_of_python() -> None:
    exporter = InMemorySpanExporter()
    for _ in range(2):
        random.seed(7)
        spans = PeerSpans(provider(exporter))
        spans.round_begins(0)
        spans.round_broken(ValueError())
    contexts = [span.context for span in exporter.get_finished_spans()]
    ids = {number for context in contexts if context for number in (context.span_id, context.trace_id)}
    assert len(ids) == 4


@pytest.mark.slow
async def test_a_peer_with_tracing_trains_with_one_without() -> None:
    exporter = InMemorySpanExporter()
    rig = build_traced(Rig(config(peers=2, max_rounds=ROUNDS, max_staleness=0), over="grpc"), {0: provider(exporter)})
    await rig.run()
    assert [peer.runner.totals.rounds for peer in rig.peers] == [ROUNDS] * 2
    await rig.peers[0].close()
    exchanges = with_name(exporter.get_finished_spans(), "exchange")
    assert len(exchanges) == ROUNDS
    assert not any(span.links for span in exchanges)


async def test_the_id_of_a_span_that_is_not_sampled_is_not_sent() -> None:
    exporter = InMemorySpanExporter()
    rig = build_traced(Rig(config(peers=2, max_rounds=2)), {0: provider(exporter, sampler=ALWAYS_OFF)})
    with mock.patch.object(rig.transports[0], "send_trace") as send_trace:
        await rig.run()
    assert not exporter.get_finished_spans()
    send_trace.assert_not_called()


async def test_span_ids_of_neighbours_are_checked_and_their_number_is_limited() -> None:
    peer_spans = PeerSpans(provider(InMemorySpanExporter()))
    for nonsense in ("", "x" * 60_000, "00-" + "0" * 32 + "-" + "0" * 16 + "-01", TRACEPARENT[:-3], "\x00"):
        peer_spans.received(1, ExchangeKey(0, 0), nonsense)
    assert not peer_spans._early
    for round in range(10 * MAX_EARLY):
        peer_spans.received(1, ExchangeKey(round, 0), TRACEPARENT)
    assert len(peer_spans._early) == MAX_EARLY
    peer_spans.round_begins(20 * MAX_EARLY)
    assert not peer_spans._early


@pytest.mark.parametrize("over", ["memory", "grpc"])
async def test_the_transport_delivers_span_ids(over: str) -> None:
    links = Links(over)
    try:
        a, b = await links.pair()
        for key in (ExchangeKey(0, 0), ExchangeKey(2**63, 7)):
            a.transport.send_trace(1, key, TRACEPARENT)
        a.transport.send_trace(5, ExchangeKey(0, 0), TRACEPARENT)  # there is no connection to peer 5
        await b.recorder.until(lambda: len(b.recorder.traces) == 2)
        assert b.recorder.traces == [(0, ExchangeKey(0, 0), TRACEPARENT), (0, ExchangeKey(2**63, 7), TRACEPARENT)]
        assert not b.recorder.dropped
    finally:
        await links.stop()


class HangingExporter(SpanExporter):
    """Exports spans to a collector that does not respond. So `shutdown` hangs."""

    def __init__(self) -> None:
        self.may_end = threading.Event()

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        return SpanExportResult.SUCCESS

    def shutdown(self) -> None:
        self.may_end.wait(30)


async def test_a_peer_stops_although_the_collector_does_not_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spans, "FLUSH_SECONDS", 0.05)
    stuck = HangingExporter()
    peer_spans = PeerSpans(provider(stuck))
    async with asyncio.timeout(20):
        await peer_spans.close()
    stuck.may_end.set()
    for thread in threading.enumerate():
        if thread.name == "last spans":
            await asyncio.to_thread(thread.join, 10)


# options and installation


@pytest.mark.processes
def test_opentelemetry_is_not_imported_without_the_option() -> None:
    reader, writer = context().Pipe(duplex=False)
    process = context().Process(target=report_imports, args=(writer,))
    process.start()
    writer.close()
    assert reader.poll(50)
    assert json.loads(reader.recv_bytes()) == []
    process.join(20)
    assert process.exitcode == 0
    reader.close()


def test_a_missing_package_is_reported_in_one_sentence(grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch) -> None:
    find = importlib.util.find_spec
    monkeypatch.setattr("grapevine.launch.forking.forkserver.start_early", lambda config: None)
    monkeypatch.setattr("grapevine.monitoring.tracing.find_spec", lambda name: None if "sdk" in name else find(name))
    for arguments in (
        ("up", "--peers", "2"),
        ("peer", "--peer", "0", "--peers", "2", "--address", "127.0.0.1:1", "--address", "127.0.0.1:2"),
    ):
        done = grapevine(*arguments, "--tracing", "--metrics-port", "-1")
        assert (done.code, done.err.count("\n")) == (2, 1), done.err
        assert (
            "--tracing: OpenTelemetry is not installed; install it with pip install 'grapevine-train[tracing]'"
            in done.err
        )
    check_tracing(validated({}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("environment", "sentence"),
    [
        (
            {"OTEL_TRACES_EXPORTER": "jager"},
            "OTEL_TRACES_EXPORTER names jager, but jager is not installed; installed are:",
        ),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "names otlp, but otlp_proto_grpc is not installed"),
        ({"OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "-3"}, "an OTEL_.* variable is invalid"),
    ],
)
def test_an_invalid_exporter_is_reported_in_one_sentence(
    monkeypatch: pytest.MonkeyPatch, environment: dict[str, str], sentence: str
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(Fatal, match=sentence) as fatal:
        open_tracing(validated({"tracing": True}), 0)
    assert fatal.value.code is ExitCode.CONFIG


@contextmanager
def collector() -> Iterator[tuple[str, list[ExportTraceServiceRequest]]]:
    """Run a server on this machine that receives spans like an OpenTelemetry collector. Yield its address, and the list of received
    requests."""
    requests: list[ExportTraceServiceRequest] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            body = self.rfile.read(int(self.headers["Content-Length"]))
            requests.append(ExportTraceServiceRequest.FromString(body))
            self.send_response(200)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            return None

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", requests
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.slow
@pytest.mark.processes
def test_a_cluster_of_processes_sends_its_spans_to_a_collector() -> None:
    arguments = ["up", "--peers", "2", "--algorithm", "dpsgd", "--tracing", "--max-rounds", "4", "--metrics-port", "-1"]
    arguments += ["--closing", "barrier", "--preset", "wan"]  # otherwise the number of exchanges depends on the load
    with collector() as (endpoint, requests):
        process = ForkedCommand(arguments, OTEL_EXPORTER_OTLP_ENDPOINT=endpoint)
        out, err = process.communicate(timeout=150)
    process.stdout.close()
    process.stderr.close()
    assert process.returncode == 0, out + err
    spans = [
        (r, s) for request in requests for r in request.resource_spans for scope in r.scope_spans for s in scope.spans
    ]
    resources = [{a.key: a.value.string_value or a.value.int_value for a in r.resource.attributes} for r, _ in spans]
    assert {resource["service.name"] for resource in resources} == {"grapevine"}
    assert {resource["grapevine.peer"] for resource in resources} == {0, 1}
    names = Counter(
        (resource["grapevine.peer"], span.name) for resource, (_, span) in zip(resources, spans, strict=True)
    )
    assert [names[peer, "round"] for peer in (0, 1)] == [4, 4]
    assert [names[peer, "exchange"] for peer in (0, 1)] == [4, 4]
    ids = {span.span_id for _, span in spans}
    linked = [link.span_id for _, span in spans if span.name == "exchange" for link in span.links]
    assert len(linked) == 8
    assert set(linked) <= ids
    now = time.time_ns()
    assert all(now - 300e9 < span.start_time_unix_nano <= span.end_time_unix_nano <= now for _, span in spans)
