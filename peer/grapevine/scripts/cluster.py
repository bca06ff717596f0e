"""Connects a script to its cluster, and activates one of the three engines.

They are forward-pass sharding (forward/hooks/, the default), loader sharding (loader/hooks/) and gossip (gossip/hooks/).
Only the selected one is imported. Loader sharding may also need the default engine's link, to agree on directory listings.
"""

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final

import torch
from torch.optim.optimizer import Optimizer

from grapevine.balancing.summary import total_speedup_message
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.engines import DEFAULT_ENGINE_OFFSET
from grapevine.scripts.channel.reached import ReachedStep
from grapevine.scripts.runtime import stop_signals
from grapevine.scripts.runtime.devices.unsupported import unsupported_device, watching_devices
from grapevine.scripts.runtime.engine import Engine, NoEngine, ScriptContext
from grapevine.scripts.runtime.engine_connection import EngineConnection, PeerNotNeeded, connect_or_inherit
from grapevine.scripts.runtime.file_access.listing_order import common_order, sorted_order
from grapevine.scripts.runtime.file_wiring import begin_files, following
from grapevine.scripts.runtime.global_hooks import (
    AFTER_STEP,
    hooked,
)
from grapevine.scripts.runtime.group_of_one import group_of_one
from grapevine.scripts.runtime.held_signals import HeldSignals
from grapevine.scripts.runtime.loader import batches
from grapevine.scripts.runtime.patching import picklable_originals
from grapevine.scripts.runtime.progress import ProgressReporter
from grapevine.scripts.runtime.randomness.site_random import private_randomness
from grapevine.scripts.runtime.recovery.sources import SourceDigests
from grapevine.scripts.runtime.seeds import seed_generators
from grapevine.scripts.runtime.state.constants import forget_constants
from grapevine.scripts.runtime.state.scope import JoinScope
from grapevine.sites.channel.messages import Interrupt
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_warning

if TYPE_CHECKING:
    from grapevine.scripts.forward.hooks.call_loop import CallLoop


#: `part` imports this module while the script runs.
LOADER_ENGINE: Final = "grapevine.scripts.loader.hooks.shared_loop"

_active: Cluster | None = None


def import_engine(request: ClusterRequest) -> None:
    """Import the selected engine. Call this before anything is patched, and before the script's folder is on the path."""
    if request.is_gossip:
        import_module("grapevine.scripts.gossip.hooks.gossip_loop")
    else:
        import_module(LOADER_ENGINE if request.splits_loader else "grapevine.scripts.forward.hooks.call_loop")


def part[T](batch: T) -> T:
    """Return this peer's shard of a batch, for loader sharding in a loop without a DataLoader.

    Every peer must pass the same global batch. The default engine and gossip do not need this function: the first call
    switches them to `--split loader`. Shard sizes can differ between peers and between steps.

    Args:
        batch: A tensor, an array or a list with one element per sample, or a tuple or dict of them.

    Returns:
        The shard, with the same structure as `batch`. The batch is returned unchanged outside a cluster, under `torch.no_grad()`, in the
        first steps, and if a DataLoader already sharded it.

    Raises:
        ClusterError: If the run uses `--trusted-network`, or uses `--checkpoint` with the default engine.

    Example:
        ```python
        with grapevine.join(model, optimizer, "127.0.0.1:7000", split="loader"):
            for _ in range(20):
                inputs, targets = grapevine.part((x, y))
                optimizer.zero_grad()
                torch.nn.functional.mse_loss(model(inputs), targets).backward()
                optimizer.step()
        ```
    """
    if _active is not None:
        _active.split_loader()
    return batches.take_part(batch)


def clock() -> float:
    """Return a time that is the same on all peers at the same point of the script.

    Use it for decisions that depend on elapsed time, such as a time limit or a learning-rate schedule. Outside a cluster, with
    `--split loader` and with gossip, it returns the time of this host. After a resume, the values of different hosts can differ by a
    constant, so use only differences.

    Returns:
        Seconds since the epoch, like `time.time()`.

    Example:
        ```python
        start = grapevine.clock()
        for _ in range(20):
            ...  # one training step
            if grapevine.clock() - start > 3600:
                break  # all peers stop after the same step
        ```
    """
    source = None if _active is None else _active.context.skip_clock or _active.clock
    return time.time() if source is None else source.read(sys._getframe(1))


class Cluster:
    """A training loop's connection to its cluster. `grapevine.join` returns it; do not construct it yourself.

    It is a context manager that calls `close` on exit. If the connection is lost, the loop continues alone.

    Example:
        ```python
        with grapevine.join(model, optimizer, "127.0.0.1:7000") as cluster:
            for _ in range(20):
                optimizer.zero_grad()
                loss = torch.nn.functional.mse_loss(model(x), y)
                loss.backward()
                optimizer.step()
                cluster.step(samples=len(x), loss=loss.item())
            print(f"peer {cluster.peer}: {cluster.steps} steps, speedup {cluster.gain:.1f}")
        ```
    """

    def __init__(
        self,
        variable: str,
        number: int,
        request: ClusterRequest,
        optimizers: list[Optimizer] | None = None,
        folder: Path | None = None,
        models: Sequence[torch.nn.Module] = (),
    ) -> None:
        """Connect to the daemon. Nothing is patched until `activate`.

        Args:
            variable: The daemon's address and key, or the result of `lend`.
            number: The local rank of this script among the scripts of the daemon.
            request: The options of the run.
            optimizers: The optimizers passed to `grapevine.join`. None under `grapevine run`, which covers the whole process.
            folder: A temporary folder that all scripts of the daemon share.
            models: The models passed to `grapevine.join`.

        Raises:
            ClusterError: If the daemon is unreachable.
        """
        import_engine(request)
        self._request, self._daemon = request, EngineConnection(connect_or_inherit(variable, number), variable)
        scope = None if optimizers is None else JoinScope(models, optimizers)
        sources = SourceDigests(request.words) if request.words and not number else None
        self.context = ScriptContext(self._daemon, request, number, folder, optimizers, scope, sources)
        self._call_connection = connect_or_inherit(variable, number + DEFAULT_ENGINE_OFFSET)
        self._calls: CallLoop | None = None
        if not (request.is_gossip or request.splits_loader):
            from grapevine.scripts.forward.hooks import call_loop

            self._calls = call_loop.CallLoop(self.context, self._call_connection)
        self._engine: Engine = self._calls or NoEngine(self.context)
        self.clock = None if self._calls is None else self._calls.clock
        self._total: list[str] | None = None  # the message about the whole command, after `close`
        self._patches = ExitStack()
        self.signals = HeldSignals(self._daemon.address, self._can_save)
        self.is_lent = False  # whether a child process has the connections
        self._pid, self._num_threads = os.getpid(), torch.get_num_threads()

    def activate(self) -> None:
        """Install the hooks and patches of the selected engine."""
        global _active
        request, _active = self._request, self
        if device := unsupported_device(each for one in self.context.optimizers or () for each in parameters_of(one)):
            self._train_alone(device)
            return
        seed = self.context.seed
        has_seed = torch.initial_seed() < 2**32  # torch's own first seed has 64 random bits
        self.context.builds_same_models = has_seed or self.context.optimizers is None
        self._patches.callback(forget_constants)
        if not self.context.is_whole_process:
            self._patches.enter_context(self.context.files.active())
        if self.context.scope is not None:
            self._patches.enter_context(self.context.scope.active())
        self._patches.enter_context(group_of_one())
        self._patches.enter_context(watching_devices(self._train_alone))
        self._patches.enter_context(picklable_originals())
        self._patches.enter_context(hooked(AFTER_STEP, ProgressReporter(self._daemon.send).after_step))
        if request.has_own_data:
            is_whole_process = self.context.optimizers is None
            self._patches.enter_context(
                private_randomness(request, self.context.local_rank, is_whole_process=is_whole_process)
            )
        elif not has_seed:
            seed_generators(seed)
        # These engines can't store the first host's order of directory listings in a checkpoint, so listings are sorted.
        if request.seed is None and (request.is_gossip or (request.splits_loader and request.checkpoint is not None)):
            self._patches.enter_context(sorted_order())
        elif not request.is_gossip and (request.seed is None or request.checkpoint is not None):
            self._patches.enter_context(common_order(self._agreement()))  # other hosts can have other file systems
        if self._calls is not None:
            self._use(self._calls)
        elif request.is_gossip:
            from grapevine.scripts.gossip.hooks.gossip_loop import GossipLoop

            self._use(GossipLoop(self.context))
        else:
            self.split_loader()
        begin_files(self.context, None if self._calls is None else self._calls.agree)
        if request.checkpoint is not None:
            self.signals.activate()

    def _agreement(self) -> Callable[[int, bytes], bytes]:
        """Return a function that proposes a value for a key, and returns the first value that any peer proposed."""
        if self._calls is not None:
            return self._calls.agree
        from grapevine.scripts.forward.hooks.value_agreement import ValueAgreement

        self._daemon.join()
        return ValueAgreement(self._daemon, self._call_connection).agree

    def _can_save(self) -> bool:
        # An additional process stays even in a replay, because it may have a shard of the step that the first one saves.
        is_behind = self.context.files.now.is_replaying and not self.context.local_rank
        return self.is_lent or (self._daemon.is_open and self.has_trained and not is_behind)

    def _use(self, engine: Engine) -> None:
        self._engine = engine
        engine.activate()
        self._patches.enter_context(following(self.context, engine))

    def _train_alone(self, device: torch.device) -> None:
        """Leave the cluster and remove all patches, because the script uses an unsupported device.

        Do nothing once training has begun: the weights may be stale after a fast-forward. Forward passes on the device are then replicated.
        """
        if self.has_trained or os.getpid() != self._pid or _active is not self:
            return
        self.close(is_complete=False)
        if self.context.local_rank:
            raise PeerNotNeeded(0)
        unsaved = "" if self._request.checkpoint is None else " and without checkpoints"
        print_warning(f"Grapevine does not support the device {device.type}, so the script trains alone{unsaved}")
        self.context.is_alone, self._engine = True, NoEngine(self.context)
        if self.context.num_cores and torch.get_num_threads() == self._num_threads:
            torch.set_num_threads(self.context.num_cores)

    def split_loader(self) -> None:
        """Switch to loader sharding. Gossip stays active, but shards its batches."""
        self._engine.use_shards()
        if self._engine is not self._calls and not isinstance(self._engine, NoEngine):
            return
        if self._request.checkpoint is not None and not self._request.splits_loader:
            raise ClusterError("--checkpoint: this script calls grapevine.part, so add --split loader", ExitCode.CONFIG)
        if self._request.trusted_network:
            raise ClusterError(
                "--trusted-network: this option has no effect with grapevine.part; leave it out", ExitCode.CONFIG
            )
        if self._calls is not None:
            self._calls.hand_over()
        with torch.inference_mode(False):  # the modules create tensors
            from grapevine.scripts.loader.hooks.shared_loop import SplitLoop

        self._use(SplitLoop(self.context))

    # for the process of the script

    @property
    def is_used(self) -> bool:
        """Whether the script ran a forward pass or an optimizer step. After that, no other process can take over its connection."""
        return (self._calls is not None and self._calls.has_run_forward_pass) or self.has_trained

    def lend(self) -> tuple[str, list[int]]:
        """Return the address with which a child process takes over the daemon connections, and the descriptors that it must inherit."""
        self.context.files.lend()
        return self._daemon.lend(self._call_connection, joins=not self._request.is_gossip)

    def blame(self, error: BaseException) -> BaseException:
        """Return the error to report for a failed script. If skipped batches may be the cause, the script will be restarted."""
        return self._engine.blame(error)

    def reached(self) -> ReachedStep:
        return ReachedStep(self.steps, self.context.files.unsaved(), self._engine.missing_sites)

    # for the user

    def step(self, samples: int = 1, loss: float | None = None) -> None:
        """Report the size and the loss of the last optimizer step. Calling this method is optional.

        Args:
            samples: The number of samples in the step. Only loader sharding and gossip use it, in a loop without a DataLoader.
            loss: The mean loss of these samples. It is only displayed.

        Raises:
            ValueError: If `samples` is negative or not finite.
        """
        if not 0 <= samples < float("inf"):
            raise ValueError(f"a step can't have {samples} samples")
        self._engine.step(samples, loss)

    @property
    def steps(self) -> int:
        """The number of optimizer steps that the loop has taken with the cluster."""
        return self._engine.steps

    @property
    def peer(self) -> int:
        """The id of this peer, similar to a rank in DDP. Any peer can leave, so a cluster does not always have a peer 0."""
        return self.context.peer

    @property
    def is_connected(self) -> bool:
        """Whether the loop is still connected to its Grapevine daemon. This can be true without any other peer."""
        return self._engine.is_connected

    @property
    def num_others(self) -> int:
        """The number of other peers that are currently connected."""
        return self._daemon.num_others

    @property
    def has_trained(self) -> bool:
        return (self._calls is not None and self._calls.has_trained) or self._engine.has_trained

    @property
    def gain(self) -> float:
        """The estimated speedup of the cluster over its fastest peer training alone."""
        return self._engine.gain

    def load_cluster_model(self) -> None:
        """With gossip, wait for the other peers to finish, and load the average of all models. With other engines, do nothing."""
        self._engine.end_loop()

    # shutdown

    @property
    def is_first_part(self) -> bool:
        """Whether the script just received its first shard of a batch."""
        return self._engine.is_first_part

    def has_run_out(self, error: BaseException | None) -> bool:
        """Return whether a loop with a sharded loader failed only because training is complete and no batches are left."""
        return self._engine.has_run_out(error)

    def summary(self) -> list[str]:
        """Describe the run so far.

        Returns:
            Human-readable lines about the steps, the speedup and the loss. The list is empty before the first step.
        """
        total = self._describe_total(self._engine.saved_seconds) if self._total is None else self._total
        return [*self._engine.summary(), *total]

    def _describe_total(self, saved: float | None, end_seconds: float = 0.0) -> list[str]:
        """Return the message about the speedup including startup and shutdown, if it is known."""
        if saved is None:
            return []
        what = "the whole command" if self.context.optimizers is None else "the whole `with` block"
        return [
            total_speedup_message(
                what, time.monotonic() - self.context.began_at, saved - self.context.start_cost.seconds - end_seconds
            )
        ]

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the cluster and remove Grapevine's hooks. The other peers continue. A second call has no effect.

        Args:
            is_complete: Whether the loop finished normally. If so, wait until peers that are still catching up have the state they need.

        Raises:
            ClusterError: If the loop finished normally, but this peer does not have the trained weights.
        """
        global _active
        if os.getpid() != self._pid or _active is not self:
            return
        _active = None
        closed_at, saved = time.monotonic(), self._engine.saved_seconds
        self._engine.close(is_complete=is_complete)
        failure = self._engine.failure
        try:
            self.context.files.finish(has_succeeded=is_complete and failure is None and not stop_signals.received)
        except ClusterError as error:
            failure = failure or error
        self._call_connection.close()
        self._patches.close()
        if is_complete and self._daemon.is_open:
            self._daemon.finish(lambda: None)
        self._daemon.close()
        self._total = self._describe_total(saved, time.monotonic() - closed_at)
        self.signals.close()
        if failure is not None and is_complete and not stop_signals.received:
            raise failure

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> bool:
        if isinstance(error, KeyboardInterrupt):
            self._daemon.send(Interrupt())
        is_complete = kind is None or issubclass(kind, batches.TrainingComplete) or self.has_run_out(error)
        failure = self._engine.failure if isinstance(error, SystemExit) and not error.code else None
        self.close(is_complete=is_complete)
        if failure is not None:
            raise failure
        return kind is not None and is_complete
