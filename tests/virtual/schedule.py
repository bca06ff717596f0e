"""Chooses the options and the faults of one run in virtual time. They are random, but depend only on a seed."""

import math
import random
from dataclasses import dataclass, field
from typing import NamedTuple

from grapevine.options.config import Config
from tests.daemon.rig import config

#: The algorithms that continue after the loss of any peer.
ALGORITHMS = (
    *("dpsgd", "matcha", "qg-dsgdm", "noloco", "ad-psgd", "choco-sgd", "al-dsgd", "gradient-tracking"),
    *("ring-all-reduce", "slowmo", "diloco", "relay", "shared-batch"),
)
#: Faults begin within this number of virtual seconds.
FAULT_SECONDS = 12.0


class Fault(NamedTuple):
    """A fault that begins at the time `at`. tests/virtual/__init__.py describes the kinds of faults.

    peer: the peer that it affects.
    other: if the fault affects a connection, the peer at its other end. Otherwise -1.
    seconds: how long the fault lasts. With `clock`, by how many seconds the wall clock jumps."""

    at: float
    kind: str
    peer: int
    seconds: float
    other: int = -1

    def __str__(self) -> str:
        affected = f"{self.peer}-{self.other}" if self.other >= 0 else str(self.peer)
        return f"{self.at:.2f}s {self.kind} {affected} for {self.seconds:.2f}s"


@dataclass(frozen=True, slots=True)
class Schedule:
    """The options and the faults of one run.

    starts: when each peer starts, in virtual seconds.
    latency: how many seconds a message needs to its receiver.
    off_loop: whether computations with vectors take some virtual time. With large models, the daemon runs them in another thread."""

    seed: int
    config: Config
    starts: tuple[float, ...]
    latency: float
    off_loop: bool
    faults: tuple[Fault, ...] = field(default=())

    def __str__(self) -> str:
        c = self.config
        title = f"seed {self.seed}: {c.peers} peers, {c.algorithm}, {c.topology}, {c.closing}, {c.in_flight}, {c.method} {c.straggler}"
        return "\n".join((title, *(f"  {i}: {fault}" for i, fault in enumerate(self.faults))))


def draw(seed: int, algorithm: str | None = None) -> Schedule:
    """Return the random schedule that belongs to a seed. algorithm: None for a random one."""
    rng = random.Random(seed)
    algorithm = algorithm or rng.choice(["shared-batch", "shared-batch", "dpsgd", "matcha"])
    peers = rng.randint(3, 7)
    values: dict[str, object] = {
        "peers": peers,
        "seed": seed,
        "task": "tests.virtual.trainer:SwitchableTask",
        "chunks": 2,
        "chunk_seconds": 0.1,
        "lr": 0.01,
        "max_rounds": None,
        "start_timeout": 60.0,
        "round_timeout": 30.0,
        "algorithm": algorithm,
        "closing": rng.choice(["first", "first", "barrier", "barrier", "quorum", "deadline"]),
        "in_flight": rng.choice(["carry", "carry", "redo", "drain"]),
    }
    values["topology"] = rng.choice(["ring", "ring", "complete", "star", "exponential"])
    if algorithm in ("ad-psgd", "relay", "shared-batch"):
        values.update(closing="none", in_flight="carry")
    if algorithm in ("ring-all-reduce", "slowmo", "diloco"):
        values["topology"] = "ring"
    if algorithm in ("noloco", "shared-batch"):
        values["topology"] = "complete"
    if algorithm == "shared-batch":
        values["batch_size"] = 64
    if algorithm in ("dpsgd", "matcha"):
        values["local_steps"] = rng.choice([1, 1, 2])
    if algorithm == "dpsgd":
        values["topology"] = rng.choice([values["topology"], "base", "equidyn"])
        if values["topology"] == "ring" and rng.random() < 0.3:
            values.update(topology="erdos-renyi", random_graph_every=rng.choice([1, 3, 10]))
    if rng.random() < 0.5:
        values["straggler"] = (f"{rng.randrange(peers)}={rng.choice([2, 4, 10])}x",)
    starts = tuple(rng.choice([rng.uniform(0, 0.2), rng.uniform(0, 3)]) for _ in range(peers))
    faults = sorted(_fault(rng, peers) for _ in range(rng.choice([4, 8, 16])))
    if rng.random() < 0.3:
        # One peer ends and does not return. It is not peer 0, because that one is the centre of a star.
        last = Fault(rng.uniform(7.0, FAULT_SECONDS), rng.choice(["kill", "stop"]), rng.randrange(1, peers), math.inf)
        faults = [*(fault for fault in faults if fault.peer != last.peer or fault.kind in ("cut", "delay")), last]
    return Schedule(
        seed, config(**values), starts, rng.choice([0.0005, 0.005, 0.05, 0.2]), rng.random() < 0.5, tuple(faults)
    )


def _fault(rng: random.Random, peers: int) -> Fault:
    kind = rng.choice(["kill", "kill", "stop", "pause", "cut", "delay", "clock"])
    at, peer = rng.choice([rng.uniform(0.0, 3.0), rng.uniform(0.0, FAULT_SECONDS)]), rng.randrange(peers)
    seconds = rng.choice([rng.uniform(0.01, 0.5), rng.uniform(0.5, 8.0)])
    if kind == "clock":
        return Fault(at, kind, peer, rng.choice([-1, 1]) * 10 ** rng.uniform(-1, 5))
    if kind in ("cut", "delay"):
        return Fault(at, kind, peer, seconds, (peer + rng.randrange(1, peers)) % peers)
    return Fault(at, kind, peer, seconds)
