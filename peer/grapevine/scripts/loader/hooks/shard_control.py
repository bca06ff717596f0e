"""Applies the leader's shard assignments to the data loaders of this peer."""

import torch

from grapevine.balancing.pace import SpeedupMeter
from grapevine.balancing.shards import ShardAssignment
from grapevine.scripts.channel.shared_batches import GradientReduced
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.loader.batches import Batches
from grapevine.system.own_process import print_notice


class ShardControl:
    """Sets this peer's shard of each batch, and the weight of its gradient.

    Attributes:
        num_cores: The number of threads that this process may use while the other peers on this host are idle. 0 leaves it unchanged.
        reported_samples: The number of samples per step, if the script reports it with `Cluster.step`.
    """

    def __init__(self, daemon: EngineConnection, batches: Batches, pace: SpeedupMeter) -> None:
        self._daemon = daemon
        self._batches = batches
        self._pace = pace
        self.num_cores = 0
        self.reported_samples: float | None = None
        self._num_threads = torch.get_num_threads()
        self._num_to_drop = 0  # if positive, this many upcoming shards are already scheduled to be dropped
        self._is_silent = pace.is_whole  # also set after the warning that batches can't be sharded

    def assign(self, share: ShardAssignment | None) -> None:
        """Switch to a new shard, and use the cores of the local peers while they are idle. None changes nothing."""
        if share is not None:
            self._pace.use(share)
            self._batches.use_part(share.part, share.delay, self._daemon.join().peer if share.part.start else 0)
            if self.num_cores:
                before, after = self._num_threads, self.num_cores
                if share.num_peers > 1:
                    before, after = after, before
                if torch.get_num_threads() == before:  # otherwise the script has set it
                    torch.set_num_threads(after)

    def follow(self, result: GradientReduced) -> None:
        """Apply the assignment that came with an all-reduce. If this peer is behind, drop its next shards so that it catches up."""
        self.assign(result.share)
        self._report_problem()
        if result.num_behind > max(self._num_to_drop, 0):
            self._batches.catch_up(result.num_behind - max(self._num_to_drop, 0))
            self._num_to_drop = result.num_behind

    def step_weight(self) -> float:
        """Return the weight of this step's gradient, usually its number of samples. Call this once per all-reduce."""
        samples = self._batches.samples_of_step()
        if not samples:
            self._num_to_drop -= 1
        return samples if self.reported_samples is None or self._batches.problem is None else self.reported_samples

    def _report_problem(self) -> None:
        """Print once why the batches can't be sharded, if there are other peers."""
        if self._is_silent or not self._daemon.num_others or (problem := self._batches.problem) is None:
            return
        self._is_silent = True
        print_notice(f"{problem}. Until then, each peer computes full batches, so the steps are no faster")
