"""A run ends while one host sleeps. The others delete their checkpoints, and repeat their commands. A seed determines the runs.

The sleeper wakes before the next run, during its start, or later. Or it is restarted from its checkpoints, once that run has begun. Another
host may meanwhile restart without its state. Then the test checks the following:

- The hosts of the next run exit with 0 and the same final model, which the sleeper has no part in.
- They have trained from round 0, and have never had a record of the sleeper.
- The sleeper has been refused for its run, and still has its checkpoints.
"""

import asyncio
import random
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from grapevine.checkpoints.checkpoints import files_of
from grapevine.checkpoints.snapshot import read_facts
from grapevine.members.run_id import OTHER_RUN
from tests.virtual.cluster import InvariantViolated, logging_to
from tests.virtual.hosts import Hosts, hosts
from tests.virtual.loop import VirtualLoop
from tests.virtual.trainer import run_peers

ROUNDS, ROUND_SECONDS = 60, 0.5


@dataclass(frozen=True, slots=True)
class Sleep:
    """Two runs.

    Attributes:
        wakes_at: Seconds after the start of the next run's hosts; negative: before. With `is_restarted`, after they train.
        forgetful: The host that restarts without its state in the next run, or -1.
    """

    seed: int
    algorithm: str = "dpsgd"
    peers: int = 3
    sleeper: int = 2
    wakes_at: float = 0.0
    is_restarted: bool = False
    forgetful: int = -1


def draw(seed: int, algorithm: str | None = None) -> Sleep:
    """Return the runs that belong to a seed. algorithm: None for a random one."""
    rng = random.Random(seed)
    algorithm = algorithm or rng.choice(["dpsgd", "dpsgd", "matcha", "ad-psgd", "ring-all-reduce", "shared-batch"])
    peers, is_restarted = rng.choice([3, 3, 4]), rng.random() < 0.4
    sleeper, other = rng.sample(range(peers), 2)
    wakes_at = rng.choice([rng.uniform(0, 1), rng.uniform(0, 10) if is_restarted else rng.uniform(-3, 15)])
    return Sleep(seed, algorithm, peers, sleeper, wakes_at, is_restarted, rng.choice([-1, other]))


def check(sleep: Sleep, log: Callable[[str], object] = lambda line: None) -> None:
    """Raise InvariantViolated if a condition of the module's docstring is violated."""
    options = {"peers": sleep.peers, "min_peers": sleep.peers - 1, "algorithm": sleep.algorithm, "start_timeout": 5.0}
    options |= {"max_rounds": ROUNDS, "chunk_seconds": ROUND_SECONDS, "checkpoint": True, "eval_steps": 0}
    if sleep.algorithm == "shared-batch":
        options["chunk_seconds"] = ROUND_SECONDS * sleep.peers

    async def main(loop: VirtualLoop) -> None:
        with logging_to(log, loop), TemporaryDirectory() as folder:
            async with hosts(Path(folder), None, seed=sleep.seed, **options) as cluster:
                await _play(sleep, cluster, Path(folder))

    run_peers(main, sleep.seed)


async def crash(cluster: Hosts, i: int) -> None:
    """Kill a host's process, and free the locks of its files."""
    cluster.kill(daemon := cluster.current[i])
    cluster.loop.resume(daemon.process)
    while daemon.process.tasks:
        for task in list(daemon.process.tasks):
            task.cancel()
        await asyncio.sleep(0.1)
    daemon.peer._checkpoints.close()


async def _play(sleep: Sleep, cluster: Hosts, root: Path) -> None:
    i, others = sleep.sleeper, [j for j in range(sleep.peers) if j != sleep.sleeper]
    old, saved = cluster.current[i], root / f"host{i}" / "saved"
    async with asyncio.timeout(60):
        while not files_of(saved, i):
            await asyncio.sleep(ROUND_SECONDS)
    old.process.is_paused = True
    await asyncio.sleep(3)
    for j in others:
        cluster.wiring.cut(i, j)
    await cluster.results(others)
    first_id, num_before = old.peer.identity.run_id.tokens, len(cluster.daemons)

    if sleep.is_restarted:
        await crash(cluster, i)

    async def wake() -> None:
        if sleep.is_restarted:
            await cluster.until_round(1, others[0])
        await asyncio.sleep(max(sleep.wakes_at, 0))
        for j in others:
            cluster.wiring.heal(i, j)
        if sleep.is_restarted:
            cluster.start(i)
        else:
            cluster.loop.resume(old.process)

    def start(j: int) -> None:
        shutil.rmtree(root / f"host{j}" / "saved")
        cluster.start(j)

    waking = asyncio.create_task(wake())
    if sleep.wakes_at < 0:
        await asyncio.sleep(-sleep.wakes_at)
    for j in others:
        start(j)
    await cluster.until_round(10, others[0])
    if sleep.forgetful >= 0:
        await cluster.end(cluster.current[sleep.forgetful])
        start(sleep.forgetful)
    await waking
    ended = await cluster.results(others)

    sleeper, new = cluster.current[i].peer, [each for each in cluster.daemons[num_before:] if each.peer.peer != i]
    if any(each.code or each.report["model"] != "final" for each in ended):
        raise InvariantViolated(f"the next run has failed: {[each.output for each in ended]}")
    if len({repr(each.tensors()["bias"].tolist()) for each in ended}) > 1:
        raise InvariantViolated("the hosts of the next run have different models")
    if not any(0 in each.reports for each in new):
        raise InvariantViolated("the next run did not begin at round 0")
    for each in new:
        if each.peer.control.coordination.members.get(i) or each.peer.identity.run_id.tokens & first_id:
            raise InvariantViolated(f"the sleeper has reached peer {each.process.name}")
    if OTHER_RUN not in {each.field for each in sleeper.control.refusals.values()}:
        raise InvariantViolated("the sleeper has got no reason")
    if read_facts(files_of(saved, i)[-1]).run_id != first_id:
        raise InvariantViolated("the sleeper has lost its checkpoints")
