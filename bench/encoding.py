"""Measure the CPU time to encode and decode the messages of a step, and to replay a read in a fast-forward.

    python bench/encoding.py      # ten seconds

To compare two releases, run this file with the Python environment of each.
"""

from __future__ import annotations

import random
import time
import timeit
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

from grapevine.allreduce.contribution import AllReduceResult, Contribution
from grapevine.allreduce.decision import AllReducePlan
from grapevine.balancing.shards import ShardRange
from grapevine.scripts.forward.hooks.recovery.reads import TensorReadLog
from grapevine.scripts.forward.protocol import encoding, local_messages
from grapevine.scripts.forward.protocol import messages as calls
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.runtime.state.read_hooks import seen_reads
from grapevine.shared_batch import messages as batches


def microseconds(function: Callable[[], object]) -> float:
    return 1e6 * min(timeit.repeat(function, timer=time.process_time, number=50, repeat=25)) / 50


def floats(count: int) -> tuple[float, ...]:
    return tuple(random.random() for _ in range(count))


def close_of(peers: range) -> AllReducePlan:
    return AllReducePlan(20_000, 0, dict.fromkeys(peers, 32.0), (), (25_000_000, 0), "fp32", grace=random.random())


def entry_of(peers: range) -> calls.LogEntry:
    fingerprint = Fingerprint((0.001, 0.9, 0.999), floats(36), (floats(14),))
    sources = {peer: peer for peer in peers}
    entry = calls.LogEntry((20_000, 0), "2260940358 [(128, 784)]", fingerprint, dict.fromkeys(peers, 32), sources)
    return entry._replace(gap=random.random(), data=bytes(5120))


def step_of_calls(peers: range) -> list[encoding.Message]:
    """Return the messages of a follower and its script for a forward pass and the all-reduce of its gradients."""
    entry = entry_of(peers)
    position = entry.position
    assert entry.fingerprint is not None
    shards = calls.ShardReport(
        position, entry.name, entry.fingerprint, 5, entry.shard_sizes, (1,), seconds=random.random()
    )
    view = local_messages.DaemonReply(
        calls.ShardingPlan({5: {peer: random.random() for peer in peers}}), position, position, position
    )
    exchange: list[encoding.Message] = [local_messages.ScriptRequest(position), shards, shards, entry, entry, view]
    return [
        *exchange,
        calls.NewEntry(None, None, b"", random.random()),
        *exchange,
        calls.NewEntry(close_of(peers), calls.Route(entry.sources), b"", random.random()),
        calls.PeerStatus(
            position, position, position, costs={5: calls.CallCost(128, 1, random.random(), random.random())}
        ),
    ]


def step_of_batches(peers: range) -> list[batches.Message]:
    """Return the messages of a follower for a step with a large model."""
    present, settings = (1 << 160) - 1, '[{"lr": 0.001}]'
    about = Contribution("0-0123456789abcdef", 32.0, present, True, settings, num_made=20_000, batch_size=128)
    origin = batches.Origin(20_000, 1, 1 << 40)
    plan = batches.Plan({peer: ShardRange(*sorted(floats(2))) for peer in peers}, 2)
    return [
        batches.Gradient(20_000, about, random.random(), 32.0, 2, 25_000_000, None),
        close_of(peers),
        batches.Have(20_000, 0, None),
        batches.Done(origin, origin, AllReduceResult(128.0, present, True, settings), plan, (), None),
    ]


def round_trip(engine: Any, messages: list[Any]) -> None:
    for message in messages:
        assert engine.decode(engine.encode(message)) is not None


def replayed_reads(count: int) -> float:
    """Return the microseconds for a step that calls `item()` this many times."""
    log: list[calls.LogEntry] = []
    communicator: Any = SimpleNamespace(
        record=log.append,
        lookup_reads=lambda: log[0],
        positions=SimpleNamespace(reads=(1, 0)),
        has_zeros=True,
        failure=None,
    )
    reads = TensorReadLog(communicator, lambda: bool(log))
    loss = torch.rand(())

    def step() -> None:
        for _ in range(count):
            loss.item()
        reads.flush()

    with seen_reads(lambda: reads):
        return microseconds(step)


def main() -> None:
    random.seed(0)
    for peers in range(4), range(32):
        steps = (
            ("the default engine", encoding, step_of_calls(peers)),
            ("loader sharding", batches, step_of_batches(peers)),
        )
        for name, engine, messages in steps:
            duration = microseconds(partial(round_trip, engine, messages))
            print(f"a step of {name}, {len(peers)} peers: {duration:.0f} µs")
    for name, entry in (
        ("a sharded forward pass", entry_of(range(4))),
        ("reads", calls.LogEntry((20_000, 1, 3), "reads", gap=0.1)),
    ):
        data = encoding.encode(entry)
        duration = microseconds(partial(encoding.decode, data))
        print(f"decoding the entry of {name}: {duration:.1f} µs, header of {len(data) - len(entry.data)} bytes")
    for count in 1, 10:
        print(f"replaying {count} reads of a step: {replayed_reads(count):.0f} µs")


if __name__ == "__main__":
    main()
