"""Tests the JSON log of `grapevine up`, and that `grapevine top` shows the same cluster. The peers are real processes."""

import asyncio
import json
import os
import re
import signal
import socket
from typing import Any, TextIO

import pytest

from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.security.keyring import keyrings_for
from tests.tasks.launch.test_up import DONE_WITHIN, assert_no_orphans, start_command, wait_for

pytestmark = pytest.mark.processes


class Log:
    """Reads the JSON log of a running command. entries: all log entries that were read so far."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.entries: list[dict[str, Any]] = []

    def until(self, event: str) -> dict[str, Any]:
        """Read the log until an entry has this event name, and return the entry."""
        for line in self._stream:
            self.entries.append(json.loads(line))
            if self.entries[-1]["event"] == event:
                return self.entries[-1]
        raise AssertionError(f"the event {event} is missing in {self.entries}")

    def events(self, peer: int | None) -> set[str]:
        return {entry["event"] for entry in self.entries if entry["peer"] == peer}


def top(address: str) -> list[str]:
    with start_command("top", address, "--once", "--timeout", "5") as process:
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
    return out.splitlines()


async def pid_of(peer: int, address: str) -> int:
    crawl = Crawl(address, keyrings_for(address, None), 5.0)
    try:
        await crawl.refresh()
        status = crawl.rows[peer].status
        assert status is not None
        return status.pid
    finally:
        await crawl.close()


def test_the_log_is_json_and_top_shows_the_cluster() -> None:
    words = ["--peers", "3", "--chunk-seconds", "0.005", "--log-format", "json", "--log-level", "info"]
    words += ["--algorithm", "dpsgd"]  # with shared batches, a peer that was late has no bar until it takes part again
    with start_command("up", *words) as process:
        log = Log(process.stderr)
        address = log.until("ready")["address"]
        log.until("progress")
        lines = top(address)
        assert lines[0] == "run 'grapevine': 3 peers, dpsgd on a ring, task digits"
        assert "3 of 3 peers answer" in lines[1]
        assert lines.pop(2).startswith("direct links: 3, round trip ")
        assert [line.split()[0] for line in lines[3:7]] == ["peer", "0", "1", "2"]
        assert all("%" in line for line in lines[4:7]), f"each peer has a bar with a percentage: {lines}"
        os.kill(asyncio.run(pid_of(2, address)), signal.SIGKILL)
        died = log.until("peer-died")
        assert (died["level"], died["logger"], died["peer"]) == ("warning", "grapevine.cluster", None)
        assert (died["about"], died["reason"]) == (2, "killed by signal 9")
        lines = top(address)
        assert "2 of 3 peers answer" in lines[1]
        assert "no answer" in lines[-2]
        process.send_signal(signal.SIGINT)
        summary = log.until("summary")
        assert summary["rounds"] > 0
        assert summary["error"] is None
        out, err = process.communicate(timeout=DONE_WITHIN)
        log.entries += [json.loads(line) for line in err.splitlines()]
        assert (process.returncode, out) == (0, "")
        assert_no_orphans(process.pid)
    assert {"start", "said", "ready", "progress", "peer-died", "summary"} <= log.events(None)
    for peer in (0, 1):
        assert "member" in log.events(peer)
        lost = [entry for entry in log.entries if entry["peer"] == peer and "neighbor" in entry]
        assert lost[0]["event"] in ("link-lost", "neighbor-silent"), "either event can be the first one"
        assert lost[0]["neighbor"] == 2


@pytest.mark.slow
@pytest.mark.timeout(150)
@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0"])
def test_the_command_that_up_prints_for_top_works_in_another_terminal(listen: str) -> None:
    if "::" in listen and not has_ipv6():
        pytest.skip("there is no IPv6 loopback here")
    with start_command("up", "--peers", "2", "--chunk-seconds", "0.004", GRAPEVINE_LISTEN=listen) as process:
        printed = re.search(r"in another terminal: grapevine top (\S+)", wait_for(process, "to watch them"))
        assert printed
        assert "2 of 2 peers answer" in "\n".join(top(printed[1]))
        assert not re.match(r"0\.0\.0\.0|\[::\]|:", printed[1]), "not every system can connect to a wildcard address"
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=DONE_WITHIN)
        assert process.returncode == 0, out + err
        assert_no_orphans(process.pid)


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
