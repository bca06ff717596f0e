"""Builds the parts with which one rank takes part in a run. Rank 0 also starts the daemon, and gets the `Leader`."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer

from grapevine.options.request import ClusterRequest
from grapevine.sites.api.leader import Leader, SiteParts
from grapevine.sites.api.observations import FirstBatches, Losses
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica
from grapevine.sites.api.ring import Ring, sums_gradients
from grapevine.sites.api.site_data import data_rank
from grapevine.sites.api.site_state import SiteState
from grapevine.sites.api.stop_signals import StopSignals
from grapevine.sites.api.unfreezing import NOT_NAMED
from grapevine.sites.api.weight_averages import WeightAverages
from grapevine.sites.channel.gossip import MixedModel, SiteFacts
from grapevine.sites.channel.messages import Joined
from grapevine.sites.core.background import MAX_LOSSES
from grapevine.sites.core.daemon_connection import DaemonConnection, connect
from grapevine.sites.core.daemon_process import start_daemon, wait_for
from grapevine.sites.core.optimizers import parameters_of
from grapevine.system.own_process import print_warning

UNKNOWN_BATCH: Final = (
    "this site can't measure its batch size, for instance inside a compiled function, so all sites count by their ranks; "
    "pass batch_size to grapevine.Gossip"
)


class SiteRank:
    """All ranks create this object together. It raises ClusterError.

    Args:
        arguments: Those of the daemon: the addresses, the file with options, and the other options.
        facts: What the user has said about the site.
        cleanup: Gets the functions that free the parts, also if the constructor fails.
        without_hooks: See `RingRanks`.
        unfreezes: See `Gossip`.
        foreseen: Further parameters that the loop seems to train later. With private data, only those in an optimizer count.

    Attributes:
        daemon: None except on rank 0.
        leader: Exists only on rank 0, so use it inside `Ranks.lead`.
        ring: None unless the sites all-reduce their gradients.
        mixes_gradients: Whether the site averages its gradients with those of its neighbours. `join` sets it.
    """

    leader: Leader

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        arguments: Sequence[Any],
        facts: SiteFacts,
        cleanup: ExitStack,
        without_hooks: Callable[[], AbstractContextManager[object]],
        unfreezes: object = (),
        foreseen: Sequence[Tensor] = (),
    ) -> None:
        self.daemon: DaemonConnection | None = None
        self.ring: Ring | None = None
        self._facts, self.mixes_gradients = facts, False
        self.signals = StopSignals()
        cleanup.callback(self.signals.close)  # the last one to run, because it may end the process
        ranks = self.ranks = Ranks()
        cleanup.callback(ranks.close)
        replica = Replica(model, optimizers, unfreezes, foreseen)
        replica.check_layout(ranks)
        request = self.request = ranks.lead(partial(self._start_daemon, arguments, cleanup))
        if request.has_own_data and foreseen:  # the others may be personal layers
            owned, widest = {id(p) for each in optimizers for p in parameters_of(each)}, len(replica.parameters)
            replica = Replica(model, optimizers, unfreezes, [each for each in foreseen if id(each) in owned])
            if len(replica.parameters) < widest and not ranks.rank:
                print_warning(NOT_NAMED)
        self.replica = replica
        replica.copies.connect(ranks)
        cleanup.callback(replica.copies.release)
        states = self.states = SiteState(replica, ranks)
        cleanup.callback(states.close)
        self.averages = WeightAverages(replica, ranks, has_own_data=request.has_own_data)
        self.losses, self.first_batches = Losses(ranks, request.local_steps + MAX_LOSSES), FirstBatches(model)
        cleanup.callback(self.first_batches.close)
        self._num_copies = ranks.size // data_rank(model, ranks)[1]  # tensor-parallel ranks have the same batch
        if sums_gradients(request, replica):
            self.ring = Ring(ranks, replica, request, without_hooks, lambda: self.first_batches.size / self._num_copies)
        if (daemon := self.daemon) is not None:
            parts, facts = SiteParts(replica, states.transfers, states, self.losses), facts._replace(ranks=ranks.size)
            self.leader = (
                self.ring.make_leader(daemon, parts, facts) if self.ring else Leader(daemon, request, parts, facts)
            )
            self.leader.is_stopping = lambda: self.signals.held

    def _start_daemon(self, arguments: Sequence[Any], cleanup: ExitStack) -> ClusterRequest:
        process, listener, request = start_daemon(
            "grapevine.sites.daemon.site_daemon", arguments, self.ranks.keep_alive
        )
        cleanup.callback(wait_for, process)
        self.daemon = DaemonConnection(connect(listener, 0))
        cleanup.callback(self.daemon.close)
        self.daemon.on_wait = self.ranks.keep_alive
        return request

    def join(self, step: int) -> tuple[Joined, MixedModel, int]:
        """Join the run, and load its state. `step` is that of the user's own checkpoint. Also return the step of the run."""
        (joined, reply, self.mixes_gradients), step, saved = self.ranks.lead(
            lambda: (self.leader.begin(step), self.leader.steps, self.states.scheduled)
        )
        self.averages.follow_join()
        standing = reply.standing._replace(scheduled=(*reply.standing.scheduled, *saved))
        return joined, reply._replace(standing=standing), step

    def describe_batches(self, started: float, *, is_compared: bool) -> None:
        """Tell the other sites about the batches of one of the first steps. `started` is the fraction of its chunks that have run."""
        batches, given = self.first_batches, self._facts
        sizes = self.ranks.all_gather(batches.end_step(started))
        if not self.ranks.rank:
            size, checksum = given.batch_size or sum(sizes) // self._num_copies, batches.checksum if is_compared else 0
            self.leader.facts = self.leader.facts._replace(batch_size=size, first_sample=checksum)
            if not (batches.is_open or size or given.weight):
                print_warning(UNKNOWN_BATCH)
