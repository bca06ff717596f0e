"""Random clusters with random faults, and the oracle: each script that lives to its end has the weights and figures of one machine."""

import random
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Final, NamedTuple

from grapevine.channel.events import WeightsLost
from grapevine.scripts.forward.protocol.log import MAX_BYTES
from grapevine.scripts.forward.protocol.messages import SMALL_BYTES
from tests.scripts.forward_protocol.script import USED, Job
from tests.scripts.forward_protocol.simulation import Process, Simulation

#: The size of a gradient that is all-reduced directly.
LARGE: Final = SMALL_BYTES // 4 + 1
FAULTS: Final = ("pause", "pause script", "stall", "cut", "partition", "kill", "exit", "restart", "join", "slow")


class Fault(NamedTuple):
    """other: the second machine of a link, or the bits of the machines on one side of a partition, or of those that start after
    "kill all"."""

    at: float
    kind: str
    slot: int
    seconds: float = 0.0
    other: int = 0


@dataclass(frozen=True)
class Schedule:
    """slowness: of each process that starts at once. num_copies: so many last ones are further processes of machine 0.
    checkpoint_seconds: as in `Simulation`."""

    job: Job
    slowness: tuple[float, ...]
    faults: tuple[Fault, ...] = ()
    num_copies: int = 0
    delay: float = 0.001
    log_bytes: int = MAX_BYTES
    seed: int = 0
    checkpoint_seconds: float = 0.0


def draw(seed: int) -> Schedule:
    chance = random.Random(seed)
    job = Job(
        steps=chance.randint(20, 70),
        size=chance.choice((USED, LARGE)),
        result_bytes=chance.choice((8, 4000)),
        forward=chance.choice((0.002, 0.06, 0.06, 0.06, 0.15)),
        loading=chance.choice((0.002, 0.002, 0.03)),
        accumulation=chance.choice((1, 1, 2)),
        validate_every=chance.choice((1, 3, 7)),
        patience=chance.choice((5, 99)),
    )
    job = replace(job, streams=job.size == LARGE and bool(seed % 3))
    count, seconds = chance.randint(1, 4), job.steps * job.accumulation * (2 * job.forward + job.loading)
    faults = []
    for _ in range(chance.randint(1, 5)):
        kind, duration = chance.choice(FAULTS), chance.choice((0.2, 0.7, 1.5, 3.0, 6.0))
        slot = chance.randint(count, 5) if kind == "join" else chance.randrange(count)
        other = chance.randrange(1, 63) if kind == "partition" else chance.randrange(count + 1)
        faults.append(Fault(round(chance.uniform(0, seconds), 3), kind, slot, duration, other))
    schedule = Schedule(
        job,
        tuple(chance.choice((1.0, 1.0, 1.0, 2.0, 10.0)) for _ in range(count)),
        tuple(sorted(faults)),
        num_copies=chance.choice((0, 0, 0, chance.randrange(count))),
        delay=chance.choice((0.0002, 0.002, 0.02)),
        log_bytes=chance.choice((MAX_BYTES, MAX_BYTES, 600_000, 60_000)),
        seed=seed,
    )
    if seed % 4 != 1:
        return schedule
    for _ in range(chance.randint(1, 2)):
        at, duration = round(chance.uniform(0, seconds), 3), chance.choice((0.0, 0.05, 2.0))
        faults.append(Fault(at, "kill all", 0, duration, chance.randrange(1, 63)))
    every = chance.choice((0.05, 0.3, 1.0))
    return replace(schedule, faults=tuple(sorted(faults)), checkpoint_seconds=every)


def prepare(schedule: Schedule) -> Simulation:
    simulation = Simulation(schedule.job, schedule.seed, delay=schedule.delay, log_bytes=schedule.log_bytes)
    count, simulation.checkpoint_seconds = len(schedule.slowness), schedule.checkpoint_seconds
    for slot, slowness in enumerate(schedule.slowness):
        machine = 0 if slot >= count - schedule.num_copies else None
        simulation.at(0.0, partial(simulation.start, slot, machine=machine, min_peers=count, slowness=slowness))
    for fault in schedule.faults:
        simulation.at(fault.at, partial(_inject, simulation, fault))
    return simulation


def _inject(simulation: Simulation, fault: Fault) -> None:
    simulation.note(str(fault))
    until, process = simulation.now + fault.seconds, simulation.running.get(fault.slot)
    if fault.kind == "join":
        simulation.start(fault.slot)
    if fault.kind == "kill all" and simulation.running:
        killed = list(simulation.running.values())
        for slot in (slot for slot in range(6) if fault.other >> slot & 1):
            simulation.at(simulation.now + simulation.random.uniform(0, fault.seconds), partial(simulation.start, slot))
        simulation.at(until, partial(simulation.start, 7, machine=fault.other.bit_length() - 1))
        for each in killed:
            each.end("killed")
        simulation.is_restarting = True
        simulation.posted.clear()  # the numbers of the sums begin again
        return
    if process is None:
        return
    pairs = [frozenset((process.machine, fault.other))]
    if fault.kind == "partition":
        pairs = [frozenset((a, b)) for a in range(6) for b in range(6) if fault.other >> a & 1 > fault.other >> b & 1]
    match fault.kind:
        case "pause":
            for each in simulation.running.values():
                if each.machine == process.machine:
                    each.paused_until["daemon"] = max(each.paused_until["daemon"], until)
        case "pause script":
            process.paused_until["script"] = max(process.paused_until["script"], until)
        case "stall" | "cut" | "partition":
            is_stall = fault.kind == "stall" or (fault.kind == "partition" and fault.slot % 2)
            table = simulation.stalled if is_stall else simulation.cut
            table.update({pair: max(table.get(pair, 0.0), until) for pair in pairs if len(pair) > 1})
            simulation.connect()
            simulation.at(until, simulation.connect)
        case "kill" | "exit" | "restart":
            process.end("exited" if fault.kind == "exit" else "killed")
            if fault.kind == "restart" and process.slot == process.machine:
                simulation.at(until, partial(simulation.start, fault.slot))
        case "slow":
            process.script.slowness *= 1 + fault.seconds


@cache
def alone(job: Job) -> Process:
    """Return the ended process of one machine without faults."""
    simulation = prepare(Schedule(job, (1.0,)))
    simulation.run(1e4)
    return simulation.processes[0]


def check(simulation: Simulation, process: Process) -> None:
    """Assert that a process has ended as one machine does, or with a clear error for a good reason."""
    expected, script, name = alone(simulation.job).script, process.script, process.describe()
    wrong = [pair for pair in zip(script.figures, expected.figures, strict=False) if pair[0] != pair[1]]
    assert not wrong, f"{name} has printed {wrong[0][0]} instead of {wrong[0][1]}"
    if process.outcome == "right":
        assert script.figures == expected.figures, name
        assert script.optimizer.weights.equal(expected.optimizer.weights), f"{name} has wrong weights"
    elif process.outcome in (str(WeightsLost()), "without weights"):
        assert process.slot != process.machine or not process.had_donor, f"{name}, although another machine had them"
    elif "joined too late" in process.outcome:
        assert simulation.log_bytes < MAX_BYTES, name
    else:
        assert process.outcome in ("killed", "exited", "needless"), name


def simulate(schedule: Schedule, log: Callable[[str], object] | None = None) -> Simulation:
    """Run a schedule. Raises AssertionError if a result is wrong, or if a machine takes much longer than the slowest one alone."""
    simulation = prepare(schedule)
    simulation.trace = log
    slowness = max(schedule.slowness)
    for fault in schedule.faults:
        slowness *= 1 + fault.seconds * (fault.kind == "slow")
    faulty = sum(fault.at + fault.seconds for fault in schedule.faults)
    simulation.run(2 * slowness * alone(schedule.job).trained_at + faulty + 200)
    for process in simulation.processes:
        check(simulation, process)
    differing = [line for line in simulation.notices if "different" in line]
    assert not differing, differing[0]
    return simulation


def checksum(simulation: Simulation) -> int:
    """Return a number that differs if two runs of one schedule differ."""
    return zlib.crc32(repr([(each.outcome, each.trained_at) for each in simulation.processes]).encode())
