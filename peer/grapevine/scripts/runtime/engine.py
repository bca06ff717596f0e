"""The interface between `Cluster` and the three engines."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from torch.optim.optimizer import Optimizer

from grapevine.channel.events import FilesWithWrongWeights, emit
from grapevine.options.request import ClusterRequest
from grapevine.scripts.checkpoints.script_checkpoints import has_checkpoints
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.file_access.layer import FileLayer
from grapevine.scripts.runtime.file_access.stage import ScriptPosition
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.scripts.runtime.recovery.skip_clock import SkipClock
from grapevine.scripts.runtime.recovery.sources import SourceDigests
from grapevine.scripts.runtime.start_cost import StartCost
from grapevine.scripts.runtime.state.constants import record_constants
from grapevine.scripts.runtime.state.scope import JoinScope
from grapevine.sites.core.daemon_connection import ClusterError


@dataclass(slots=True, eq=False)
class ScriptContext:
    """What every engine needs to know about its script.

    Attributes:
        local_rank: The number of this script among the scripts of the daemon.
        folder: A temporary folder that these scripts share.
        optimizers: The optimizers passed to `grapevine.join`. None under `grapevine run`, which covers the whole process.
        scope: The objects that a `grapevine.join` block shares.
        sources: The digests of the script's files. None if another local process saves the checkpoints.
        num_cores: The thread count while all other local peers are idle. 0 leaves it unchanged.
        began_at: When the command started.
        start_cost: The startup time that Grapevine adds.
        builds_same_models: Whether all peers build equal models, so that frozen weights need no copy.
        is_alone: Whether the script has left the cluster because of an unsupported device.
        inventory: The training state outside the optimizers.
        files: The file layer. An engine reports to it through `Engine.position`.
    """

    daemon: EngineConnection
    request: ClusterRequest
    local_rank: int = 0
    folder: Path | None = None
    optimizers: list[Optimizer] | None = None
    scope: JoinScope | None = None
    sources: SourceDigests | None = None
    skip_clock: SkipClock | None = None
    num_cores: int = 0
    began_at: float = field(default_factory=time.monotonic)
    start_cost: StartCost = field(default_factory=StartCost)
    builds_same_models: bool = False
    is_alone: bool = False
    inventory: Inventory = field(default_factory=Inventory)
    files: FileLayer = field(default_factory=FileLayer)

    @property
    def is_whole_process(self) -> bool:
        return self.optimizers is None

    @property
    def peer(self) -> int:
        return 0 if self.is_alone else self.daemon.join().peer

    @property
    def seed(self) -> int:
        """The seed that all peers share. Reading it may wait until the daemon has joined the cluster."""
        if self.request.is_gossip:  # its peers have no link to each other before the first step
            return int(self.request.options.get("seed", 0))
        return self.daemon.join().seed if self.request.seed is None else self.request.seed

    def pausing_time_limits(self, is_skipping: Callable[[], bool]) -> AbstractContextManager[None]:
        """Keep skipped steps out of the script's time limits inside a `with` block, if it resumes from a checkpoint."""
        if self.request.checkpoint is None or not has_checkpoints(Path(self.request.checkpoint)):
            return nullcontext()
        self.skip_clock = SkipClock(is_skipping)
        return self.skip_clock.active()

    def begin_training(self) -> None:
        """Prepare the first step. Each engine calls this."""
        with self.start_cost.counted(is_last=True):
            if self.skip_clock is not None:
                self.skip_clock.begin_training()
            self.files.begin_training()
            if self.builds_same_models:
                record_constants()
            self.inventory.accepts_changes = self.request.resume_changed
            self.inventory.on_buffer, self.inventory.on_read = self.files.confirm_buffer, self.files.see_state
            self.inventory.begin(copies_frozen=not (self.builds_same_models or self.request.is_gossip))


class Engine(ABC):
    """Runs a training loop with one method of distribution. If the connection is lost, the loop continues alone."""

    def __init__(self, context: ScriptContext) -> None:
        self._context, self._daemon, self._request = context, context.daemon, context.request

    @abstractmethod
    def activate(self) -> None:
        """Install the hooks and patches. Models, optimizers and loaders may already exist."""

    def use_shards(self) -> None:  # noqa: B027
        """Follow a call of `grapevine.part`."""

    @abstractmethod
    def close(self, *, is_complete: bool = True) -> None:
        """Remove the hooks and patches. If the loop `is_complete`, first give other peers the state that they still need."""

    @abstractmethod
    def step(self, samples: int, loss: float | None) -> None:
        """Record the arguments of `Cluster.step`."""

    @abstractmethod
    def summary(self) -> list[str]:
        """Return the messages about steps, speedup and loss. There are none before the first step."""

    @property
    @abstractmethod
    def steps(self) -> int:
        """The number of optimizer steps with the cluster."""

    @property
    @abstractmethod
    def position(self) -> ScriptPosition:
        """How far the script is, and whether it replays steps. Reading it has no side effects."""

    @property
    @abstractmethod
    def has_trained(self) -> bool: ...

    @property
    @abstractmethod
    def gain(self) -> float:
        """The cluster's speedup over its fastest peer alone."""

    @property
    @abstractmethod
    def saved_seconds(self) -> float | None:
        """The time saved compared with a single machine, if it is known."""

    @property
    @abstractmethod
    def failure(self) -> ClusterError | None:
        """Why a loop that ends now lacks the result of the training. It stays valid after `close`."""

    @property
    def is_connected(self) -> bool:
        return self._daemon.is_open

    @property
    def is_first_part(self) -> bool:
        """Whether the script just received its first shard of a batch."""
        return False

    @property
    def missing_sites(self) -> str:
        """The notice for a run that has ended without one of its sites, or an empty string."""
        return ""

    def has_run_out(self, error: BaseException | None) -> bool:
        """Return whether the loop failed only because training is complete and no batches are left."""
        return False

    def blame(self, error: BaseException) -> BaseException:
        """Return the error to report for a failed script."""
        return error

    def before_save(self) -> None:  # noqa: B027
        """Bring the weights up to date, because the script may save them now."""

    def see_stale_read(self, name: str) -> None:
        """Handle a file with the weights of a replay, which the script reads after it has caught up."""
        emit(FilesWithWrongWeights([name]))

    def end_loop(self) -> None:  # noqa: B027
        """Continue with the cluster's common model, if the peers have different ones."""


class NoEngine(Engine):
    """The engine of a loop that is not distributed: before the activation, and on an unsupported device."""

    steps = 0
    position = ScriptPosition()
    has_trained = False
    gain = 1.0
    saved_seconds = None
    failure = None

    def activate(self) -> None:
        pass

    def close(self, *, is_complete: bool = True) -> None:
        pass

    def step(self, samples: int, loss: float | None) -> None:
        pass

    def summary(self) -> list[str]:
        return []
