"""The default engine: connects the hooks that shard forward passes with the daemon."""

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Final

import torch

from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.channel.reloading import Reload
from grapevine.scripts.forward.hooks.clock import CommonClock
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.hooks import TorchHooks
from grapevine.scripts.forward.hooks.loading.feed import LoaderHooks
from grapevine.scripts.forward.hooks.loading.host_batches import HostBatches
from grapevine.scripts.forward.hooks.loading.skipping import BatchSkipper
from grapevine.scripts.forward.hooks.recovery.state import trained_parameters
from grapevine.scripts.forward.hooks.reduction.group import HostGroup
from grapevine.scripts.forward.hooks.reduction.network_group import TrustedNetwork
from grapevine.scripts.forward.protocol.messages import START
from grapevine.scripts.runtime import stop_signals
from grapevine.scripts.runtime.engine import Engine, ScriptContext
from grapevine.scripts.runtime.engine_connection import PeerNotNeeded
from grapevine.scripts.runtime.file_access.stage import ScriptPosition
from grapevine.scripts.runtime.seeds import common_entropy, seeded_numpy
from grapevine.scripts.runtime.state.generators import random_state, restore_random
from grapevine.scripts.runtime.state.weights import exported
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.own_process import print_notice
from grapevine.training.devices import accelerators_of

#: The key under which the peers agree on the RNG state.
RANDOM: Final = 1 << 32
#: The daemon's notices about other peers are polled at this interval.
ADVICE_SECONDS: Final = 0.2
#: How long a peer that has joined waits at most for the first status of another one.
STATUS_SECONDS: Final = 2.0


class CallLoop(Engine):
    """Runs a training loop with forward-pass sharding. `agree` and `clock` also work after `hand_over`.

    Args:
        connection: This engine's own connection to the daemon.
    """

    def __init__(self, context: ScriptContext, connection: Connection) -> None:
        super().__init__(context)
        request, self._connection = context.request, connection
        group = HostGroup(context.folder, context.local_rank, request.num_loops, trusts_network=request.trusted_network)
        network = TrustedNetwork(lambda: self._daemon.join().address) if request.trusted_network else None
        self._hooks = TorchHooks(self._connect, group, network)
        self._hooks.inventory = context.inventory
        self.clock = CommonClock(self._hooks, self._agree_on_time)
        self._has_met = False  # whether the first reading of the clock has waited for the other peers
        self._is_replaced = False  # by another engine
        self._is_closed = self._has_exited = False
        self._final_failure: ClusterError | None = None
        self._communicator: Communicator | None = None
        self._sharing = ExitStack()
        self._pid, self._num_threads, self._news_at = os.getpid(), torch.get_num_threads(), 0.0

    def activate(self) -> None:
        request, seed = self._request, self._context.seed
        if self._context.optimizers is not None:
            devices = accelerators_of(
                each for optimizer in self._context.optimizers for each in parameters_of(optimizer)
            )
            first = self.agree(RANDOM, pack_tree(random_state(devices)).numpy().tobytes())
            restore_random(unpack_tree(first), devices)
        if self._context.scope is not None:
            self._sharing.enter_context(self._context.scope.tracking_followers())
        self._hooks.on_first_step = self._begin
        self._sharing.enter_context(seeded_numpy())
        self._sharing.enter_context(common_entropy(seed))
        self._sharing.enter_context(self._hooks.active())
        self._sharing.enter_context(self.clock.active())
        host = (
            None
            if request.reload_data
            else HostBatches.open(self._context.folder, self._context.local_rank, request.num_loops)
        )
        self._sharing.enter_context(LoaderHooks(self._hooks.current_skipping, host).active())

    def hand_over(self) -> None:
        """Stop sharding forward passes, because another engine takes over."""
        if self._hooks.is_connected:
            self._hooks.parts.gradients.all_reduce()
            self._hooks.parts.fast_forward.finish()
        self._sharing.close()
        self._is_replaced = True

    def close(self, *, is_complete: bool = True) -> None:
        if self._hooks.is_connected:
            _, pending, forward = self._hooks.parts
            if is_complete and self._context.optimizers is not None:  # the program goes on, and may read the gradients
                pending.all_reduce()
            pending.discard()
            forward.renew()
            self._final_failure = self.failure
            has_ended = (is_complete or self._has_exited) and not (self._final_failure or stop_signals.received)
            if has_ended and self._context.sources is not None:
                self.clock.end_job()
            if is_complete:
                with suppress(PeerNotNeeded):
                    forward.finish()
        self._is_closed = True
        self._sharing.close()

    # for the cluster

    def step(self, samples: int, loss: float | None) -> None:
        if loss is not None:
            self._hooks.show_loss(float(loss))

    def summary(self) -> list[str]:
        if not self._hooks.has_trained:
            return []
        loss, what = self._hooks.loss, "backward pass" if self._hooks.has_partial_loss else "step"
        last = [] if loss is None else [f"the loss of the last {what} is {loss:.4g}"]
        return [*self._connect().profiler.summary(), *last]

    @property
    def steps(self) -> int:
        return self._connect().profiler.steps

    @property
    def has_trained(self) -> bool:
        return self._hooks.has_trained

    @property
    def has_run_forward_pass(self) -> bool:
        return self._hooks.is_connected

    @property
    def gain(self) -> float:
        return self._connect().profiler.gain

    @property
    def saved_seconds(self) -> float | None:
        return self._connect().profiler.saved_seconds if self._hooks.has_trained else None

    @property
    def failure(self) -> ClusterError | None:
        if self._is_closed:
            return self._final_failure
        return (
            self._hooks.parts.fast_forward.failure
            if self._hooks.is_connected and not self._context.local_rank
            else None
        )

    @property
    def is_connected(self) -> bool:
        return self._daemon.is_open and self._connect().link.is_open

    def blame(self, error: BaseException) -> BaseException:
        """If skipped batches may have caused the error, the script will be restarted."""
        self._has_exited = isinstance(error, SystemExit)
        return error if self._hooks.skipping is None else self._hooks.skipping.blame(error)

    # files

    @property
    def position(self) -> ScriptPosition:
        if not self._hooks.is_connected:
            return ScriptPosition()
        communicator, _, forward = self._hooks.parts
        is_up_to_date = communicator.is_up_to_date and forward.has_all_weights
        return ScriptPosition(communicator.profiler.steps, communicator.position[0], not is_up_to_date)

    def before_save(self) -> None:
        if self._hooks.is_connected and not self._is_closed:
            self._hooks.parts.fast_forward.renew()

    def see_stale_read(self, name: str) -> None:
        self._connect().start_fast_forward()

    # the daemon

    def _connect(self) -> Communicator:
        if self._communicator is None:
            with self._context.start_cost.counted():
                peer = self._context.peer
            communicator = Communicator(self._connection, peer, adopts=self._context.optimizers is not None)
            communicator.on_lost = self._daemon.raise_refusal
            communicator.profiler.min_batch_norm, communicator.on_reply, communicator.on_fast_forward = (
                self._request.min_batch_norm,
                self._see_reply,
                self._fall_behind,
            )
            communicator.profiler.breakdown.backdate(self._context.began_at)
            request = self._request
            communicator.profiler.num_local = request.num_loops
            is_local_run = request.seed is not None and request.num_loops > 1
            communicator.profiler.bypass.is_allowed = (
                is_local_run and request.checkpoint is None and not self._context.local_rank
            )
            self._communicator, communicator.ratio = communicator, self._request.compress_ratio
        return self._communicator

    def agree(self, key: int, value: bytes) -> bytes:
        """Propose a value for this key, and return the first value that any peer proposed."""
        communicator = self._connect()
        if os.getpid() != self._pid or not communicator.is_in_script_code():
            return value
        return communicator.propose(key, value, has_position=self.has_trained and not self._is_replaced)

    def _agree_on_time(self, key: int, value: bytes) -> bytes:
        """Agree on a clock reading. A peer that just joined first waits for another peer's status, or else it would decide alone."""
        communicator, deadline = self._connect(), time.monotonic() + STATUS_SECONDS
        while not (self._has_met or self.has_trained) and self._daemon.num_others and time.monotonic() < deadline:
            communicator.ask("", ())
            if communicator.link.view.num_peers > 1:
                break
            time.sleep(STATUS_SECONDS / 200)
        self._has_met = True
        return self.agree(key, value)

    def _begin(self) -> None:
        self._context.begin_training()
        self._begin_skipping()
        models = self._hooks.parts.fast_forward.modules.alive()
        num_cores = self._context.num_cores
        # Any other number of threads was set by the script, and `_see_reply` leaves it unchanged.
        can_add_threads = num_cores and torch.get_num_threads() in (self._num_threads, num_cores)
        if can_add_threads and not accelerators_of(each for model in models for each in model.parameters()):
            self._connect().profiler.timer.thread_ratio = num_cores / self._num_threads
        if self._context.scope is not None:
            self._context.scope.record_tensors()
        forward = self._hooks.parts.fast_forward
        forward.accepts_changes = self._request.resume_changed
        if self._context.sources is not None:
            self._context.sources.update()
            forward.describe, forward.reads.is_checkpointed = self._describe, True
            forward.on_resume = self._context.files.expect
        self._daemon.see_news()
        if self._daemon.num_others + 1 < self._request.min_peers and self._request.seed is None:
            print_notice(f"waiting until {self._request.min_peers} peers are connected, at most two minutes")

    def _begin_skipping(self) -> None:
        communicator, _, forward = self._hooks.parts
        restart = None if self._context.folder is None else partial(Reload.save, folder=self._context.folder)
        skipping = BatchSkipper(
            communicator, self._request, forward.destination, restart, is_first=not self._context.local_rank
        )
        communicator.before_event.insert(0, skipping.flush)
        self._hooks.skipping = skipping

    def _describe(self) -> tuple[Mapping[str, str], object]:
        assert self._context.sources is not None
        self._context.sources.update()
        return self._context.sources.digests, self._context.files.describe()

    def _fall_behind(self) -> None:
        self._hooks.parts.fast_forward.begin()
        self._context.files.update()

    def _see_reply(self) -> None:
        communicator, now = self._connect(), time.monotonic()
        if self._context.local_rank and not communicator.link.is_open:
            raise PeerNotNeeded(0)
        if self._hooks.is_connected:
            self._hooks.parts.fast_forward.handle_reply()
            if not self._hooks.parts.fast_forward.optimizers.all():  # no step hook runs
                self._context.files.update()
        if now < self._news_at or self._is_replaced:
            return
        self._news_at = now + ADVICE_SECONDS
        self._daemon.see_news()
        if self._daemon.must_export and self.has_trained and communicator.is_up_to_date:
            self._daemon.export(
                exported(trained_parameters(self._hooks.parts.fast_forward.training), communicator.profiler.steps)
            )
        if (loss := self._hooks.loss) is not None:
            communicator.profiler.loss = loss
        if self._context.num_cores and not self._context.local_rank and communicator.position > START:
            before, after = (
                (self._context.num_cores, self._num_threads)
                if communicator.link.view.plan.is_worth_sharding
                else (self._num_threads, self._context.num_cores)
            )
            if torch.get_num_threads() == before:  # otherwise the script has set it
                torch.set_num_threads(after)
