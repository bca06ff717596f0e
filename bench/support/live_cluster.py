"""Runs `grapevine up`, and measures the throughput of its peers while they train."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.security.keyring import keyrings_for
from grapevine.wire.gossip_pb2 import StatusReply


@contextmanager
def training(words: Sequence[object]) -> Iterator[str]:
    """Start a cluster with these options. Yield the address of a peer as soon as all train."""
    command = [sys.executable, "-m", "grapevine", "up", "--save", "none", "--log-format", "json", *map(str, words)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        assert process.stdout is not None
        try:
            output = []
            for line in process.stdout:
                output.append(line)
                if line.startswith("{") and (event := json.loads(line)).get("event") == "ready":
                    threading.Thread(target=process.stdout.read, daemon=True).start()
                    yield event["address"]
                    return
            raise SystemExit("the cluster did not start\n" + "".join(output))
        finally:
            process.terminate()


async def _statuses(crawl: Crawl) -> list[StatusReply]:
    """Return a new status of each peer. On a busy host, that takes several attempts."""
    found: dict[int, StatusReply] = {}
    for _ in range(10):
        await crawl.refresh()
        found = {status.peer: status for status in crawl.answering} | found
        if len(found) == crawl.first.num_peers:
            return [status for _, status in sorted(found.items())]
        await asyncio.sleep(1)
    raise SystemExit(f"only {len(found)} of {crawl.first.num_peers} peers answer")


async def _samples_per_second(crawl: Crawl, seconds: float) -> float:
    await asyncio.sleep(seconds / 3)
    before = await _statuses(crawl)
    await asyncio.sleep(seconds)
    pairs = zip(before, await _statuses(crawl), strict=True)
    return sum((new.samples - old.samples) / (new.seconds - old.seconds) for old, new in pairs)


async def throughputs(address: str, seconds: float, pause_seconds: float) -> tuple[float, float]:
    """Return the cluster's samples per second before and after a pause of every fourth peer.

    Each is measured for `seconds`, after a warm-up of a third of that time.
    """
    crawl = Crawl(address, keyrings_for(address, None), timeout=20.0)
    try:
        before = await _samples_per_second(crawl, seconds)
        pids = [status.pid for status in (await _statuses(crawl))[3::4]]
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            await asyncio.sleep(pause_seconds)
        finally:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
        return before, await _samples_per_second(crawl, seconds)
    finally:
        await crawl.close()
