"""Observe the current run of a comparison for the live view. Its log has the address of one peer, through which the others are found."""

import asyncio
import math
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import fields
from typing import Any, Final

from grapevine.monitoring.report.observation import Observation
from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.monitoring.terminal.table import Row
from grapevine.security.keyring import keyrings_for
from grapevine.transport.client import PeerUnreachable

EVERY_SECONDS: Final = 0.5
TIMEOUT_SECONDS: Final = 1.0


class CellWatch:
    """A context manager that monitors the current run of a comparison.

    A separate thread with its own event loop polls the peers, because the main thread blocks on the run's log.

    Attributes:
        curve: The loss of the mean model over time, from the log.
        rows: The rows of the table of peers.
    """

    def __init__(self) -> None:
        self.curve: list[Observation] = []
        self.rows: Sequence[Row] = ()
        self._address = ""  # the address of a peer of the current run; empty if no peer runs
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._query()), name="cell watch", daemon=True)

    def __enter__(self) -> CellWatch:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopped.set()
        self._thread.join(2 * TIMEOUT_SECONDS)

    def reset(self) -> None:
        """Delete the data about the previous run, because another run of the comparison begins."""
        self._address, self.rows, self.curve = "", (), []

    def add_log_line(self, entry: Mapping[str, Any]) -> None:
        """Update `curve` or the address of a peer with an entry of the log. There, null stands for NaN and infinite values."""
        if entry.get("event") == "ready":
            self._address = entry["address"]
        elif entry.get("event") == "progress":
            values = {field.name: entry[field.name] for field in fields(Observation)}
            numbers: dict[str, Any] = {name: math.nan if value is None else value for name, value in values.items()}
            self.curve.append(Observation(**numbers))

    async def _query(self) -> None:
        """Request the status of the peers again and again, until the context ends."""
        crawl, queried = None, ""
        while not self._stopped.is_set():
            address = self._address
            if address != queried:
                if crawl is not None:
                    await crawl.close()
                crawl = Crawl(address, keyrings_for(address, None), TIMEOUT_SECONDS) if address else None
                queried = address
            if crawl is not None:
                with suppress(PeerUnreachable):  # the peer has stopped; the log reports the end of the run
                    await crawl.refresh()
                if self._address == queried:
                    self.rows = list(crawl.rows.values())
            await asyncio.sleep(EVERY_SECONDS)
        if crawl is not None:
            await crawl.close()
