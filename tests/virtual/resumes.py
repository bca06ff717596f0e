"""Resumes a run in virtual time, on hosts with checkpoints of different ages that start in any order. A seed determines the run.

One host has the newest checkpoints. Each other one has older ones, damaged ones or none. Hosts arrive before the others begin, while they
train, during their end or after it. The newest one may instead wake from a suspension. The run ends at a limit or by a stop, and one host
may be killed. Then the test checks the following:

- A host that exits with 0 has a model with at least the samples of any state that has joined the run, less `tolerance`. A host's own state
  always counts. That of another host counts if it has started NOTICE_SECONDS before the exit or the stop, and has not been killed.
- The newest checkpoint of each host, or one with more samples, is still on its disk.
- A host fails only with a remedy: after damage, after a kill, after sleeping through the end, or if it or a newer host
  stops just as that one arrives.

The tolerance is the lead that a healthy peer can have in gossip: 32 steps, at the state's mean number of samples per step.
"""

import asyncio
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from grapevine.checkpoints.checkpoints import SUFFIX, files_of
from grapevine.checkpoints.snapshot import read_facts
from grapevine.gossip.core.catching_up import FAR_STEPS
from grapevine.members.records import Checkpoint
from grapevine.system.exit_codes import ExitCode
from tests.virtual.cluster import KEEPALIVE_SECONDS, InvariantViolated, logging_to
from tests.virtual.hosts import Hosts, hosts, idle_hosts
from tests.virtual.loop import VirtualLoop
from tests.virtual.schedule import Fault
from tests.virtual.trainer import run_peers

ALGORITHMS = ("shared-batch", "shared-batch", "dpsgd", "dpsgd", "matcha", "ad-psgd", "ring-all-reduce")
ROUND_SECONDS, START_TIMEOUT = 0.5, 2.0
#: The rounds after which a host may have stopped.
OLD, MIDDLE, NEWEST = 6, 48, 90
NONE, DAMAGED = 0, -1
MAX_HOSTS = 3
#: A host needs a link, the records and one heartbeat of the others to show its state.
NOTICE_SECONDS = 3.0


@dataclass(frozen=True, slots=True)
class Resume:
    """One run.

    Attributes:
        ages: For each host, the round of its checkpoints, NONE or DAMAGED.
        starts: When each host starts.
        stop: When all hosts are stopped, unless `max_rounds` has ended them.
        kill: A host and the time of its end, if any.
        sleeper: A host that has begun alone before all others, and wakes from a suspension at its time in `starts`.
    """

    seed: int
    algorithm: str
    ages: tuple[int, ...]
    starts: tuple[float, ...]
    max_rounds: int = NEWEST + 6
    stop: float = 120.0
    kill: tuple[int, float] | None = None
    sleeper: int | None = None


def draw(seed: int, algorithm: str | None = None) -> Resume:
    """Return the run that belongs to a seed. algorithm: None for a random one."""
    rng = random.Random(seed)
    algorithm, peers = algorithm or rng.choice(ALGORITHMS), rng.choice([2, MAX_HOSTS, MAX_HOSTS])
    peers = MAX_HOSTS if algorithm == "ad-psgd" else peers  # its checkpoints have a count for each peer
    ages = [NEWEST, *rng.choices([OLD, OLD, OLD, MIDDLE, MIDDLE, NEWEST, NONE, DAMAGED], k=peers - 1)]
    if NONE in ages and ages.count(NONE) + ages.count(DAMAGED) > 1:  # such a majority begins another run (sleepers.py)
        ages[1] = OLD
    starts = [rng.uniform(0, 9), *(rng.choice([0.0, 0.0, rng.uniform(0, 9)]) for _ in ages[1:])]
    order, last = rng.sample(range(peers), peers), max(starts)
    # The older state reaches the low limit at about the time when the last host arrives.
    low = OLD + max(round((last - START_TIMEOUT) / ROUND_SECONDS) + rng.randint(-1, 3), 1)
    kill = (rng.randrange(peers), last + rng.uniform(0, 3)) if rng.random() < 0.2 else None
    limit, stop = rng.choice([(NEWEST + 6, 20.0), (low, 120.0), (1000, rng.uniform(0.1, 8))])
    sleeper = order.index(0) if limit > NEWEST and rng.random() < 0.3 else None
    by_host = tuple(ages[i] for i in order), tuple(starts[i] for i in order)
    return Resume(seed, algorithm, *by_host, limit, last + stop, kill, sleeper)


def tolerance(state: Checkpoint) -> float:
    return FAR_STEPS * state.samples_clock / max(state.round, 1)


def options_of(algorithm: str, peers: int) -> dict[str, object]:
    seconds = ROUND_SECONDS * (peers if algorithm == "shared-batch" else 1)
    times = {"chunk_seconds": seconds, "start_timeout": START_TIMEOUT, "checkpoint_every": 8 * ROUND_SECONDS}
    return {"algorithm": algorithm, "peers": peers, "min_peers": 1, "checkpoint": True, "eval_steps": 16, **times}


@cache
def _history(algorithm: str) -> Mapping[tuple[int, int], tuple[Checkpoint, bytes]]:
    """Return the checkpoint of each host and age, from one run that was stopped and resumed."""
    history = {}

    async def train(root: Path, rounds: int) -> None:
        async with hosts(root, None, seed=0, **options_of(algorithm, MAX_HOSTS), max_rounds=1000) as cluster:
            async with asyncio.timeout(600):
                while max(each.peer.control.round for each in cluster.current.values()) < rounds:
                    await asyncio.sleep(ROUND_SECONDS / 2)
            for each in cluster.current.values():
                each.peer.request_stop("the day is over")
            await cluster.results()

    with TemporaryDirectory() as folder:
        for age in (OLD, MIDDLE, NEWEST):
            run_peers(lambda loop: train(Path(folder), age))  # noqa: B023
            for i in range(MAX_HOSTS):
                file = files_of(Path(folder, f"host{i}", "saved"), i)[-1]
                history[i, age] = _state(file), file.read_bytes()
    return history


def _state(file: Path) -> Checkpoint:
    facts = read_facts(file)
    return Checkpoint(facts.round, facts.samples_clock)


def prepare(root: Path, algorithm: str, ages: tuple[int, ...]) -> dict[int, Path]:
    """Give each host its checkpoint, and return these files."""
    files = {}
    for i, age in enumerate(ages):
        if age != NONE:
            state, content = _history(algorithm)[i, NEWEST if age == DAMAGED else age]
            files[i] = root / f"host{i}" / "saved" / f"peer-{i}" / f"{state.samples_clock:015}{SUFFIX}"
            files[i].parent.mkdir(parents=True)
            files[i].write_bytes(content[:-100] if age == DAMAGED else content)
    return files


async def play(resume: Resume, cluster: Hosts) -> None:
    """Start the hosts, and wait until all have ended."""

    def kill(i: int) -> None:
        if i not in cluster.ended:
            cluster.kill(cluster.current.pop(i))

    def stop() -> None:
        for i in cluster.current.keys() - cluster.ended.keys():
            cluster.current[i].peer.request_stop("the day is over")

    loop = cluster.loop
    timers = [loop.call_later(at, cluster.start, i) for i, at in enumerate(resume.starts) if i != resume.sleeper]
    timers.append(loop.call_later(resume.stop, stop))
    if resume.kill is not None:
        timers.append(loop.call_later(resume.kill[1], kill, resume.kill[0]))
    await asyncio.sleep(max(resume.starts) + 0.01)
    async with asyncio.timeout(resume.stop + 120):
        while cluster.current.keys() - cluster.ended.keys():
            await asyncio.sleep(ROUND_SECONDS)
    for timer in timers:
        timer.cancel()


def check(resume: Resume, log: Callable[[str], object] = lambda line: None) -> None:
    """Run a resume. Raise InvariantViolated if a condition of the module's docstring is violated."""
    options = options_of(resume.algorithm, len(resume.ages)) | {"max_rounds": resume.max_rounds}

    async def main(loop: VirtualLoop) -> None:
        with logging_to(log, loop):
            async with idle_hosts(root, 0, options) as cluster:
                if (i := resume.sleeper) is not None:
                    cluster.start(i)
                    await asyncio.sleep(START_TIMEOUT + 2 * ROUND_SECONDS)
                    asleep = Fault(0, "pause", i, KEEPALIVE_SECONDS + 0.1 + resume.starts[i])
                    waking = asyncio.create_task(cluster.inject(asleep))  # noqa: F841, RUF006
                    await asyncio.sleep(KEEPALIVE_SECONDS + 0.1)
                began = loop.time()
                await play(resume, cluster)
                for i, each in cluster.ended.items():
                    log(f"host {i}, exit code {each.code}, {each.tensors() and each.metadata}:\n{each.output}")
                    _check_host(resume, cluster, i, states, began)

    with TemporaryDirectory() as folder:
        files = prepare(root := Path(folder), resume.algorithm, resume.ages)
        states = {i: _state(file) for i, file in files.items() if resume.ages[i] != DAMAGED}
        run_peers(main, resume.seed)
        for i, file in files.items():
            if max((each.name for each in file.parents[1].glob(f"peer-{i}*/*{SUFFIX}")), default="") < file.name:
                raise InvariantViolated(f"host {i} has lost its newest checkpoint")


def _check_host(resume: Resume, cluster: Hosts, i: int, states: Mapping[int, Checkpoint], began: float) -> None:
    ended, peer = cluster.ended[i], cluster.current[i].peer
    exit_at = min(ended.at - began, resume.stop)
    if ended.code:
        is_expected = {
            ExitCode.CONFIG: DAMAGED in resume.ages and "no other peer has the state" in ended.output,
            ExitCode.LOST: resume.kill is not None or (resume.stop <= exit_at and "has left before" in ended.output),
            ExitCode.INCOMPLETE: (exit_at == resume.stop and "repeat the command" in ended.output)
            or (i == resume.sleeper and "look for the final model" in ended.output),
        }
        if not is_expected.get(ExitCode(ended.code)):
            raise InvariantViolated(f"host {i} exits with {ended.code}: {ended.output}")
    elif ended.tensors():
        is_mean = "contributors" in ended.metadata  # a host that arrives during the end gets it without any training
        samples = int(ended.metadata["samples"]) if is_mean else peer.parts.algorithm.state.samples_clock
        if resume.ages[i] == DAMAGED and not peer.resumed and (peer.totals.rounds or not is_mean):
            raise InvariantViolated(f"host {i} has begun at round 0, because its checkpoints are damaged")
        for j, state in states.items():
            is_running = j in cluster.ended and cluster.ended[j].at - began > resume.starts[i] + NOTICE_SECONDS
            has_joined = j == i or (is_running and max(resume.starts[j], resume.starts[i]) + NOTICE_SECONDS < exit_at)
            if has_joined and samples < state.samples_clock - tolerance(state):
                raise InvariantViolated(f"host {i} exits with 0 and {samples} samples, but host {j} had {state}")
