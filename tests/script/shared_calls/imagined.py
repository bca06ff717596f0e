"""A cluster of two machines inside one process, without a daemon. It divides every call that can be divided."""

from __future__ import annotations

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

from grapevine.protocols.shared_calls.messages import Division, Entry, Plan, Position, Shards, View, join
from grapevine.script.shared_calls.exchanges import Exchanges, Sum
from grapevine.script.shared_calls.hooks import Hooks
from grapevine.script.shared_calls.profile.budget import TimeBudget
from grapevine.script.shared_calls.reduction.group import Group

SCRIPTS = Path(__file__).parents[1] / "scripts"
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(SCRIPTS)
    patch.setenv("PAUSE", "0")
    habits: Any = importlib.import_module("habits")


class _Teams(dict[int, dict[int, float]]):
    def get(self, *_: Any) -> Any:
        return {0: 1.0, 1: 1.0}


class Imagined(Exchanges):
    """This process is machine 0. It also computes what machine 1 would send, as it does if that machine is lost.

    num_divided, num_sums: how many calls it has divided, and how many vectors it has added up."""

    def __init__(self) -> None:
        connection, unused = Pipe()
        unused.close()
        super().__init__(connection, 0)
        self.link.view = View(Plan(_Teams()))
        self.gain.min_batch_norm = 16
        # The load of the computer must not postpone a check.
        self.gain.timer.budget = TimeBudget(time.monotonic(), math.inf)
        self.num_divided = self.num_sums = 0

    @property
    def obstacles(self) -> list[str | None]:
        """Of each kind of call, beginning with the first one."""
        return [kind.recipe and kind.recipe.obstacle for kind in self.gain.kinds]

    def lookup(self, position: Position, **_: Any) -> Entry | None:
        return None

    def ask(self, *_: Any, **__: Any) -> list[Any]:
        return []

    def begin(self, *_: Any) -> None:
        pass

    def gather(self, shards: Shards, compute: Callable[[int, Division], tuple[bytes, bool]]) -> Entry | None:
        data = join([compute(shard, shards.division)[0] for shard in shards.division])
        self.num_divided += 1
        sources = {shard: shard for shard in shards.division}
        return Entry(shards.position, shards.name, None, shards.division, sources, data=data)

    def veto(self, *_: Any) -> None:
        return None

    def add_up(self, total: Sum) -> Tensor | None:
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
    exchanges = Imagined()
    hooks = Hooks(lambda: exchanges, Group())
    try:
        with hooks.active():
            yield exchanges
    finally:
        hooks.parts[1].discard()
        exchanges.link.close()
