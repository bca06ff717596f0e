"""Reports when a peer of the cluster has large updates, becomes faulty, recovers or is evicted."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import ClassVar, Final

from grapevine.members.anomaly import Anomaly, format_ratio
from grapevine.members.findings import Finding, findings, name_of
from grapevine.members.records import Member, Members
from grapevine.system.logs import event
from grapevine.system.own_process import print_notice, print_warning

log = logging.getLogger("grapevine.peer")

CHECK_SECONDS: Final = 0.5
#: With shared data, a rare class gives all peers large updates. Only this many are named, unless something was withheld.
MAX_WARNED: Final = 3


class FaultWatch:
    """Logs the changes of the findings in one peer's membership records.

    Args:
        prints: Whether to also print them, because scripts hide the log.
        note: Adds an event to the web page, given its kind, its peer and its text.
        keep_checkpoints: Protects the checkpoints from before an anomaly, and returns a sentence about them or "".
        is_repeating: Returns whether another peer writes the same findings to this peer's log.
    """

    #: The peers of one process share a terminal. The first one prints the changes, and the last one to leave prints the summary.
    _printing: ClassVar[list[FaultWatch]] = []

    def __init__(
        self,
        members: Members,
        note: Callable[[str, int, str], None],
        keep_checkpoints: Callable[[Anomaly], str],
        is_repeating: Callable[[], bool],
        *,
        prints: bool,
    ) -> None:
        self._keep_checkpoints, self._is_repeating = keep_checkpoints, is_repeating
        self._members, self._note, self._prints = members, note, prints
        self._current: dict[int, Finding] = {}
        self._disputes: dict[int, Anomaly] = {}  # the first one of each peer
        self._warned: set[int] = set()  # the peers whose large updates were reported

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
                if shortened := self.shortened():
                    print_notice(shortened)

    def summary(self) -> list[str]:
        """Return the warnings for the end of a run. The updates of a dispute stay in the model after that dispute has ended."""
        ongoing = {each.peer for each in self._current.values() if each.verdict == "disputed"}
        verdicts = [f"at the end of the training, {each.text}" for each in self._current.values()] + [
            f"the model may be damaged, because peer {peer} was disputed from round {anomaly.since}: {anomaly.cause}"
            for peer, anomaly in self._disputes.items()
            if peer not in ongoing
        ]
        return verdicts + [each.screened.describe(name_of(each)) for each in self._notable()]

    def shortened(self) -> str:
        """Return a sentence with the number of this peer's shortened steps, unless `summary` has it, or there are none."""
        own = self._members.own
        if not (count := own.screened.num_shortened) or own in self._notable():
            return ""
        return f"peer {own.slot}: {count:,} large step{' was' if count == 1 else 's were'} shortened to what the loss justified"

    def check(self) -> None:
        before, self._current = self._current, {each.peer: each for each in findings(self._members)}
        for peer in sorted(before.keys() - self._current.keys()):
            self._report(Finding(peer, "cleared", f"peer {peer} is no longer {before[peer].verdict}"))
        for peer, finding in self._current.items():
            if peer not in before or before[peer].verdict != finding.verdict:
                self._report(finding)
        for member in self._notable():
            is_due = member.screened.ratio and (member.screened.num_limited or len(self._warned) < MAX_WARNED)
            if is_due and member.slot not in self._warned:
                self._warned.add(member.slot)
                if member.slot not in self._current:  # a verdict says more
                    self._report_large(member)

    def _notable(self) -> list[Member]:
        """Return the peers with withheld updates, and those with the most large ones."""
        notable = [held.member for held in self._members.held.values() if held.member.screened.is_notable]
        notable.sort(key=lambda each: each.screened, reverse=True)
        return [each for rank, each in enumerate(notable) if rank < MAX_WARNED or each.screened.num_limited]

    def _report_large(self, member: Member) -> None:
        ratio = member.screened.ratio
        effect = "so far they are used in full"
        if member.screened.num_limited or member.screened.num_shortened:
            effect = "some were capped or dropped" if member.screened.num_limited else "some were shortened"
        text = f"{name_of(member)} has updates of up to {format_ratio(ratio)} times the usual size; {effect}"
        self._note("large", member.slot, text)
        advice = "A rare class can cause this; otherwise check its data and its options"
        self._warn(f"{text}. {advice}", event("large-updates", member=member.slot, ratio=ratio))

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
            text = ". ".join(filter(None, (text, advice, self._keep_checkpoints(anomaly))))
        self._warn(text, event("fault", member=peer, verdict=verdict, reason=anomaly.reason if anomaly else ""))

    def _warn(self, text: str, fields: Mapping[str, object]) -> None:
        level = logging.DEBUG if self._is_repeating() else logging.WARNING
        log.log(level, "peer %d: %s", self._members.slot, text, extra=fields)
        if self._printing[:1] == [self]:
            print_warning(text)
