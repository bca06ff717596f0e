"""Tests the declarations of the Prometheus metrics, and docs/reference/metrics.md, which is generated from them."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from grapevine.gossip.round_closing.policies import CloseReason
from grapevine.monitoring import metrics
from grapevine.monitoring.metrics import EVERYWHERE, METRICS, Metric
from grapevine.monitoring.report.figures import CLOSE_REASONS

ROOT = Path(__file__).parents[2]
UNITS = {"seconds", "bytes", "ratio", "updates"}


@pytest.mark.slow
@pytest.mark.parametrize("metric", METRICS, ids=lambda metric: metric.name)
def test_names_follow_the_conventions(metric: Metric) -> None:
    assert re.fullmatch(r"grapevine_[a-z_]+", metric.name)
    assert metric.name.endswith("_total") is (metric.kind == "counter")
    assert metric.name.endswith("_info") is (metric.kind == "info")
    assert not re.search(r"_(sum|count|bucket|created|milliseconds|ms|percent|kib|mb)\b", metric.name)
    if UNITS & set(metric.name.split("_")):
        assert metric.name.removesuffix("_total").rpartition("_")[2] in UNITS, (
            "a unit must be the last word of the name"
        )
    assert bool(metric.buckets) is (metric.kind == "histogram")
    assert list(metric.buckets) == sorted(set(metric.buckets))
    assert not {"le", "quantile", "instance", "job", *EVERYWHERE} & set(metric.labels)
    assert all(re.fullmatch(r"[a-z_]+", name) and meaning for name, meaning in metric.labels.items())
    assert metric.help
    assert not metric.help.endswith(".")
    assert "\n" not in metric.help
    assert "\\" not in metric.help


def test_every_reason_for_closing_a_round_is_explained() -> None:
    assert set(CLOSE_REASONS) == set(CloseReason)


def test_every_reason_for_dropping_a_message_is_declared_and_explained() -> None:
    table = (ROOT / "peer/grapevine/transport/README.md").read_text().partition("| reason |")[2].partition("\n\n")[0]
    assert sorted(re.findall(r"^\| `(\w+)`", table, re.MULTILINE)) == sorted(metrics.DROPS)
    link = (ROOT / "peer/grapevine/transport/link.py").read_text()
    assert set(re.findall(r'on_dropped\(self\.peer, "(\w+)"', link)) <= set(metrics.DROPS)


def test_no_name_is_declared_twice() -> None:
    assert len({metric.name for metric in METRICS}) == len(METRICS)


@pytest.mark.slow
def test_the_generated_pages_are_current() -> None:
    script = [sys.executable, "bench/pages/metrics_page.py", "--check"]
    done = subprocess.run(script, cwd=ROOT, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stderr
