"""Write docs/reference/metrics.md from peer/grapevine/monitoring/metrics.py, the fields of a peer in docs/reference/report.md from
peer/grapevine/monitoring/report/figures.py, and docs/reference/alerts.md from docker/prometheus/rules/alerts.yml.

    python bench/pages/metrics_page.py [--check]

--check: write nothing; exit with code 1 if a committed page is out of date.
"""

import argparse
import re
import sys
from dataclasses import fields
from pathlib import Path

from grapevine.monitoring.metrics import SECTIONS, Metric
from grapevine.monitoring.report.figures import PeerSummary

FOLDER = Path(__file__).parents[2] / "docs" / "reference"
ALERTS = Path(__file__).parents[2] / "docker" / "prometheus" / "rules" / "alerts.yml"
#: The list of a peer's fields in the report is between these lines.
BEGIN, END = "<!-- `python bench/pages/metrics_page.py` writes this list. -->\n\n", "\n<!-- end of the list -->"

HEAD = """# Metrics

<!-- Written by `python bench/pages/metrics_page.py` from peer/grapevine/monitoring/metrics.py and
peer/grapevine/monitoring/report/figures.py. Change the descriptions there. -->

Each peer exports these metrics for Prometheus at `/metrics` on its `--metrics-port`. All of them have the labels `run` (`--run`) and
`peer` (number of the peer). The label `neighbor` is the id of a neighbour.
A plug-in can add [metrics of its own](../guides/plug-ins.md#metrics).

A scrape takes about 4 ms with 8 neighbours, and 18 ms with 64. In this time the peer does not answer others (`python -m bench.scrape`,
2026-12-31).

Useful queries:

| query | result |
|---|---|
| `rate(grapevine_activity_seconds_total[1m])` | time breakdown of a peer |
| `rate(grapevine_waited_seconds_total[1m])` | fraction of time in which it waits for another peer |
| `rate(x_sum[1m]) / rate(x_count[1m])` | mean of a histogram or summary `x` |
"""

ALERTS_HEAD = """# Alerts

<!-- Written by `python bench/pages/metrics_page.py` from the `#:` comments of docker/prometheus/rules/alerts.yml. Change them there. -->

[Prometheus](../guides/monitoring.md#prometheus-and-grafana) shows these alerts at `/alerts`.
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true")
    check = parser.parse_args().check
    pages = {"metrics.md": metrics_page(), "report.md": report_page(), "alerts.md": alerts_page()}
    for name, text in pages.items():
        if not check:
            (FOLDER / name).write_text(text)
        elif (FOLDER / name).read_text() != text:
            sys.exit(f"{name} is out of date: run python bench/pages/metrics_page.py")


def alerts_page() -> str:
    """Return the text of docs/reference/alerts.md: the severity of each alert, and the `#:` lines above it."""
    parts = [ALERTS_HEAD]
    pattern = r"((?:^ +#:.*\n)+) +- alert: (\w+)\n(?s:.*?)severity: (\w+)"
    for comment, name, severity in re.findall(pattern, ALERTS.read_text(), re.MULTILINE):
        runbook = re.sub(r"^ +#: ?", "", comment, flags=re.MULTILINE)
        parts.append(f"## {name}\n\n**{severity.capitalize()}.** {runbook}")
    return "\n".join(parts)


def report_page() -> str:
    """Return the text of docs/reference/report.md with the current list of a peer's fields."""
    head, _, rest = (FOLDER / "report.md").read_text().partition(BEGIN)
    shown = [figure for figure in fields(PeerSummary) if figure.metadata["report"]]
    lines = "\n".join(f"- `{figure.name}`: {figure.metadata['meaning']}" for figure in shown)
    return f"{head}{BEGIN}{lines}\n{END}{rest.partition(END)[2]}"


def metrics_page() -> str:
    """Return the text of docs/reference/metrics.md."""
    parts = [HEAD]
    for title, metrics in SECTIONS.items():
        rows = "\n".join(map(_row, metrics))
        parts.append(f"## {title}\n\n| metric | type | meaning |\n|---|---|---|\n{rows}\n")
    parts.append(
        "On Linux, there are also the usual metrics of a process: `process_resident_memory_bytes`, `process_virtual_memory_bytes`,\n"
        "`process_cpu_seconds_total`, `process_open_fds`, `process_max_fds`, `process_start_time_seconds`.\n"
    )
    return "\n".join(parts)


def _row(metric: Metric) -> str:
    labels = [_label(name, meaning) for name, meaning in metric.labels.items()]
    meaning = (
        f"{metric.help}. {'Labels' if len(labels) > 1 else 'Label'}: {'; '.join(labels)}" if labels else metric.help
    )
    cells = (f"`{metric.name}`", metric.kind, meaning)
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def _label(name: str, meaning: str) -> str:
    """Return the name of a label with its meaning. If the name alone is clear, return only the name."""
    is_clear = name == "neighbor" or meaning == f"--{name.replace('_', '-')}"
    return f"`{name}`" if is_clear else f"`{name}`: {meaning}"


if __name__ == "__main__":
    main()
