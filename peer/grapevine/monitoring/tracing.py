"""Sets up the option `--tracing`. OpenTelemetry is an optional package, so the functions import it only if the option is set."""

import os
from importlib.metadata import entry_points
from importlib.util import find_spec
from typing import TYPE_CHECKING

from grapevine.options.config import Config
from grapevine.options.run_names import name_of
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.version import __version__

if TYPE_CHECKING:
    from opentelemetry.sdk.trace.export import SpanExporter

    from grapevine.monitoring.spans import PeerSpans

_EXPORTERS = "opentelemetry_traces_exporter"


def check_tracing(config: Config) -> None:
    """Raise Fatal if the user has set `--tracing`, but OpenTelemetry is not installed."""
    if config.tracing and (find_spec("opentelemetry") is None or find_spec("opentelemetry.sdk") is None):
        raise Fatal(
            ExitCode.CONFIG,
            "--tracing: OpenTelemetry is not installed; install it with pip install 'grapevine-train[tracing]'",
        )


def open_tracing(config: Config, peer: int) -> PeerSpans | None:
    """Prepare the recording and the export of OpenTelemetry spans for one peer. Return None if the user has not set `--tracing`.

    The environment variables OTEL_* choose where the spans are sent. Raises Fatal if OpenTelemetry or an exporter is not installed, or if a
    variable is invalid."""
    if not config.tracing:
        return None
    check_tracing(config)
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    from grapevine.monitoring.spans import PeerSpans

    resource: dict[str, str | int] = {
        "service.version": __version__,
        "service.instance.id": f"{name_of(config.run)}/{peer}",
        "grapevine.run": name_of(config.run),
        "grapevine.peer": peer,
    }
    if "OTEL_SERVICE_NAME" not in os.environ:
        resource["service.name"] = "grapevine"
    try:
        provider = TracerProvider(resource=Resource.create(resource), shutdown_on_exit=False)
        for name in map(str.strip, os.environ.get("OTEL_TRACES_EXPORTER", "otlp").split(",")):
            if name not in ("", "none"):
                provider.add_span_processor(BatchSpanProcessor(_load_exporter(name)))
    except ValueError as error:
        raise Fatal(ExitCode.CONFIG, f"--tracing: an OTEL_* variable is invalid: {error}") from None
    return PeerSpans(provider)


def _load_exporter(name: str) -> SpanExporter:
    wanted = name
    if name == "otlp":
        protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
        wanted = "otlp_proto_grpc" if protocol == "grpc" else "otlp_proto_http"
    entry_point = next(iter(entry_points(group=_EXPORTERS, name=wanted)), None)
    if entry_point is None:
        installed = ", ".join(sorted({point.name for point in entry_points(group=_EXPORTERS)}))
        raise Fatal(
            ExitCode.CONFIG,
            f"--tracing: OTEL_TRACES_EXPORTER names {name}, but {wanted} is not installed; installed are: {installed}",
        )
    exporter: SpanExporter = entry_point.load()()
    return exporter
