"""Connects a script to its cluster, and activates one of the three engines.

They are forward-pass sharding (shared_calls/, the default), loader sharding (shared_batches/) and gossip (gossip/).
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from grapevine.balancing.summary import total_speedup_message
from grapevine.channel.journal_place import JournalPlace
from grapevine.channel.messages import DEFAULT_ENGINE_OFFSET, Interrupt
from grapevine.channel.reached import ReachedStep
from grapevine.channel.reloading import ALL_LOADERS, Reload
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.options.request import ClusterRequest
from grapevine.protocols.shared_calls.messages import START
from grapevine.script import stop_signals
from grapevine.script.daemon_connection import ClusterError, DaemonConnection, connect
from grapevine.script.devices.unsupported import unsupported_device, watching_devices
from grapevine.script.file_access.journal import FileJournal
from grapevine.script.file_access.listing_order import common_order, sorted_order
from grapevine.script.file_access.rewind import FileRewind, ScriptProgress
from grapevine.script.file_access.stale_weights import StaleWeightGuard
from grapevine.script.gossip.gossip_loop import GossipLoop
from grapevine.script.group_of_one import group_of_one
from grapevine.script.loader import batches
from grapevine.script.patching import outside_compiler
from grapevine.script.progress import ProgressReporter
from grapevine.script.randomness.site_random import private_randomness
from grapevine.script.seeds import common_entropy, seed_generators, seeded_numpy
from grapevine.script.shared_batches.shared_loop import SplitLoop
from grapevine.script.shared_calls.clock import CommonClock
from grapevine.script.shared_calls.communicator import Communicator, PeerNotNeeded
from grapevine.script.shared_calls.hooks import TorchHooks
from grapevine.script.shared_calls.loading.feed import LoaderHooks
from grapevine.script.shared_calls.loading.host_batches import HostBatches
from grapevine.script.shared_calls.loading.skipping import BatchSkipper
from grapevine.script.shared_calls.recovery.sources import SourceDigests
from grapevine.script.shared_calls.recovery.state import trained_parameters
from grapevine.script.shared_calls.reduction.group import HostGroup
from grapevine.script.shared_calls.reduction.network_group import TrustedNetwork
from grapevine.script.state.constants import forget_constants, record_constants
from grapevine.script.state.generators import random_state, restore_random
from grapevine.script.state.optimizer_state import parameters_of
from grapevine.script.state.scope import JoinScope
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice, print_warning
from grapevine.training.devices import accelerators_of

T = TypeVar("T")

#: The key under which the peers agree on the RNG state.
RANDOM: Final = 1 << 32
#: The key under which the peers agree on the id of a run with checkpoints.
RUN_ID: Final = 1 << 33
#: The daemon's notices about other peers are polled at this interval.
ADVICE_SECONDS: Final = 0.2
#: How long a peer that has joined waits at most for the first status of another one.
STATUS_SECONDS: Final = 2.0

_active: Cluster | None = None


def part(batch: T) -> T:
    """Return this peer's shard of a batch, for loader sharding or gossip in a loop without a DataLoader.

    Every peer must pass the same global batch. The default engine does not need this function: the first call switches from it to loader
    sharding (`--split loader`). Shard sizes can differ between peers and between steps.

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
    return time.time() if _active is None else _active.clock.read(sys._getframe(1))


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
        self._scope = None if optimizers is None else JoinScope(models, optimizers)
        self.num_cores = 0  # the thread count while all other local peers are idle; 0 leaves it unchanged
        self.is_alone = False  # because of an unsupported device
        self.began_at = time.monotonic()  # when the command started
        self.start_seconds = 0.0  # the startup time that Grapevine adds
        self._total: list[str] | None = None  # the message about the whole command, after `close`
        self.on_first_step: Callable[[], object] = lambda: None  # called when training begins
        self._request, self._number, self._optimizers = request, number, optimizers
        self._folder = folder
        self._daemon = DaemonConnection(connect(variable, number), variable)
        self._connection = connect(variable, number + DEFAULT_ENGINE_OFFSET)
        group = HostGroup(folder, number, request.num_loops, trusts_network=request.trusts_network)
        network = TrustedNetwork(lambda: self._daemon.join().address) if request.trusts_network else None
        self._hooks = TorchHooks(self._connect, group, network)
        self.clock = CommonClock(self._hooks, self._agree_on_time)
        self._has_met = False  # whether the first reading of the clock has waited for the other peers
        self._communicator: Communicator | None = None
        self._split: SplitLoop | GossipLoop | None = None
        self._files = StaleWeightGuard(
            self._is_wrong, lambda: self._connect().start_fast_forward(), lambda: self._connect().position[0]
        )
        self._temporary = folder
        self._sources = SourceDigests(request.words) if request.words and not number else None
        self._patches, self._sharing = ExitStack(), ExitStack()
        self._builds_same_models = False  # on all peers, so that frozen weights need no copy
        self._pid, self._num_threads, self._news_at = os.getpid(), torch.get_num_threads(), 0.0

    def activate(self) -> None:
        """Install the hooks and patches of the selected engine."""
        global _active
        request, _active = self._request, self
        if device := unsupported_device(each for one in self._optimizers or () for each in parameters_of(one)):
            self._train_alone(device)
            return
        if request.is_gossip:  # its peers have no link to each other before the first step
            seed = int(request.options.get("seed", 0))
        else:
            seed = self._daemon.join().seed if request.seed is None else request.seed
        has_seed = torch.initial_seed() < 2**32  # torch's own first seed has 64 random bits
        self._builds_same_models = has_seed or self._optimizers is None
        self._patches.callback(forget_constants)
        if self._scope is not None:
            self._patches.enter_context(self._scope.active())
        self._patches.enter_context(group_of_one())
        self._patches.enter_context(watching_devices(self._train_alone))
        report = outside_compiler(ProgressReporter(self._daemon.send).after_step)
        self._patches.callback(register_optimizer_step_post_hook(report).remove)
        if request.has_own_data:
            is_whole_process = self._optimizers is None
            self._patches.enter_context(private_randomness(request, self._number, is_whole_process=is_whole_process))
        elif not has_seed:
            seed_generators(seed)
        # These engines can't store the first host's order of directory listings in a checkpoint, so listings are sorted.
        if request.seed is None and (request.is_gossip or (request.splits_loader and request.checkpoint is not None)):
            self._patches.enter_context(sorted_order())
        elif not request.is_gossip and (request.seed is None or request.checkpoint is not None):
            self._patches.enter_context(common_order(self._agree))  # other hosts can have other file systems
        if request.is_gossip:
            self._split = loop = GossipLoop(self._daemon, request, seed, self._before_first_step)
            loop.activate(self._optimizers)
            return
        if request.splits_loader:
            self.split_loader()
            return
        if self._optimizers is not None:
            devices = accelerators_of(each for optimizer in self._optimizers for each in parameters_of(optimizer))
            first = self._agree(RANDOM, pack_tree(random_state(devices)).numpy().tobytes())
            restore_random(unpack_tree(first), devices)
        if self._scope is not None:
            self._sharing.enter_context(self._scope.tracking_followers())
        self._hooks.on_first_step = self._begin
        self._sharing.enter_context(seeded_numpy())
        self._sharing.enter_context(common_entropy(seed))
        self._sharing.enter_context(self._hooks.active())
        self._sharing.enter_context(self.clock.active())
        host = None if request.reloads_data else HostBatches.open(self._folder, self._number, request.num_loops)
        self._sharing.enter_context(LoaderHooks(self._hooks.current_skipping, host).active())
        self._rewind_files(seed)
        if not self._number:
            self._patches.enter_context(self._files.active())

    def _train_alone(self, device: torch.device) -> None:
        """Leave the cluster and remove all patches, because the script uses an unsupported device.

        Do nothing once training has begun: the weights may be stale after a fast-forward. Forward passes on the device are then replicated.
        """
        if self.has_trained or os.getpid() != self._pid or _active is not self:
            return
        self.close(is_complete=False)
        if self._number:
            raise PeerNotNeeded(0)
        unsaved = "" if self._request.checkpoint is None else " and without checkpoints"
        print_warning(f"Grapevine does not support the device {device.type}, so the script trains alone{unsaved}")
        self.is_alone, self._split = True, None
        if self.num_cores and torch.get_num_threads() == self._num_threads:
            torch.set_num_threads(self.num_cores)

    def _rewind_files(self, seed: int) -> None:
        """Keep a journal of the script's files. If this run already has one, show the files as they were at its start."""
        if self._temporary is None or (place := JournalPlace.load(self._temporary)) is None:
            return
        run = f"{seed:08x}"
        if self._request.checkpoint is not None:  # all runs with this folder have the same seed
            run = self._agree(RUN_ID, os.urandom(8)).hex()
        journal = FileJournal(Path(place.folder, run), is_standby=not place.is_writer and not self._number)
        is_writer = place.is_writer and not self._number
        if is_writer and journal.last_save:
            print_notice(
                "the script starts with its files as they were when this run began; "
                "its newer files stay untouched until it has caught up"
            )
        if not self._number or journal.created or journal.backups:
            rewind = FileRewind(journal, self._progress, self._files.is_result, None if is_writer else self._temporary)
            self._patches.enter_context(rewind.active())
            self._files.rewind = rewind

    def _progress(self) -> ScriptProgress:
        if self._split is not None or not self._hooks.is_connected:
            return ScriptProgress(is_member=self._split is None)
        communicator, _, forward = self._hooks.parts
        is_up_to_date = communicator.is_up_to_date and forward.has_all_weights
        return ScriptProgress(
            communicator.position[0], is_up_to_date, communicator.link.is_open, communicator.profiler.steps
        )

    def split_loader(self) -> None:
        """Switch from forward-pass sharding to loader sharding."""
        if self._split is not None:
            return
        if self._request.checkpoint is not None and not self._request.splits_loader:
            raise ClusterError("--checkpoint: this script calls grapevine.part, so add --split loader", ExitCode.CONFIG)
        if self._request.trusts_network:
            raise ClusterError(
                "--trusted-network: this option has no effect with grapevine.part; leave it out", ExitCode.CONFIG
            )
        if self._hooks.is_connected:
            self._hooks.parts[1].all_reduce()
            self._hooks.parts[2].finish()
        self._sharing.close()
        request = self._request
        self._split = split = SplitLoop(
            self._daemon,
            request.min_peers,
            whole_batches=request.whole_batches,
            seed=request.seed,
            ratio=request.compress_ratio,
        )
        split.shards.num_cores = self.num_cores
        split.on_first_step = self._before_first_step
        split.gradients.losses.declared_reduction = request.loss_reduction
        split.gradients.is_whole_process = self._optimizers is None
        for optimizer in self._optimizers or ():
            split.gradients.register(optimizer)
        split.catch_up.has_common_start = self._builds_same_models
        if request.reloads:
            split.catch_up.forbid_skipping()
        if request.checkpoint is not None:
            split.use_checkpoints(request, None if self._sources is None else lambda: self._describe()[0])
        split.activate()

    def _before_first_step(self) -> None:
        self.on_first_step()
        if self._builds_same_models:
            record_constants()

    # the default engine

    def _connect(self) -> Communicator:
        if self._communicator is None:
            began = time.monotonic()
            communicator = Communicator(self._connection, self.peer, adopts=self._optimizers is not None)
            self.start_seconds += time.monotonic() - began
            communicator.profiler.min_batch_norm, communicator.on_reply, communicator.on_fast_forward = (
                self._request.min_batch_norm,
                self._see_reply,
                self._fall_behind,
            )
            communicator.profiler.breakdown.backdate(self.began_at)
            request = self._request
            communicator.profiler.num_local = request.num_loops
            is_local_run = request.seed is not None and request.num_loops > 1
            communicator.profiler.bypass.is_allowed = is_local_run and request.checkpoint is None and not self._number
            self._communicator, communicator.ratio = communicator, self._request.compress_ratio
        return self._communicator

    def _agree(self, key: int, value: bytes) -> bytes:
        """Propose a value for this key, and return the first value that any peer proposed."""
        communicator = self._connect()
        if os.getpid() != self._pid or not communicator.is_in_script_code():
            return value
        return communicator.propose(key, value, has_position=self.has_trained and self._split is None)

    def _agree_on_time(self, key: int, value: bytes) -> bytes:
        """Agree on a clock reading. A peer that just joined first waits for another peer's status, or else it would decide alone."""
        communicator, deadline = self._connect(), time.monotonic() + STATUS_SECONDS
        while not (self._has_met or self.has_trained) and self.num_others and time.monotonic() < deadline:
            communicator.ask("", ())
            if communicator.link.view.num_machines > 1:
                break
            time.sleep(STATUS_SECONDS / 200)
        self._has_met = True
        return self._agree(key, value)

    def _begin(self) -> None:
        self._before_first_step()
        self._begin_skipping()
        models = self._hooks.parts[2].modules.alive()
        if self.num_cores and not accelerators_of(each for model in models for each in model.parameters()):
            self._connect().profiler.timer.thread_ratio = self.num_cores / self._num_threads
        if self._scope is not None:
            self._scope.record_tensors()
        if self._sources is not None:
            self._sources.update()
            forward = self._hooks.parts[2]
            forward.describe, forward.accepts_changes = self._describe, self._request.resumes_changed
            forward.on_checkpoint, forward.on_resume = self._files.expect, self._files.resume
            self._files.watch()
        self._daemon.see_news()
        if self.num_others + 1 < self._request.min_peers and self._request.seed is None:
            print_notice(f"waiting until {self._request.min_peers} peers are connected, at most two minutes")

    def _begin_skipping(self) -> None:
        communicator, _, forward = self._hooks.parts
        restart = None if self._folder is None else partial(Reload.save, folder=self._folder)
        skipping = BatchSkipper(communicator, self._request, forward.destination, restart, is_first=not self._number)
        communicator.before_event.insert(0, skipping.flush)
        self._hooks.skipping = skipping

    def _describe(self) -> tuple[Mapping[str, str], object]:
        assert self._sources is not None
        self._sources.update()
        return self._sources.digests, self._files.describe()

    def _fall_behind(self) -> None:
        self._hooks.parts[2].begin()
        if not self._number:
            self._files.begin()

    def _is_wrong(self) -> bool:
        """Return whether the weights are stale, so that the script must not save them now."""
        if not self._hooks.is_connected:
            return False
        communicator, _, forward = self._hooks.parts
        forward.renew()
        return not (communicator.is_up_to_date and forward.has_all_weights)

    def _see_reply(self) -> None:
        communicator, now = self._connect(), time.monotonic()
        if self._number and not communicator.link.is_open:
            raise PeerNotNeeded(0)
        if self._hooks.is_connected:
            self._hooks.parts[2].handle_reply()
        if self._files.rewind is not None:
            self._files.rewind.confirm_saves()
        if now < self._news_at or self._split is not None:
            return
        self._news_at = now + ADVICE_SECONDS
        self._daemon.see_news()
        if self._daemon.must_export and self.has_trained and communicator.is_up_to_date:
            self._daemon.export(trained_parameters(self._hooks.parts[2].training), communicator.profiler.steps)
        if (loss := self._hooks.loss) is not None:
            communicator.profiler.loss = loss
        if self.num_cores and not self._number and communicator.position > START:
            before, after = (
                (self.num_cores, self._num_threads)
                if communicator.link.view.plan.is_worth_sharding
                else (self._num_threads, self.num_cores)
            )
            if torch.get_num_threads() == before:  # otherwise the script has set it
                torch.set_num_threads(after)

    # for the process of the script

    @property
    def is_used(self) -> bool:
        """Whether the script ran a forward pass or an optimizer step. After that, no other process can take over its connection."""
        return self._hooks.is_connected or self.has_trained

    def lend(self) -> tuple[str, list[int]]:
        """Return the address with which a child process takes over the daemon connections, and the descriptors that it must inherit."""
        return self._daemon.lend(self._connection, joins=not self._request.is_gossip)

    def blame(self, error: BaseException) -> BaseException:
        """Return the error to report for a failed script. If skipped batches may be the cause, the script will be restarted."""
        return error if self._hooks.skipping is None else self._hooks.skipping.blame(error)

    def reached(self) -> ReachedStep:
        missing_sites = self._split.missing_sites if isinstance(self._split, GossipLoop) else ""
        return ReachedStep(self.steps, self._files.originals(), missing_sites)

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
        if self._split is not None:
            self._split.step(samples, loss)
        elif loss is not None:
            self._hooks.show_loss(float(loss))

    @property
    def steps(self) -> int:
        """The number of optimizer steps that the loop has taken with the cluster."""
        return self._split.steps if self._split is not None else self._connect().profiler.steps

    @property
    def peer(self) -> int:
        """The id of this peer, similar to a rank in DDP. Any peer can leave, so a cluster does not always have a peer 0."""
        return 0 if self.is_alone else self._daemon.join().peer

    @property
    def is_connected(self) -> bool:
        """Whether the loop is still connected to its Grapevine daemon. This can be true without any other peer."""
        return self._daemon.is_open and (self._split is not None or self._connect().link.is_open)

    @property
    def num_others(self) -> int:
        """The number of other peers that are currently connected."""
        return self._daemon.num_others

    @property
    def has_trained(self) -> bool:
        return self._hooks.has_trained or (self._split is not None and self._split.has_trained)

    @property
    def gain(self) -> float:
        """The estimated speedup of the cluster over its fastest peer training alone."""
        return self._split.gain if self._split is not None else self._connect().profiler.gain

    def load_cluster_model(self) -> None:
        """With gossip, wait for the other peers to finish, and load the average of all models. With other engines, do nothing."""
        if isinstance(self._split, GossipLoop):
            self._split.end_loop()

    # shutdown

    @property
    def is_first_part(self) -> bool:
        """Whether the script just received its first shard of a batch."""
        return self._split is not None and self._split.batches.is_first_part

    def has_run_out(self, error: BaseException | None) -> bool:
        """Return whether a loop with a sharded loader failed only because training is complete and no batches are left."""
        return self._split is not None and self._split.has_run_out(error)

    def summary(self) -> list[str]:
        """Describe the run so far.

        Returns:
            Human-readable lines about the steps, the speedup and the loss. The list is empty before the first step.
        """
        total = self._describe_total(self._saved_seconds()) if self._total is None else self._total
        if self._split is not None:
            return [*self._split.summary(), *total]
        if not self._hooks.has_trained:
            return []
        loss, what = self._hooks.loss, "backward pass" if self._hooks.has_partial_loss else "step"
        return [
            *self._connect().profiler.summary(),
            *total,
            *([] if loss is None else [f"the loss of the last {what} is {loss:.4g}"]),
        ]

    def _saved_seconds(self) -> float | None:
        if self._split is not None:
            return self._split.pace.saved_seconds
        return self._connect().profiler.saved_seconds if self._hooks.has_trained else None

    def _describe_total(self, saved: float | None, end_seconds: float = 0.0) -> list[str]:
        """Return the message about the speedup including startup and shutdown, if it is known."""
        if saved is None:
            return []
        what = "the whole command" if self._optimizers is None else "the whole `with` block"
        return [total_speedup_message(what, time.monotonic() - self.began_at, saved - self.start_seconds - end_seconds)]

    def _failure(self) -> ClusterError | None:
        """Return the error to raise if the loop would end now without the trained weights."""
        if self._split is not None:
            return self._split.failure if isinstance(self._split, GossipLoop) or not self._number else None
        return self._hooks.parts[2].failure if self._hooks.is_connected and not self._number else None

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
        _active = failure = None
        closed_at, saved = time.monotonic(), self._saved_seconds()
        if isinstance(self._split, GossipLoop):
            self._split.close(is_complete=is_complete)
            failure = self._failure()
        elif self._split is not None:  # idle peers must not mistake the model of a stopped script for the final one
            self._split.close(is_complete=is_complete and not stop_signals.received)
            failure = self._failure()
            must_restart = self._split.catch_up.follows_peer and not self._number and not stop_signals.received
            if must_restart and self._folder is not None:
                Reload(ALL_LOADERS, "the script ended while it was skipping steps").save(self._folder)
        elif self._hooks.is_connected:
            _, pending, forward = self._hooks.parts
            if is_complete and self._optimizers is not None:  # the program goes on, and may read the gradients
                pending.all_reduce()
            pending.discard()
            forward.renew()
            failure = self._failure()
            if is_complete:
                with suppress(PeerNotNeeded):
                    forward.finish()
        if self._files.rewind is not None and is_complete and failure is None and not stop_signals.received:
            self._files.rewind.finish()
        self._sharing.close()
        self._patches.close()
        self._connection.close()
        if is_complete and self._daemon.is_open:
            self._daemon.finish(lambda: None)
        self._daemon.close()
        self._total = self._describe_total(saved, time.monotonic() - closed_at)
        if failure is not None and is_complete and not stop_signals.received:
            raise failure

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> bool:
        if isinstance(error, KeyboardInterrupt):
            self._daemon.send(Interrupt())
        is_complete = kind is None or issubclass(kind, batches.TrainingComplete) or self.has_run_out(error)
        failure = self._failure() if isinstance(error, SystemExit) and not error.code else None
        self.close(is_complete=is_complete)
        if failure is not None:
            raise failure
        return kind is not None and is_complete
