"""Tests the dashboard "Script", the alerts of scripts and the read token with a real Prometheus."""

import asyncio
import os
import re
import shutil
import signal
import time
from pathlib import Path

import pytest

from tests.docker.monitoring.panel_queries import boards, queries, with_variables
from tests.docker.monitoring.prometheus import Prometheus, running, static, wait_until
from tests.docker.monitoring.test_queries import VALUES, Monitoring, query_problems
from tests.monitoring.web.rig import running_server
from tests.ports import free_address, free_block
from tests.scripts.gossip.test_faults import STEP, finish, start_site
from tests.scripts.machines import Machine, machines
from tests.scripts.test_watching import SCRIPT, Watched

pytestmark = [
    pytest.mark.scripts,
    pytest.mark.processes,
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="`prometheus` is not installed"),
]
#: These alerts can be right on a busy computer.
BUSY = "GrapevineLoopLag|GrapevineStraggler"
QUERIES = list(queries("script.json", boards()["script.json"]))
OF_SITES = [each for each in QUERIES if "site" in each.labels]
OF_EDGES = [each for each in QUERIES if each.where.startswith("script.json: Exchange ")]
OF_RESULTS = [each for each in QUERIES if re.search("grapevine_(eval|best)_", each.expr)]
OF_CHECKPOINTS = [each for each in QUERIES if "checkpoint" in each.where]


def wait_for_alerts(prometheus: Prometheus, *expected: str) -> None:
    prometheus.wait_until(
        f'ALERTS{{alertstate="firing",alertname!~"{BUSY}"}}',
        lambda found: {series["metric"]["alertname"] for series in found} == set(expected),
    )


@pytest.mark.timeout(400)
@pytest.mark.nightly
def test_every_panel_has_data_and_every_alert_ends_with_its_cause(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    port, address = free_block(4), free_address()
    with machines(tmp_path) as machine, running(tmp_path, port + 3, static(range(port, port + 3))) as prometheus:

        def start(number: int, scale: str) -> Watched:
            return Watched(machine("run", "--join", address, "--metrics-port", str(port + number), "train.py", scale))

        monitoring = Monitoring(prometheus, time.monotonic())
        first, second, third = start(0, "1"), start(1, "1"), start(2, "3")
        wait_for_alerts(prometheus, "GrapevineScriptLeftOut")
        values = {**VALUES, "run": first.state()["about"]["run"]}
        (lost,) = (with_variables(each.expr, values) for each in QUERIES if each.where == "script.json: Lost (A)")
        prometheus.wait_until(f"({lost}) == 0", bool)
        os.kill(third.machine.pid, signal.SIGTERM)
        prometheus.wait_until(f"({lost}) == 1", bool)
        wait_for_alerts(prometheus)

        os.killpg(second.machine.pid, signal.SIGSTOP)
        wait_for_alerts(prometheus, "GrapevinePeerDown", "GrapevinePeerAlone")
        prometheus.wait_until(f"({lost}) == 2", bool)
        os.killpg(second.machine.pid, signal.SIGCONT)
        prometheus.wait_until(f"({lost}) == 1", bool)
        second.wait_until(lambda found: 0 < found["script_part_ratio"] < 1)
        wait_for_alerts(prometheus)

        def problems() -> list[str]:
            every = [each for each in QUERIES if each not in OF_SITES + OF_EDGES + OF_CHECKPOINTS + OF_RESULTS]
            return [
                text for each in every for text in query_problems(monitoring, each, with_variables(each.expr, values))
            ]

        wait_until(problems, lambda found: not found)


@pytest.mark.timeout(400)
@pytest.mark.nightly
def test_alert_panels_and_summary_show_a_restarted_site_and_one_that_never_joins(tmp_path: Path) -> None:
    port = free_block(3)
    words = ["--join", free_address(), "--peers", "3", "--min-peers", "2", "--partition", "own"]
    with machines(tmp_path) as machine, running(tmp_path, port + 2, static([port, port + 1])) as prometheus:

        def start(site: int) -> Machine:
            return start_site(machine, tmp_path, site, [*words, "--metrics-port", str(port + site)])

        def wait_for_sites(query: str, *sites: str) -> None:
            prometheus.wait_until(query, lambda found: {each["metric"]["site"] for each in found} == set(sites))

        alert = 'ALERTS{alertstate="firing",alertname="GrapevineSiteMissing"}'
        (first := start(0)).wait_for("waiting until 2")
        (second := start(1)).wait_for(STEP, count=20)
        wait_for_sites(alert, "2")
        assert len(OF_EDGES) == 2
        for each in OF_EDGES:
            values = {**VALUES, **prometheus.instant(alert)[0]["metric"]}
            prometheus.wait_until(f"({with_variables(each.expr, values)}) >= 0", bool)
        second.kill()
        wait_for_sites(alert, "1", "2")
        assert len(OF_SITES) == 3
        for each in OF_SITES:
            wait_for_sites(f"{with_variables(each.expr, prometheus.instant(alert)[0]['metric'])} > 0", "1", "2")
        position = int((second := start(1)).wait_for(r"(?<=the run is at step )\d+"))
        wait_for_sites(alert, "2")
        first.wait_for_more(STEP, 50)
        missed = []
        for output in finish([first, second], tmp_path):
            restarted = re.search(r"peer 1 on \S+ were missing for .* (\d+) steps; it took part in the last", output)
            assert restarted
            missed.append(int(restarted[1]))
            never = re.search(r"peer 2 were missing at the END .* (\d+) steps, because it never joined", output)
            assert never
            assert int(never[1]) > position / 2, "the restarted site has the earlier steps too"
        assert missed[1] > missed[0] / 2, "the restarted site knows of its own absence"


@pytest.mark.parametrize(("token", "up"), [("the-token", "1"), ("READ_TOKEN", "0")])
async def test_the_static_configuration_has_a_place_for_the_token(token: str, up: str, tmp_path: Path) -> None:
    def scrape(port: int) -> None:
        with running(tmp_path, free_block(1), static([port]).replace("READ_TOKEN", token)) as prometheus:
            prometheus.wait_until("up", lambda found: [series["value"][1] for series in found] == [up])

    async with running_server(tokens=("the-token",)) as server:
        await asyncio.to_thread(scrape, server.port)
