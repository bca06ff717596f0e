"""A cluster of two machines inside one process, without a daemon. It divides every call that can be divided."""

import importlib
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.all_reduce_request import AllReduceRequest
from grapevine.scripts.forward.hooks.calls import module_call
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.hooks import TorchHooks
from grapevine.scripts.forward.hooks.profile.budget import TimeBudget
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from grapevine.scripts.forward.protocol.local_messages import DaemonReply
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, ShardingPlan, ShardReport, ShardSizes, join

SCRIPTS = Path(__file__).parents[1] / "programs"
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(SCRIPTS)
    patch.setenv("PAUSE", "0")
    habits: Any = importlib.import_module("habits")


class _Teams(dict[int, dict[int, float]]):
    def get(self, *_: Any) -> Any:
        return {0: 1.0, 1: 1.0}


class Imagined(Communicator):
    """This process is machine 0. It also computes what machine 1 would send, as it does if that machine is lost.

    num_divided, num_sums: how many calls it has divided, and how many vectors it has added up."""

    def __init__(self) -> None:
        connection, unused = Pipe()
        unused.close()
        super().__init__(connection, 0)
        self.link.view = DaemonReply(ShardingPlan(_Teams()))
        self.profiler.min_batch_norm = 16
        # The load of the computer must not postpone a check.
        self.profiler.timer.budget = TimeBudget(time.monotonic(), math.inf)
        self.num_divided = self.num_sums = 0
        self.exit_codes: list[int] = []

    @property
    def obstacles(self) -> list[str | None]:
        """Of each kind of call, beginning with the first one."""
        return [signature.sharding_spec and signature.sharding_spec.obstacle for signature in self.profiler.signatures]

    def lookup(self, position: Position, **_: Any) -> LogEntry | None:
        return None

    def ask(self, *_: Any, **__: Any) -> list[Any]:
        return []

    def begin(self, *_: Any) -> None:
        pass

    def gather(
        self, shards: ShardReport, compute: Callable[[int, ShardSizes], tuple[bytes, bool]], _: object
    ) -> LogEntry | None:
        data = join([compute(shard, shards.shard_sizes)[0] for shard in shards.shard_sizes])
        self.num_divided += 1
        sources = {shard: shard for shard in shards.shard_sizes}
        return LogEntry(shards.position, shards.name, None, shards.shard_sizes, sources, data=data)

    def veto(self, *_: Any) -> None:
        return None

    def all_reduce(self, total: AllReduceRequest) -> Tensor | None:
        self.num_sums += 1
        vectors = torch.zeros(2, total.size, dtype=total.dtype, device="cpu")
        for machine in total.rows:
            total.fill([machine], vectors[machine])
        return vectors.sum(0)

    def open_stream(self, *_: Any, **__: Any) -> None:
        return None


@contextmanager
def imagined() -> Iterator[Imagined]:
    """Share the calls inside a `with` block."""
    communicator = Imagined()
    hooks = TorchHooks(lambda: communicator, HostGroup())
    try:
        with hooks.active(), pytest.MonkeyPatch.context() as patches:
            patches.setattr(module_call, "set_exit_code", communicator.exit_codes.append)
            yield communicator
    finally:
        hooks.parts.gradients.discard()
        communicator.link.close()
