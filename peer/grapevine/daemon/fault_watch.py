"""Reports when a peer of the cluster becomes faulty, recovers or is evicted."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import ClassVar, Final

from grapevine.members.anomaly import Anomaly
from grapevine.members.findings import Finding, findings
from grapevine.members.records import Members
from grapevine.system.logs import event
from grapevine.system.own_process import print_warning

log = logging.getLogger("grapevine.peer")

CHECK_SECONDS: Final = 0.5


class FaultWatch:
    """Logs the changes of the findings in one peer's membership records.

    Args:
        prints: Whether to also print them, because scripts hide the log.
        note: Adds an event to the web page, given its kind, its peer and its text.

    Attributes:
        keep_checkpoints: Protects the checkpoints from before an anomaly, and returns a sentence about them or "".
        is_repeating: Returns whether another peer writes the same findings to this peer's log.
    """

    #: The peers of one process share a terminal. The first one prints the changes, and the last one to leave prints the summary.
    _printing: ClassVar[list[FaultWatch]] = []

    def __init__(self, members: Members, note: Callable[[str, int, str], None], *, prints: bool) -> None:
        self.keep_checkpoints: Callable[[Anomaly], str] = lambda anomaly: ""
        self.is_repeating: Callable[[], bool] = lambda: False
        self._members, self._note, self._prints = members, note, prints
        self._current: dict[int, Finding] = {}
        self._disputes: dict[int, Anomaly] = {}  # the first one of each peer

    async def run(self) -> None:
        """Report changes until the task is cancelled, and then the remaining findings."""
        if self._prints:
            self._printing.append(self)
        try:
            while True:
                await asyncio.sleep(CHECK_SECONDS)
                self.check()
        finally:
            self.check()
            if self._prints:
                self._printing.remove(self)
                for message in () if self._printing else self.summary():
                    print_warning(message)

    def summary(self) -> list[str]:
        """Return the warnings for the end of a run. The updates of a dispute stay in the model after that dispute has ended."""
        ongoing = {each.peer for each in self._current.values() if each.verdict == "disputed"}
        return [f"at the end of the training, {each.text}" for each in self._current.values()] + [
            f"the model may be damaged, because peer {peer} was disputed from round {anomaly.since}: {anomaly.cause}"
            for peer, anomaly in self._disputes.items()
            if peer not in ongoing
        ]

    def check(self) -> None:
        before, self._current = self._current, {each.peer: each for each in findings(self._members)}
        for peer in sorted(before.keys() - self._current.keys()):
            self._report(Finding(peer, "cleared", f"peer {peer} is no longer {before[peer].verdict}"))
        for peer, finding in self._current.items():
            if peer not in before or before[peer].verdict != finding.verdict:
                self._report(finding)

    def _report(self, finding: Finding) -> None:
        peer, verdict, text = finding
        self._note(verdict, peer, text)
        own, anomaly = self._members.own, self._members.held[peer].member.anomaly
        if anomaly is not None and not anomaly.is_outvoted:
            if not anomaly.is_quarantined:
                self._disputes.setdefault(peer, anomaly)
            target = f"{own.address} {peer if anomaly.is_quarantined else 'PEER'}"
            advice = "Check the data and the options. If they are right and this persists, restart all peers with --no-quarantine; "
            advice += f"remove a faulty peer with `grapevine evict {target}`"
            text = ". ".join(filter(None, (text, advice, self.keep_checkpoints(anomaly))))
        fields = event("fault", member=peer, verdict=verdict, reason=anomaly.reason if anomaly else "")
        log.log(logging.DEBUG if self.is_repeating() else logging.WARNING, "peer %d: %s", own.slot, text, extra=fields)
        if self._printing[:1] == [self]:
            print_warning(text)
