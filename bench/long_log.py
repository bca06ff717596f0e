"""Check that the default engine's replicated log scales: memory stays flat, checkpoints stay cheap, and a new peer joins.

    python bench/long_log.py                  # a million steps with one entry each; about three minutes and 1 GB of disk space
    python bench/long_log.py --entries 5      # as many entries as a typical script has; five times the time and the space

The entries are generated. The daemon's protocol, store and checkpoints handle them in one process, without sockets and without a script.
It needs Linux. The exit code is 1 if a goal is missed.
"""

import argparse
import asyncio
import resource
import statistics
import tempfile
import time
import zlib
from pathlib import Path
from typing import Final

import torch

from grapevine.options.request import ClusterRequest
from grapevine.scripts.forward.daemon.checkpoints import CallCheckpoints
from grapevine.scripts.forward.daemon.log_store import LogStore
from grapevine.scripts.forward.protocol.actions import ReplyToScript, StateSaved
from grapevine.scripts.forward.protocol.encoding import decode, encode
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint
from grapevine.scripts.forward.protocol.leader import LeaderOptions
from grapevine.scripts.forward.protocol.local_messages import ScriptRequest
from grapevine.scripts.forward.protocol.log import ReplicatedLog
from grapevine.scripts.forward.protocol.member import Member
from grapevine.scripts.forward.protocol.messages import LogEntry, Position, StateOffer, join, split
from grapevine.scripts.forward.protocol.replica import LogReplica

#: The steps between two checkpoints. Times are the medians of `WINDOW` checkpoints, after which the log's memory is also warm.
INTERVAL, WINDOW = 1000, 10
MAX_GROWTH_MB: Final = 16
MARK: Final = Fingerprint((0.001, 0.9), (0.25,) * 4, ((1.5, 2.5),))
ROWS: Final = {0: 16, 1: 16}
SOURCES: Final = {0: 0, 1: 1}
DATA: Final = join([join([bytes(50), bytes(50)])])
#: The kinds of entries, which take turns.
KINDS: Final = (
    LogEntry((), "model", MARK, ROWS, SOURCES, False, 0.02, 0.05, DATA),
    LogEntry((), "loss", data=DATA),
    LogEntry((), "gradients", MARK, ROWS, SOURCES, True, 0.0, 0.05),
    LogEntry((), "reads", data=DATA),
    LogEntry((), "batches", data=DATA),
)


def peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def written_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split()[3])


def new_member(slot: int) -> Member:
    return Member(slot, LeaderOptions(), host=slot, replica=LogReplica(ReplicatedLog(LogStore())))


async def train(
    member: Member, request: ClusterRequest, num_steps: int, num_entries: int
) -> tuple[int, dict[str, bool]]:
    """Generate the log, with checkpoints. Return its checksum, and whether each goal is met."""
    checkpoints, state = CallCheckpoints(request, 0, member.log), torch.zeros(1000, dtype=torch.uint8)
    checksum, seconds, sizes, peaks = 0, [], [], []
    print("step       peak memory   checkpoint")
    for step in range(1, num_steps + 1):
        for number in range(num_entries):
            entry = LogEntry((step, 0, number), *KINDS[(step + number) % len(KINDS)][1:])
            member.log.add(entry, encoded := encode(entry))
            checksum = zlib.crc32(encoded, checksum)
        member.log.trim(position := (step, 2))
        if step % INTERVAL:
            continue
        member.request_state()
        member.ask(ScriptRequest(position, data=join([encode(StateOffer(position, len(state), steps=step))])), 0.0)
        began, before = time.perf_counter(), written_bytes()
        checkpoints.save(next(each for each in member.actions if isinstance(each, StateSaved)), state)
        await checkpoints.finish()
        member.actions.clear()
        seconds.append(time.perf_counter() - began)
        sizes.append(written_bytes() - before)
        peaks.append(peak_mb())
        if step in (1000, 10_000, 100_000, num_steps):
            median = statistics.median(seconds[-WINDOW:])
            print(f"{step:<10,} {peaks[-1]:8.0f} MB   {sizes[-1] / 1e6:.2f} MB in {1000 * median:.0f} ms", flush=True)
    return checksum, {
        "the memory is flat": peaks[-1] < peaks[WINDOW - 1] + MAX_GROWTH_MB,
        "a checkpoint writes no more than the first": max(sizes) < 1.05 * sizes[0],
        "it takes less than twice as long": statistics.median(seconds[-WINDOW:])
        < 2 * statistics.median(seconds[:WINDOW]),
    }


def join_cluster(source: Member, num_steps: int) -> int:
    """Let a new peer fetch the log, and read it as its script would. Return the checksum."""
    members = source, (new := new_member(1))
    for member in members:
        member.link_up(1 - member.slot, 0.0)
    while any(member.outbox for member in members):
        for member in members:
            messages, member.outbox = member.outbox, []
            for receiver, message in messages:
                members[receiver].receive(member.slot, decode(encode(message)), 0.0)
                members[receiver].trim()
    checksum, began = 0, time.perf_counter()
    cached: Position = (0,)
    while cached < (num_steps, 1):
        new.ask(ScriptRequest((*cached, 0), "entry", cached, is_up_to_date=False), 0.0)
        reply = new.actions.pop()
        assert isinstance(reply, ReplyToScript)
        checksum, cached = zlib.crc32(b"".join(split(reply.view.data)), checksum), reply.view.frontier
    report("serve the script", began, num_steps)
    return checksum


def report(what: str, began: float, num_steps: int) -> None:
    seconds = time.perf_counter() - began
    print(
        f"{what}: {seconds:.1f} s, {1000 * seconds / num_steps:.3f} ms per step, peak memory {peak_mb():.0f} MB",
        flush=True,
    )


async def run(folder: str, num_steps: int, num_entries: int) -> dict[str, bool]:
    request, began = ClusterRequest([], {"checkpoint": folder}), time.perf_counter()
    checksum, goals = await train(new_member(0), request, num_steps, num_entries)
    report("generate", began, num_steps)
    resumed, began, warm = new_member(0), time.perf_counter(), peak_mb()
    await CallCheckpoints(request, 0, resumed.log).resume(resumed, lambda _: Path("state"))
    report("resume", began, num_steps)
    began = time.perf_counter()
    goals["a new peer reads the whole log of the resumed one"] = join_cluster(resumed, num_steps) == checksum
    report("join (fetch and serve)", began, num_steps)
    return goals | {"their memory is bounded": peak_mb() < warm + 4 * MAX_GROWTH_MB}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=1_000_000)
    parser.add_argument("--entries", type=int, choices=range(1, 11), default=1, help="log entries per step")
    options = parser.parse_args()
    if (num_steps := options.steps) < 2 * WINDOW * INTERVAL or num_steps % INTERVAL:
        parser.error(f"--steps must be a multiple of {INTERVAL}, and at least {2 * WINDOW * INTERVAL}")
    with tempfile.TemporaryDirectory(prefix="grapevine-bench-") as folder:
        goals = asyncio.run(run(folder, num_steps, options.entries))
    for goal, is_met in goals.items():
        print("ok    " if is_met else "MISSED", goal)
    raise SystemExit(0 if all(goals.values()) else 1)


if __name__ == "__main__":
    main()
