"""Tests the texts, numbers and colours of the dashboards. A real Prometheus answers their queries from a fixed history."""

import json
import subprocess
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pytest

from grapevine.members.script_status import STATES, TIME_PARTS
from grapevine.monitoring.metrics import ACTIVITIES
from grapevine.monitoring.report.figures import CLOSE_REASONS
from tests.docker.monitoring.grafana.display import HERE, Screen, display, needs_grafana
from tests.docker.monitoring.prometheus import SHIPPED, TIMEOUT_SECONDS, running
from tests.ports import free_block

START, SECONDS = 1_700_000_000, 10
VARIABLES = {"__rate_interval": "4s", "__range": "1h", "run": "a", "peer": "0"} | dict.fromkeys(
    ("runs", "peers", "neighbors"), ".*"
)


def gauge(name: str, *values: float | None, **labels: object) -> Iterator[str]:
    """Yield one sample per second in the OpenMetrics format. The last value repeats, and None is a gap."""
    selector = ",".join(f'{label}="{value}"' for label, value in {"run": "a", "peer": 0, **labels}.items())
    for at in range(SECONDS + 1):
        if (value := values[min(at, len(values) - 1)]) is not None:
            yield f"{name}{{{selector}}} {value} {START + at}\n"


def counter(name: str, rate: float, **labels: object) -> Iterator[str]:
    return gauge(name, *(rate * at for at in range(SECONDS + 1)), **labels)


def states(name: str, label: str, sequence: Sequence[str], **labels: object) -> Iterator[str]:
    for state in set(sequence):
        yield from gauge(name, *(int(each == state) for each in sequence), **labels, **{label: state})


def history() -> Iterator[Iterator[str]]:
    """Peer 0 is a straggler whose address changes, peer 3 is lost, and the link from 0 to 2 is closed."""
    for peer, slowness in enumerate((4, 1.6, 1)):
        yield counter("grapevine_round", 2, peer=peer)
        yield counter("grapevine_samples_total", 400 / slowness, peer=peer, fate="applied")
        yield counter("grapevine_trainer_seconds_total", peer / 4, peer=peer, state="idle")
        yield counter("grapevine_trainer_seconds_total", 1 - peer / 4, peer=peer, state="computing")
        yield gauge("run_peer:grapevine_slowness:ratio_rate1m", slowness, peer=peer)
        yield gauge("grapevine_state", 1, peer=peer, state="training" if peer else "resting")
    yield gauge("grapevine_peers", 3, state="alive")
    yield gauge("grapevine_peers", 1, state="suspect")
    yield gauge("grapevine_round_age_seconds", 1, None, instance="old")
    yield gauge("grapevine_round_age_seconds", None, 2, instance="new")
    for neighbor, rate in ((1, 2500.0), (2, 0.0), (3, 0.0)):
        yield counter("grapevine_neighbor_sent_bytes_total", rate, neighbor=neighbor)
    for peer, other, rate in ((0, 1, 0.1), (1, 0, 0.5)):
        yield counter("grapevine_waited_seconds_total", rate, peer=peer, waited_for=other)
    for bound, rate in (("0.0", 9), ("1.0", 10), ("+Inf", 10)):
        yield counter("grapevine_staleness_updates_bucket", rate, le=bound)
    yield from (counter("grapevine_activity_seconds_total", 1, activity=each) for each in ACTIVITIES)
    yield from (counter("grapevine_rounds_total", 0.25, reason=each) for each in CLOSE_REASONS)
    yield states("grapevine_neighbor_route", "route", ("direct", "forwarded", "connecting", "missing"), neighbor=3)
    yield states("grapevine_neighbor_state", "state", ("absent", "alive", "suspect", "left"), neighbor=3)
    for peer, (model, round, value) in enumerate(
        (("mean", 10, 9), ("mean", 20, -2), ("replica", 10, 3), ("replica", 20, 5))
    ):
        yield gauge("grapevine_evaluated_model", 1, peer=peer, model=model)
        yield gauge("grapevine_eval_round", round, peer=peer)
        yield gauge("grapevine_eval_loss", value, peer=peer)
        yield gauge("grapevine_eval_metric", 2 * value, peer=peer, metric="recall@5")
    yield gauge("grapevine_checkpoint_age_seconds", 12)
    yield gauge("grapevine_slices_per_model", 8)
    yield gauge("grapevine_faulty", 0, 1)
    yield gauge("grapevine_unhealthy", 0, 1)
    yield gauge("ALERTS", 1, None, alertname="Down", alertstate="pending")
    yield gauge("ALERTS", None, 1, alertname="Down", alertstate="firing")
    yield gauge("grapevine_script_info", 1, host="alice", device="cpu")
    yield states("grapevine_script_state", "state", (*STATES, "training"))
    yield gauge("grapevine_script_gain_limit", 1, limit="flat")
    yield gauge("grapevine_script_progress_ratio", 0.25)
    yield gauge("grapevine_gain_ratio", 0)
    yield from (counter("grapevine_script_seconds_total", 1, part=each) for each in TIME_PARTS)


class Screens(NamedTuple):
    running: Screen
    dead: Screen


@pytest.fixture(scope="module")
def screens(tmp_path_factory: pytest.TempPathFactory) -> Screens:
    folder = tmp_path_factory.mktemp("prometheus")
    (folder / "history").write_text("".join(line for series in history() for line in series) + "# EOF\n")
    backfill = ["promtool", "tsdb", "create-blocks-from", "openmetrics", "history", "data"]
    subprocess.run(backfill, cwd=folder, check=True, timeout=TIMEOUT_SECONDS)
    with running(folder, free_block(1), "") as prometheus:
        # A series disappears five minutes after its last sample.
        return Screens(*display(prometheus, VARIABLES, START, START + SECONDS, START + SECONDS + 310))


def summary(screen: Screen, panel: str) -> dict[str, str]:
    """Return the texts under each name. A colour follows its text, unless it is the normal text colour."""
    texts: dict[str, list[str]] = {}
    for name, text, color in screen[panel]:
        texts.setdefault(name, []).append(f"{text} {color}".removesuffix(" text"))
    return {name: ", ".join(each) for name, each in texts.items()}


ROUTES = {"peer 0 to 3": "direct green, forwarded blue, connecting yellow, missing red"}
EXPECTED = {
    "cluster state-timeline: Routes": ROUTES,
    "script state-timeline: Routes": ROUTES,
    "cluster state-timeline: Alerts": {"Down": "pending yellow, firing red"},
    "cluster state-timeline: Faulty peers": {"peer 0": "healthy green, faulty red"},
    "cluster state-timeline: Unhealthy peers": {"peer 0": "healthy green, unhealthy red"},
    "peer state-timeline: State": {"peer 3": "absent purple, alive green, suspect yellow, left blue"},
    "script state-timeline: States": {
        "alice (peer 0)": "starting blue, training green, idle blue, fast-forwarding yellow, disconnected red, mismatched red, "
        "excluded red, ended blue, training green"
    },
    "cluster nodeGraph: Traffic between peers": {
        **dict.fromkeys(("peer 0", "peer 1", "peer 2"), "20.00 rounds"),
        "peer 3": "",
        "0 to 1": "2.50 kB/s",
        "0 to 3": "0.00 kB/s",
    },
    "cluster timeseries: Test loss": {"mean": "-2 green", "replica": "4 #F2CC0C"},
    "cluster timeseries: Metrics of the task": {"recall@5 (mean)": "-4 green", "recall@5 (replica)": "8 #F2CC0C"},
    "cluster timeseries: Age of the last checkpoint": {"peer 0": "12 s green"},
    "peer timeseries: Slices per model": {"peer 0": "8 green"},
    "cluster bargauge: Slowness": {"peer 0": "4.0 x red", "peer 1": "1.6 x yellow", "peer 2": "1.0 x green"},
    "cluster table: Waiting time": {
        "peer\\waited_for": "0, 1",
        "0": "0% transparent, 50% red",
        "1": "10% yellow, 0% transparent",
    },
    "cluster table: Peers": {
        "peer": "0, 1, 2",
        "round": "20, 20, 20",
        "samples per second": "100, 250, 400",
        "slowness": "4.0 x red, 1.6 x yellow, 1.0 x green",
        "idle": "0%, 25%, 50%",
        **dict.fromkeys(("train loss", "staleness (updates)", "memory"), ", , "),
    },
    "cluster stat: Peers training": {"": "3 blue"},
    "cluster stat: Peers missing": {"": "1 red"},
    "cluster stat: Samples per second": {"": "750 blue"},
    "cluster stat: Rounds per second": {"": "2 blue"},
    "cluster stat: Idle time": {"": "25% yellow"},
    "peer stat: State": {"": "idle blue"},
    "peer stat: Last round": {"": "2 s blue"},
    "script stat: Progress": {"": "25% blue"},
    "script stat: Speedup": {"": "No data"},
    "script stat: Bottleneck": {"": "inefficient shards blue"},
    "laboratory timeseries: Staleness (updates), 99th percentile": {"a": "1 green"},
}


@needs_grafana
@pytest.mark.parametrize("panel", EXPECTED)
@pytest.mark.slow
def test_a_panel_displays_its_texts_and_colours(screens: Screens, panel: str) -> None:
    assert summary(screens.running, panel) == EXPECTED[panel]


@pytest.mark.slow
@needs_grafana
def test_the_columns_of_the_matrix_are_in_the_order_of_its_rows(screens: Screens) -> None:
    assert list(summary(screens.running, "cluster table: Waiting time"))[1:] == ["0", "1"]


@pytest.mark.slow
@needs_grafana
def test_the_lines_of_a_panel_have_names_and_different_colours(screens: Screens) -> None:
    assert set(summary(screens.running, "cluster timeseries: Why rounds close")) == set(CLOSE_REASONS.values())
    assert set(summary(screens.running, "script timeseries: Time breakdown")) == set(TIME_PARTS.values())
    for panel, lines in screens.running.items():
        assert "timeseries" not in panel or len({line.color for line in lines}) == len(lines), panel


@needs_grafana
def test_the_last_values_of_a_dead_run_do_not_look_current(screens: Screens) -> None:
    for panel, items in screens.dead.items():
        if " stat: " in panel or "nodeGraph" in panel:
            assert {item.text for item in items} <= {"No data", "0", ""}, panel
    assert summary(screens.dead, "cluster stat: Peers missing") == {"": "No data"}
    assert summary(screens.dead, "laboratory table: Results")["samples"] == "7.50 K"


def test_the_packages_have_the_version_of_the_image_and_name_no_registry() -> None:
    packages = json.loads((HERE / "package-lock.json").read_text())["packages"]
    version = packages["node_modules/@grafana/data"]["version"]
    assert f"grafana/grafana:{version}" in (SHIPPED.parents[1] / "docker-compose.yml").read_text()
    assert not any("resolved" in each for each in packages.values()), "use npm's --omit-lockfile-registry-resolved"
