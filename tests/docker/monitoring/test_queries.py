"""Tests that every query of the Grafana dashboards and of the Prometheus rules returns data. Prometheus reads the metrics of real clusters.

In the main test, one cluster runs D-PSGD with a slow peer, and another peer is killed. A second cluster runs MATCHA at the same time. All
durations of Prometheus are divided by 12 (prometheus.py), so a rate over one minute needs five seconds.
"""

import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.docker.monitoring.grafana.display import display, needs_grafana
from tests.docker.monitoring.panel_queries import PanelQuery, boards, panels, queries, with_variables
from tests.docker.monitoring.prometheus import (
    SCRAPE_SECONDS,
    SPEEDUP,
    Prometheus,
    finite,
    labels_of,
    running,
    static,
    wait_until,
)
from tests.launch.forked_command import ForkedCommand
from tests.ports import free_block
from tests.tasks.launch.test_up import assert_no_orphans, pids_of_peers, start_command, wait_for

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        shutil.which("prometheus") is None,
        reason="`prometheus` is not installed; the Debian package prometheus has it",
    ),
]
STRAGGLER, VICTIM = 0, 3
#: The time span in milliseconds over which Grafana computes rates. In this time, Prometheus reads the metrics four times.
RATE_MS = int(4 * SCRAPE_SECONDS * 1000)
VALUES = {"__rate_interval": f"{RATE_MS}ms", "__range": f"{15 * 60 // SPEEDUP}s", "peers": ".*", "neighbors": ".*"}
#: A scrape fails after SCRAPE_SECONDS, so the peers must not be busy.
RARE_EVALUATIONS = ("--eval-every", "2", "--metrics-eval-every", "2")
CHOSEN = {
    "cluster.json": {"run": "gossip"},
    "peer.json": {"run": "gossip", "peer": str(STRAGGLER)},
    "laboratory.json": {"runs": ".*"},
}
#: The dashboards and the rules that have data for tasks. test_script.py tests the others.
BOARDS = {name: board for name, board in boards().items() if name in CHOSEN}
FOR_SCRIPTS = {"GrapevineScriptLeftOut", "GrapevineSiteMissing"}
#: The alerts that the killed peer, the straggler and the NaN losses cause.
EXPECTED_ALERTS = {
    ("GrapevinePeerDown", str(VICTIM)),
    ("GrapevineStraggler", str(STRAGGLER)),
    ("GrapevineNonfiniteChunks", str(STRAGGLER)),
}


@dataclass(frozen=True, slots=True)
class Monitoring:
    """A Prometheus server that reads the metrics of running clusters. since: the (monotonic) time at which the server was started."""

    prometheus: Prometheus
    since: float

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.since


@pytest.fixture
def monitoring(tmp_path: Path) -> Iterator[Monitoring]:
    """Run two clusters, and a Prometheus server that reads their metrics. Kill a peer, and wait until all expected alerts fire. Then the
    test begins."""
    first = free_block(8)
    # long enough that the straggler is 4x slower also on a busy machine
    common = ["--chunk-seconds", "0.03", *RARE_EVALUATIONS]
    task = ["--task", "tests.docker.monitoring.tasks:SometimesNan"]
    gossip = ["--run", "gossip", "--algorithm", "dpsgd", "--peers", "4", "--straggler", f"{STRAGGLER}=6x", *task]
    gossip += [
        "--monitor",
        "loss",
        "--checkpoint",
        str(tmp_path / "saved"),
        "--save",
        str(tmp_path / "model.safetensors"),
    ]
    matcha = ["--run", "matcha", "--peers", "3", "--algorithm", "matcha", "--topology", "complete"]
    with (
        start_command("up", *gossip, *common, "--metrics-port", str(first)) as one,
        start_command("up", *matcha, *common, "--metrics-port", str(first + 4)) as two,
        running(tmp_path, first + 7, static(range(first, first + 7))) as prometheus,
    ):
        since = time.monotonic()
        for process in (one, two):
            wait_for(process, "loss")
        prometheus.wait_until("count(run_peer:grapevine_slowness:ratio_rate1m)", lambda found: _values(found) == [7.0])
        os.kill(pids_of_peers(one.pid)[VICTIM], signal.SIGKILL)
        firing = 'ALERTS{alertstate="firing",run="gossip"}'
        prometheus.wait_until(firing, lambda found: {_alert(series) for series in found} >= EXPECTED_ALERTS)
        yield Monitoring(prometheus, since)
        for process in (one, two):
            process.send_signal(signal.SIGINT)
        for process in (one, two):
            out, err = process.communicate(timeout=60)
            assert process.returncode == 0, out + err
            assert_no_orphans(process.pid)


@pytest.mark.slow
@pytest.mark.timeout(300)  # for a very busy machine
def test_every_query_of_panels_and_rules_returns_data(monitoring: Monitoring) -> None:
    """On a busy machine, Prometheus may read some metrics late. So the test repeats all queries until there is no problem any more, or
    until its time is over."""

    def problems() -> str:
        return "\n".join([*_panels(monitoring), *_variables(monitoring), *_rules(monitoring), *_numbers(monitoring)])

    wait_until(problems, lambda found: not found)


@needs_grafana
@pytest.mark.scripts
@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_grafana_displays_a_gossip_run_and_its_killed_peer(monitoring: Monitoring) -> None:
    """grafana/test_display.py checks exact values. A late scrape empties some panels, so each pattern must match only once."""
    variables = {**VALUES, "run": "gossip", "runs": ".*", "peer": str(STRAGGLER)}
    missing = {
        *(
            (f"cluster {panel['type']}: {panel['title']}", r".*=(?!No data|NaN)\w.*")
            for panel in panels(BOARDS["cluster.json"])
        ),
        ("cluster stat: Peers missing", "=1 red"),
        ("cluster state-timeline: Routes", f"peer . to {VICTIM}=missing red"),
        ("cluster state-timeline: Alerts", "GrapevinePeerDown=firing red"),
        ("cluster nodeGraph: Traffic between peers", r"peer 1=\d+\.00 rounds text"),
        ("cluster nodeGraph: Traffic between peers", r"1 to 2=[\d.]+ kB/s text"),
        ("peer state-timeline: State", f"peer {VICTIM}=suspect yellow"),
    }

    def still_missing() -> set[tuple[str, str]]:
        now = int(time.time())
        (screen,) = display(monitoring.prometheus, variables, now - int(monitoring.seconds), now)
        for panel, pattern in list(missing):
            if any(re.fullmatch(pattern, f"{name}={text} {color}") for name, text, color in screen[panel]):
                missing.remove((panel, pattern))
        return missing

    wait_until(still_missing, lambda found: not found)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("options", "condition"),
    [
        ("--algorithm dpsgd --closing barrier", "count({} == 0) == 3"),
        ("--algorithm shared-batch", "count({} == 0) == 3"),
        ("--algorithm relay --straggler 0=20x", "{} > 50 and on (peer) grapevine_round{{peer='0'}}"),
    ],
)
@pytest.mark.nightly
def test_only_a_slow_peer_is_rounds_behind(options: str, condition: str, tmp_path: Path) -> None:
    first = free_block(4)
    (query,) = (each for each in queries("cluster.json", BOARDS["cluster.json"]) if "Rounds behind" in each.where)
    behind = with_variables(query.expr, {**VALUES, "run": "grapevine"})
    with (
        start_command("up", "--peers", "3", "--chunk-seconds", "0.003", *options.split(), "--metrics-port", str(first)),
        running(tmp_path, first + 3, static(range(first, first + 3))) as prometheus,
    ):
        scrapes_differ = "max(grapevine_round) > min(grapevine_round > 20)"
        prometheus.wait_until(f"({condition.format(behind)}) and on () {scrapes_differ}", bool)


#: The labels of alerts that do not have exactly `run` and `peer`.
OTHER_LABELS = {
    "GrapevineConsensusDistanceGrows": {"run"},
    "GrapevineFaultyPeer": {"run", "peer", "verdict", "reason"},
    "GrapevinePeerMissing": {"run"},
    "GrapevineRunLost": {"run"},
    "GrapevineRunSplit": {"run"},
    "GrapevinePeerRefused": {"run", "field"},
}
OF_EDGES = {
    f"{board}.json: Exchange {title} (A)" for board in ("cluster", "peer") for title in ("rate", "staleness (rounds)")
}
#: These panels need a task with its own metrics, --monitor or --checkpoint.
OF_OPTIONS = {
    f"{board}.json: {title} (A)"
    for board in ("cluster", "peer")
    for title in ("Metrics of the task", "Best value", "Age of the last checkpoint")
}
#: Some panels have no data with some algorithms. These are the panels, by the name of the run. The dashboard of a single peer shows peer 0.
#: In the run "async", this is the parameter server, which computes no gradients.
WITHOUT_DATA = {
    "async": {
        *OF_OPTIONS,
        "peer.json: Train loss (A)",
        "peer.json: Slowness (A)",
        "peer.json: Idle time (A)",
        "peer.json: Trainer (A)",
        "laboratory.json: Activated matchings (A)",
    },
    "shared": {
        *OF_OPTIONS,
        *OF_EDGES,
        "laboratory.json: Activated matchings (A)",
        "peer.json: Duration of exchanges (A)",
    },
    "relay": {
        *OF_OPTIONS,
        *OF_EDGES,
        "laboratory.json: Activated matchings (A)",
        "peer.json: Duration of exchanges (A)",
    },
}


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_panels_have_data_for_algorithms_without_rounds(tmp_path: Path) -> None:
    """Algorithms without common rounds, such as relay, have no data for some panels (WITHOUT_DATA). All other panels must have data.
    docs/guides/monitoring.md also lists these exceptions."""
    first = free_block(10)
    common = ["--peers", "3", "--chunk-seconds", "0.1", *RARE_EVALUATIONS]
    with (
        start_command("up", "--run", "async", "--algorithm", "async-sgd", *common, "--metrics-port", str(first)) as one,
        start_command(
            "up", "--run", "shared", "--algorithm", "shared-batch", *common, "--metrics-port", str(first + 3)
        ) as two,
        start_command(
            "up", "--run", "relay", "--algorithm", "relay", *common, "--metrics-port", str(first + 6)
        ) as three,
        running(tmp_path, first + 9, static(range(first, first + 9))) as prometheus,
    ):
        monitoring = Monitoring(prometheus, time.monotonic())
        for process in (one, two, three):
            wait_for(process, "loss")
        prometheus.wait_until("count(run_peer:grapevine_slowness:ratio_rate1m)", lambda found: bool(found))
        for run, process in zip(WITHOUT_DATA, (one, two, three), strict=True):
            _wait_for_panels(monitoring, run, process)
        for expr in (
            'grapevine_rounds_total{run="async",peer="0",reason="gradient"} > 0',
            'grapevine_staleness_updates_sum{run="async",peer="0"} > 0',
        ):
            prometheus.wait_until(expr, lambda found: len(found) == 1)
        for process in (one, two, three):
            process.send_signal(signal.SIGINT)
        for process in (one, two, three):
            out, err = process.communicate(timeout=60)
            assert process.returncode == 0, out + err
            assert_no_orphans(process.pid)


def _wait_for_panels(monitoring: Monitoring, run: str, process: ForkedCommand) -> None:
    """Wait until each panel has had data, except those in WITHOUT_DATA. A late scrape empties some panels until the next one."""
    missing = _without_data(monitoring, run)

    def still_missing() -> set[str]:
        assert process.returncode is None, process.communicate(timeout=60)
        if missing != WITHOUT_DATA[run]:
            missing.intersection_update(_without_data(monitoring, run))
        return missing

    wait_until(still_missing, lambda found: found == WITHOUT_DATA[run])


def _without_data(monitoring: Monitoring, run: str) -> set[str]:
    """Return the names of the panels that have no data, or whose query fails. run: the run that the user has chosen in the dashboards. The
    dashboard of a single peer shows peer 0."""
    chosen = {"cluster.json": {"run": run}, "peer.json": {"run": run, "peer": "0"}, "laboratory.json": {"runs": run}}
    return {
        query.where
        for name, board in BOARDS.items()
        for query in queries(name, board)
        if any(query_problems(monitoring, query, with_variables(query.expr, {**VALUES, **chosen[name]})))
    }


def _panels(monitoring: Monitoring) -> Iterator[str]:
    """Yield a text for each problem with a query of a panel, for instance that it returns no data."""
    for name, board in BOARDS.items():
        values = {**VALUES, **CHOSEN[name]}
        for query in queries(name, board):
            yield from query_problems(monitoring, query, with_variables(query.expr, values))


def query_problems(monitoring: Monitoring, query: PanelQuery, expr: str) -> Iterator[str]:
    """Yield a text for each problem with one query of a panel. expr: the query, in which the variables already have values."""
    try:
        found = (
            monitoring.prometheus.range(expr, monitoring.seconds)
            if query.over_time
            else monitoring.prometheus.instant(expr)
        )
    except AssertionError as error:
        yield f"{query.where}: {error}"
        return
    if not found:
        yield f"{query.where}: no data: {expr}"
    for series in found:
        if not query.labels <= labels_of(series):
            yield f"{query.where}: {series['metric']} lacks one of {sorted(query.labels)}"
    samples = [value for series in found for _, value in series.get("values", [series.get("value")])]
    if found and not any(map(finite, samples)):
        yield f"{query.where}: no finite value: {expr}"
    if len({tuple(sorted((label, series["metric"].get(label)) for label in query.labels)) for series in found}) < len(
        found
    ):
        yield f"{query.where}: several series look alike: {[series['metric'] for series in found]}"


def _variables(monitoring: Monitoring) -> Iterator[str]:
    """In a dashboard, the user can choose a run and peers from lists (variables). Yield a text for each list with wrong entries."""
    for name, board in BOARDS.items():
        for variable in board["templating"]["list"]:
            if variable["type"] == "datasource":
                continue
            parts = re.fullmatch(
                r"label_values\((.+), (\w+)\)", with_variables(variable["query"], {**VALUES, **CHOSEN[name]})
            )
            assert parts, variable
            offered = monitoring.prometheus.get(f"label/{parts[2]}/values", **{"match[]": parts[1]})
            expected = {
                "run": ["gossip", "matcha"],
                "peer": ["0", "1", "2", "3"],
                "neighbor": ["1", "2", "3"],  # the ring has closed around the killed peer
            }[parts[2]]
            if offered != expected:
                yield f"{name}: ${variable['name']} offers {offered}"


def _rules(monitoring: Monitoring) -> Iterator[str]:
    """Yield a text for each problem with a rule of Prometheus. An alert returns no data as long as its condition is false. So each
    comparison gets the word `bool`, with which it always returns data."""
    for group in monitoring.prometheus.get("rules")["groups"]:
        for rule in group["rules"]:
            if rule["health"] != "ok":
                yield f"{rule['name']}: {rule.get('lastError')}"
            if rule["name"] in FOR_SCRIPTS:
                continue
            everything = re.sub(r" (==|!=|>=|<=|>|<) ", r" \1 bool ", rule["query"])
            everything = everything.removesuffix(" unless on (run) grapevine_state")  # the runs have not ended
            found = monitoring.prometheus.instant(everything)
            keys = {"run", "peer"} if "peer" in rule["name"] or rule["type"] == "alerting" else {"run"}
            keys = OTHER_LABELS.get(rule["name"], keys)
            if not found:
                yield f"{rule['name']}: no data: {everything}"
            yield from (
                f"{rule['name']}: {series['metric']}" for series in found if labels_of(series) - {"__name__"} != keys
            )
            if rule["type"] == "recording" and not monitoring.prometheus.instant(rule["name"]):
                yield f"{rule['name']} was not recorded"


def _numbers(monitoring: Monitoring) -> Iterator[str]:
    """Yield a text for each panel that shows a wrong value. For instance, one of four peers was killed, so three must train. And the shares
    of time in a panel must add up to 1."""
    known: dict[str, Callable[[float], bool]] = {
        "cluster.json: Peers training (A)": lambda value: value == 3,
        "cluster.json: Peers missing (A)": lambda value: value == 1,
        "cluster.json: Alerts (A)": lambda value: value >= len(EXPECTED_ALERTS),
        "cluster.json: Idle time (A)": lambda value: 0 <= value <= 1,
        "peer.json: Slowness (A)": lambda value: value > 2,
    }
    shares = {
        "cluster.json: Fraction of wall time (A)",
        "peer.json: Fraction of wall time (A)",
        "peer.json: Trainer (A)",
    }
    for name, board in BOARDS.items():
        for query in queries(name, board):
            expr = with_variables(query.expr, {**VALUES, **CHOSEN[name]})
            if query.where == "peer.json: Slowness (A)":  # it varies with the load, but its alert has fired
                expr = f"max_over_time(({expr})[5m:100ms])"
            is_valid = known.pop(query.where, None)
            if is_valid and not all(map(is_valid, _values(monitoring.prometheus.instant(expr)))):
                yield f"{query.where}: {monitoring.prometheus.instant(expr)}"
            if query.where in shares and abs(sum(_values(monitoring.prometheus.instant(expr))) - 1) > 1e-6:
                yield f"{query.where}: the shares do not add up to 1: {monitoring.prometheus.instant(expr)}"
    yield from known
    nodes, edges = (
        monitoring.prometheus.instant(with_variables(query.expr, {**VALUES, **CHOSEN["cluster.json"]}))
        for query in queries("cluster.json", BOARDS["cluster.json"])
        if query.where.startswith("cluster.json: Traffic between peers")
    )
    ids = {node["metric"]["id"] for node in nodes}
    ends = {edge["metric"][end] for edge in edges for end in ("source", "target")}
    if not {str(STRAGGLER), str(VICTIM)} <= ends <= ids:
        yield f"the node graph has edges without a node: {ends - ids}"


def _values(found: list[dict[str, Any]]) -> list[float]:
    return [float(series["value"][1]) for series in found]


def _alert(series: dict[str, Any]) -> tuple[str, str]:
    labels = series["metric"]
    return labels["alertname"], labels.get("peer", "")
