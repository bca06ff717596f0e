"""Tests the dashboard "Script", the alerts of scripts and the read token with a real Prometheus."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import time
from pathlib import Path

import pytest

from tests.docker.monitoring.panel_queries import boards, queries, with_variables
from tests.docker.monitoring.prometheus import Prometheus, running, static, wait_until
from tests.docker.monitoring.test_queries import VALUES, Monitoring, query_problems
from tests.ports import free_address, free_block
from tests.script.machines import machines
from tests.script.test_watching import SCRIPT, Watched
from tests.web.rig import running_server

pytestmark = [
    pytest.mark.scripts,
    pytest.mark.processes,
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="`prometheus` is not installed"),
]
#: These alerts can be right on a busy computer.
BUSY = "GrapevineLoopLag|GrapevineStraggler"


def wait_for_alerts(prometheus: Prometheus, *expected: str) -> None:
    prometheus.wait_until(
        f'ALERTS{{alertstate="firing",alertname!~"{BUSY}"}}',
        lambda found: {series["metric"]["alertname"] for series in found} == set(expected),
    )


@pytest.mark.timeout(400)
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
        os.kill(third.machine.pid, signal.SIGTERM)
        wait_for_alerts(prometheus)

        os.killpg(second.machine.pid, signal.SIGSTOP)
        wait_for_alerts(prometheus, "GrapevinePeerDown", "GrapevinePeerAlone")
        os.killpg(second.machine.pid, signal.SIGCONT)
        second.wait_until(lambda found: 0 < found["script_part_ratio"] < 1)
        wait_for_alerts(prometheus)

        def problems() -> list[str]:
            every = queries("script.json", boards()["script.json"])
            return [
                text for each in every for text in query_problems(monitoring, each, with_variables(each.expr, values))
            ]

        wait_until(problems, lambda found: not found)


@pytest.mark.parametrize(("token", "up"), [("the-token", "1"), ("READ_TOKEN", "0")])
async def test_the_static_configuration_has_a_place_for_the_token(token: str, up: str, tmp_path: Path) -> None:
    def scrape(port: int) -> None:
        with running(tmp_path, free_block(1), static([port]).replace("READ_TOKEN", token)) as prometheus:
            prometheus.wait_until("up", lambda found: [series["value"][1] for series in found] == [up])

    async with running_server(tokens=("the-token",)) as server:
        await asyncio.to_thread(scrape, server.port)
