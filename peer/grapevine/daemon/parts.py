"""The components that the daemon needs for its rounds: an algorithm, a trainer, and the identity that the handshake compares."""

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Literal, Protocol

from torch import Tensor

from grapevine.assembly.elasticity import MAX_GROWTH, growth_obstacle
from grapevine.assembly.parts import handshake_options
from grapevine.gossip.core.algorithm import Algorithm, Optimizer
from grapevine.gossip.core.effects import Accumulated
from grapevine.gossip.round_closing.policies import ClosingPolicy
from grapevine.options.config import Config, flag
from grapevine.options.problem import Problem
from grapevine.options.scenario import Scenario
from grapevine.training.chunks.accumulator import Samples
from grapevine.transport.base import Identity
from grapevine_topology import Schedule

TrainerKind = Literal["thread", "process"]


class RoundTrainer(Protocol):
    """The interface to a peer's local computation in each round. `Trainer` documents the methods."""

    def begin(self) -> None: ...

    def start(self) -> None: ...

    def stop(self, timeout: float) -> bool: ...

    def open(self, round: int, params: Tensor, lock: AbstractContextManager[object], samples_clock: int, /) -> None: ...

    def wait_for_pass(self, timeout: float) -> None: ...

    def close(self, round: int, reason: str) -> Accumulated: ...

    def hold(self) -> bool: ...

    def seek(self, position: int) -> None: ...

    def revoke(self, num_samples: int, fate: str = "abandoned") -> None: ...

    def reset_optimizer(self) -> None: ...

    @property
    def computes_whole_batch(self) -> bool: ...

    @property
    def in_flight(self) -> bool: ...

    @property
    def quota_done(self) -> bool: ...

    @property
    def quota_chunks(self) -> int: ...

    @property
    def position(self) -> int: ...

    @property
    def local_optimizer(self) -> Optimizer | None: ...

    @property
    def samples(self) -> Samples: ...

    @property
    def seconds(self) -> tuple[float, float]: ...


class StepLock(Protocol):
    def acquire(self, timeout: float, /) -> bool: ...

    def release(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The components of a peer, except for the transport.

    Attributes:
        trainer_kind: Whether a thread or a process computes the gradients.
        model_bytes: The size of all parameters that this process holds, including frozen ones.
        step_lock: The lock for which an optimizer step may wait long, if there is one.
        problem: What the checkpoints of a task record. Unlike that of `identity`, it also covers private data.
    """

    schedule: Schedule
    scenario: Scenario
    algorithm: Algorithm
    closing: ClosingPolicy
    trainer: RoundTrainer
    trainer_kind: TrainerKind
    identity: Identity
    model_bytes: int = 0
    step_lock: StepLock | None = None
    problem: Problem | None = None


def identity(config: Config, peer: int, schedule: Schedule, fingerprint: str, **more: str) -> Identity:
    """Return what two peers compare when they connect: the run, the layout of the model, and the options that must be equal."""
    settings = {
        flag(name): "none" if value is None else str(value) for name, value in handshake_options(config).items()
    }
    settings["the schedule (--topology, --seed)"] = schedule.digest()
    max_growth = 0 if growth_obstacle(config, schedule) else MAX_GROWTH
    return Identity(config.run, peer, config.peers, fingerprint, settings | more, max_growth=max_growth)
