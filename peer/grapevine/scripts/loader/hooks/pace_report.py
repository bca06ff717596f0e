"""Reports the throughput and the speedup of loader sharding to the user."""

from collections.abc import Iterator
from contextlib import contextmanager

from grapevine.balancing.pace import SpeedupMeter
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.scripts.system.run_queue import RunQueue
from grapevine.system.own_process import print_notice


class PaceReporter:
    """Records each step in a `SpeedupMeter`, and prints its messages."""

    def __init__(self, daemon: EngineConnection, batches: Batches, gradients: Gradients, pace: SpeedupMeter) -> None:
        self._daemon = daemon
        self._batches = batches
        self._gradients = gradients
        self._pace = pace
        self._run_queue = RunQueue()
        self._contention = 0.0

    @contextmanager
    def communicating(self) -> Iterator[None]:
        """Ignore the wait for a CPU core inside a `with` block, whose whole duration counts as overhead anyway."""
        self._contention += self._run_queue.take()
        yield
        self._run_queue.take()

    def _take_contention(self) -> float:
        seconds, self._contention = self.contention, 0.0
        return seconds

    @property
    def contention(self) -> float:
        """The seconds that the script has waited for a CPU core since the last step."""
        self._contention += self._run_queue.take()
        return self._contention

    def record_step(self, waiting: float, own: float, total: float, num_bytes: int) -> None:
        """Record an all-reduce.

        Args:
            waiting: Its duration in seconds, including the gradient copies.
            own: The number of samples of this peer.
            total: The number of samples of all peers.
            num_bytes: The size of the gradient, after PowerSGD if that is used.
        """
        if self._gradients.is_in_step:
            self._pace.add_wait(waiting, 1, num_bytes)
            return
        self._pace.is_unshardable = self._batches.problem is not None and not self._pace.is_whole
        is_replicated = self._batches.batch_size > 0 and total > max(own, self._batches.num_whole)
        self._pace.add(
            waiting,
            own,
            total,
            num_bytes,
            is_replicated=is_replicated,
            size=self._batches.num_whole,
            contention=self._take_contention(),
        )
        self._pace.num_missing += max(self._batches.num_whole - total, 0.0)
        self.print_news()

    def record_local_step(self, weight: float) -> None:
        """Record a step with `weight` samples that needed no all-reduce."""
        # A peer that left may still have been assigned shards of prefetched batches.
        self._pace.num_missing += max(self._batches.num_whole - weight, 0.0)
        self._pace.add(0.0, weight, weight, size=self._batches.num_whole, contention=self._take_contention())

    def record_round_trip(self, seconds: float) -> None:
        self._pace.round_trip = seconds

    def print_news(self) -> None:
        self._pace.num_gone = max(self._pace.num_peers - 1 - self._daemon.num_others, 0)
        for message in self._pace.news():
            print_notice(message)

    def summary(self) -> list[str]:
        """Return the summary messages about steps, speedup and loss. There are none if the loop ran no step."""
        if not self._pace.num_steps:
            return []
        messages = list(self._pace.summary())
        if losses := self._gradients.whole_loss:
            messages.append(f"the loss of the last step is {sum(map(float, losses)):.4g}")
        if self._pace.has_shared and self._batches.num_whole:
            messages.append("training metrics that the script summed over batches cover only this peer's samples")
        return messages
