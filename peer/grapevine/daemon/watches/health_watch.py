"""Reports hung work and unhealthy checkpoints of one peer. It never stops anything, because a long compilation looks like a hang."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from grapevine.members.health import MAX_PROBLEM, CheckpointHealth, HangDetector
from grapevine.system.logs import event
from grapevine.system.own_process import print_notice

log = logging.getLogger("grapevine.peer")

CHECK_SECONDS: Final = 1.0
#: Shorter work never counts as hung, even with a short `--round-timeout`.
MIN_HUNG_SECONDS: Final = 10.0

_RECOVERED: Final = {
    "trainer_hung": "its training makes progress again",
    "evaluation_hung": "its evaluation makes progress again",
    "checkpoint_old": "its checkpoint is no longer overdue",
}


class HealthWatch:
    """Finds the problems that the log, `/readyz`, the page, `status` and the metrics show.

    Args:
        timeout: The value of `--round-timeout`.
        note: Adds an event to the web page, given its kind, its peer and its text.
        checkpoints: None if the peer writes no checkpoints.
        prints: Whether to also print the changes, because scripts hide the log.

    Attributes:
        problems: The descriptions of the current problems, by reason.
    """

    def __init__(
        self,
        peer: int,
        timeout: float,
        note: Callable[[str, int, str], None],
        checkpoints: CheckpointHealth | None,
        *,
        prints: bool,
    ) -> None:
        self.problems: dict[str, str] = {}
        self.checkpoints = checkpoints
        self._peer, self._note, self._prints = peer, note, prints
        self._timeout = max(timeout, MIN_HUNG_SECONDS)
        self._watched: list[tuple[str, str, Callable[[], int | None], HangDetector]] = []
        self._loop = asyncio.get_running_loop()

    def watch(self, name: str, work: Callable[[], int | None]) -> None:
        """Watch the "trainer", the "optimizer", the "script" or an "evaluation". `HangDetector.check` describes the result of `work`."""
        reason = "evaluation_hung" if name == "evaluation" else "trainer_hung"
        self._watched.append((reason, name, work, HangDetector(self._timeout)))

    def checkpoint_age(self) -> float | None:
        return None if self.checkpoints is None else max(self._loop.time() - self.checkpoints.saved_at, 0.0)

    async def run(self, rounds: Callable[[], int | None]) -> None:
        """Check the peer until the task is cancelled.

        Args:
            rounds: Returns the number of finished rounds, or None while the peer has no new state to save.
        """
        awake, before = 0.0, rounds()
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            awake += CHECK_SECONDS  # excludes the time for which the whole process was suspended
            found = {
                reason: f"its {name} has made no progress for {seconds:.0f} s; it hangs, or is unusually slow"
                for reason, name, work, detector in self._watched
                if (seconds := detector.check(work(), awake))
            }
            if self.checkpoints is not None:
                if (finished := rounds()) not in (None, before):
                    before = finished
                    self.checkpoints.advance(self._loop.time())
                found |= self.checkpoints.problems(self._loop.time())
            self._update(found)

    def _update(self, found: dict[str, str]) -> None:
        # A path can contain surrogates, which protobuf refuses.
        texts = {reason: text.encode(errors="replace").decode()[:MAX_PROBLEM] for reason, text in found.items()}
        before, self.problems = self.problems, texts
        for reason in sorted((before.keys() ^ texts.keys()) - {"checkpoint_failed"}):  # the writer logs its failures
            text = f"peer {self._peer}: {texts.get(reason, _RECOVERED[reason])}"
            fields = event("unhealthy", reason=reason) if reason in texts else event("healthy", reason=reason)
            log.warning("%s", text, extra=fields)
            self._note("differs" if reason in texts else "goes-on", self._peer, text)
            if self._prints:
                print_notice(text)
