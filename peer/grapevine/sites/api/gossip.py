"""`grapevine.Gossip`. All ranks run this code, and get the same answers from rank 0."""

from __future__ import annotations

import inspect
import math
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from grapevine.members.site_lengths import SitePlan
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.chunks import Chunks, sizes_of
from grapevine.sites.api.intervals import Intervals
from grapevine.sites.api.leader import Leader, SiteParts
from grapevine.sites.api.observations import FirstBatches, Losses
from grapevine.sites.api.options import (
    as_list,
    check_numbers,
    checked_optimizers,
)
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import Replica, refusal
from grapevine.sites.api.results import TOO_LATE, checked_metrics
from grapevine.sites.api.ring import Ring, sums_gradients
from grapevine.sites.api.schedule import Schedule
from grapevine.sites.api.site_data import SiteData
from grapevine.sites.api.site_state import SiteState
from grapevine.sites.api.step_hooks import StepHooks
from grapevine.sites.channel.gossip import MetricsReport, MixedModel, SiteFacts
from grapevine.sites.channel.messages import Interrupt
from grapevine.sites.core import daemon_connection
from grapevine.sites.core.background import MAX_LOSSES
from grapevine.sites.core.daemon_connection import DaemonConnection, connect
from grapevine.sites.core.daemon_process import start_daemon, wait_for
from grapevine.sites.core.optimizers import parameters_of
from grapevine.sites.core.site import common_rate
from grapevine.sites.core.step_settings import StepSettings, rate_of, with_rate
from grapevine.system.invitation import hide
from grapevine.system.own_process import print_notice, print_warning
from grapevine.training.step.optimizer_reset import reset_state

#: `steps` raises an error after this many iterations without an optimizer step.
MAX_IDLE: Final = 1000
UNKNOWN_BATCH: Final = (
    "this site can't measure its batch size, for instance inside a compiled function, so all sites count by their ranks; "
    "pass batch_size to grapevine.Gossip"
)
NOT_ALL_RANKS: Final = (
    "only some ranks of this site have entered gossip.mean(); enter it on all ranks, and put `if rank == 0:` inside the block. "
    "If the others only come much later than rank 0, call torch.distributed.barrier() first"
)
#: Numbers the `with` blocks of this process, so that a later one gets another seed.
_BLOCKS: Final = count()


class Gossip:
    """Trains a model together with other sites. A site is one process, or all ranks of a torch.distributed group.

    Use it in a `with` statement around the training loop, on all ranks. After `optimizer.step()`, it mixes the model with those of the
    neighbouring sites. The loop trains on while a large model is mixed. At the end of the block, all ranks of all sites hold the same
    mean. The sites may differ in their number of ranks, and in whether they use a plain module, DDP or FSDP2. Nothing is patched.
    See docs/scripts/sites.md.

    Keep the learning rate of one machine. During each step, it is multiplied by the weight of the site's samples, and for Adam, AdamW and
    Muon by a measured factor of the run, which `scale_lr=False` turns off.

    Args:
        model: The module, after `fully_shard` or DDP. All sites start with the weights of one of them.
        optimizer: The optimizer, or a list of them. A step ends when each has run.
        address: `HOST:PORT` opens a run, and prints the invitation. That is `HOST:PORT/SECRET`, and joins the run with its options. With
            `peers`, this is the address of one or several sites, and the site that owns the first one starts the run.
        scheduler: The learning-rate scheduler, or a list of them. Step it after each optimizer step, as usual. It follows if `step` jumps.
        batch_size: The number of samples in one step of this site, over all its ranks. Sites count in proportion to it. By default, it is
            measured in the first steps, from the first dimension of the model's input.
        weight: A factor for this site's updates, which replaces the one from the batch sizes and speeds.
        step: The step of your own checkpoint, if you have loaded one. A run starts from the site with the highest one. A run that is
            already training takes precedence, also with its weights.
        same_batches: Whether the sites may train on the same batches. By default, `steps` or else the first step mixes `seed` into the
            global generators of `random`, numpy and torch, and a site stops if its first batches still equal those of the others.
        config: TOML file with options. Keyword arguments take precedence over it.
        **options: Those of `grapevine.join` for gossip, such as `peers`, `secret_file`, `local_steps` or `checkpoint`. The default
            `algorithm` is `"dpsgd"`. With `"ring-all-reduce"`, all sites apply the same mean gradient, so they keep the same weights.

    Raises:
        ClusterError: On all ranks, if an argument is invalid, the model is not supported, or the site can't join or stay in the run.

    Example:
        ```python
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=20)
        with grapevine.Gossip(model, optimizer, "127.0.0.1:7000", scheduler=scheduler, peers=2, min_peers=1) as gossip:
            order = torch.Generator().manual_seed(gossip.seed)
            for step in gossip.steps(20):
                rows = torch.randint(len(x), (16,), generator=order)
                optimizer.zero_grad()
                loss = torch.nn.functional.mse_loss(model(x[rows]), y[rows])
                loss.backward()
                gossip.log_loss(loss)
                optimizer.step()
                scheduler.step()
        ```
    """

    _leader: Leader  # only on rank 0

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        address: str | Sequence[str],
        *,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        batch_size: int | None = None,
        weight: float | None = None,
        step: int = 0,
        same_batches: bool = False,
        config: str | Path | None = None,
        **options: Any,
    ) -> None:
        address = [*map(hide, as_list(address))]
        if daemon_connection.is_launched:
            raise refusal(
                "a script with grapevine.Gossip joins its run itself; start it with python or torchrun, not `grapevine run`"
            )
        check_numbers(step, batch_size, weight)
        self._model, self._optimizers = model, checked_optimizers(model, optimizer)
        self._schedule, self._settings = Schedule(as_list(scheduler)), StepSettings()
        self._arguments = [address, config, options]
        self._facts = SiteFacts(batch_size=batch_size or 0, weight=float(weight or 0))
        self._step, self._total, self._reply = step, math.inf, MixedModel()
        self._has_total, self._is_same = False, same_batches
        self._site = self._seed = self._num_resets = self._num_own = 0
        self._state = "new"  # then "training", "showing the mean", "ended" and "closed"
        self._has_mean = self._is_iterating = self._is_exchange_due = False
        self._cleanup, self._pid = ExitStack(), os.getpid()
        self._daemon: DaemonConnection | None = None

    def __enter__(self) -> Gossip:
        if self._state != "new":
            raise refusal("a Gossip object has only one `with` block; create another one")
        self._state, self._pid = "closed", os.getpid()
        try:
            self._begin()
        except BaseException:
            self._cleanup.close()
            raise
        self._state = "training"
        return self

    def _begin(self) -> None:
        ranks = self._ranks = Ranks()
        self._cleanup.callback(ranks.close)
        replica = self._replica = Replica(self._model, self._optimizers)
        replica.check_layout(ranks)
        states = self._states = SiteState(replica, ranks)
        self._cleanup.callback(states.close)
        self._request = ranks.lead(self._start_daemon)
        self._losses = Losses(ranks, self._request.local_steps + MAX_LOSSES)
        parts = SiteParts(replica, states.transfers, states, self._losses)
        ring = self._ring = self._make_ring()
        if self._daemon is not None:
            facts = self._facts._replace(ranks=ranks.size)
            self._leader = (
                ring.make_leader(self._daemon, parts, facts)
                if ring
                else Leader(self._daemon, self._request, parts, facts)
            )
        joined, self._reply, self._mixes_gradients = ranks.lead(lambda: self._leader.begin(self._step))
        self._site, self._step, self._num_resets = (
            joined.peer,
            ranks.lead(lambda: self._leader.steps),
            self._reply.num_resets,
        )
        self._seed = (
            zlib.crc32(f"{self._request.options.get('seed', 0)} {self._site} {self._step} {next(_BLOCKS)}".encode())
            >> 1
        )
        if (lead := self._schedule.begin(self._step)) and not ranks.rank:
            print_warning(f"the scheduler is {lead} steps ahead of the run, and can't go back; create a new one")
        self._intervals = Intervals(self._step)
        self._data = SiteData(self._model, ranks, self._request, joined, self._step, self._seed, is_same=self._is_same)
        self._cleanup.callback(self._data.close)
        self._batches = FirstBatches(self._model)
        self._cleanup.callback(self._batches.close)
        self._chunks = Chunks(self._model, ranks, lambda: 0.0 if self._daemon is None else self._daemon.waited, ring)
        self._cleanup.callback(self._chunks.close)
        is_ignored = partial(replica.is_initializing, ranks)
        self._hooks = StepHooks(
            self._optimizers, self._before_update, (ring or self._settings).restore, self._after_step, is_ignored
        )
        self._cleanup.callback(self._hooks.close)

    def _make_ring(self) -> Ring | None:
        if not sums_gradients(self._request, self._replica):
            return None
        return Ring(self._ranks, self._replica, self._request, lambda: self._hooks.paused(), lambda: self._batches.size)

    def _start_daemon(self) -> ClusterRequest:
        process, listener, request = start_daemon(
            "grapevine.sites.daemon.site_daemon", self._arguments, self._ranks.keep_alive
        )
        self._cleanup.callback(wait_for, process)
        self._daemon = DaemonConnection(connect(listener, 0))
        self._cleanup.callback(self._daemon.close)
        self._daemon.on_wait = self._ranks.keep_alive
        return request

    @property
    def step(self) -> int:
        """The number of steps that the run has completed.

        It follows the fastest site, so it jumps at a slow or restarted one. Test for intervals with `every`, not with `%`.
        """
        return self._step

    @property
    def seed(self) -> int:
        """A seed for the order of the data. It is equal on all ranks of a site, and differs between sites and after a restart."""
        return self._seed

    @property
    def site(self) -> int:
        """The peer id of this site. It depends on the order in which the sites start."""
        return self._site

    @property
    def is_over(self) -> bool:
        """Whether the other sites or `grapevine evict --all` have ended the run. Further steps of this site are discarded."""
        last = self._reply.last
        is_last = last is not None and self._step >= last and not self._request.keep_training
        return self._reply.is_over or self._reply.must_end or is_last

    def steps(self, total: int) -> Iterator[int]:
        """Iterate over the steps of the run. Each iteration should make one optimizer step.

        Args:
            total: The length of the run, which must be the same at all sites.

        Yields:
            `step`, until it reaches `total` or the other sites have ended the run.
        """
        self._require_training("steps()")
        self.set_total(total)
        self._data.begin_training()
        num_idle, is_over = 0, self.is_over
        while (step := self._step) < total and not is_over:
            self._is_iterating = True
            try:
                yield step
            finally:
                self._is_iterating = False
            is_over = self.is_over  # if only the next exchange brings the end, the loop still gets to see the last step
            self._ranks.pass_by()
            self._catch_up()
            self._intervals.end_iteration()
            self._losses.end_iteration()
            self._hooks.end_iteration()
            # After an overflow, a GradScaler skips the optimizer, but the script steps its scheduler.
            if self._ring is None or self._reply.is_over:
                self._step = max(self._step, min(self._schedule.step, step + 1))
            elif self._step == step:
                self._follow_ring(self._ring, min(self._schedule.step, step + 1))
            if (num_idle := (num_idle + 1) * (self._step == step)) >= MAX_IDLE:
                raise refusal(
                    f"{MAX_IDLE} iterations of gossip.steps() made no optimizer step; accumulate gradients inside one "
                    "iteration, and pass the optimizer that updates the weights"
                )

    def _follow_ring(self, ring: Ring, scheduled: int) -> None:
        """End an iteration whose optimizers have completed no step. The other sites may still have made one."""
        self._reply = ring.end_iteration(scheduled, has_stepped=not self._hooks.is_between_steps)
        self._step = int(min(self._reply.position, self._total))
        self._schedule.advance(self._step)

    def batches(self, data: Iterable[Any]) -> Iterator[Any]:
        """Return an endless iterator over the batches of this site and rank. Pass the same data at all ranks.

        The sites begin at different points of the same order, and each reads all data. With `partition="own"`, only the ranks divide it.
        After a restart, the iterator continues from the site's checkpoint, or else from a position that follows from `step`. It calls
        `set_epoch` of samplers and datasets. The option `seed` determines the order of a shuffled DataLoader.

        Args:
            data: A DataLoader, or any iterable of batches. The ranks divide it, unless it has a `DistributedSampler`.

        Raises:
            ClusterError: From the iterator, if the data has no batch, or is a generator that has ended.
        """
        self._require_training("batches()")
        return self._data.batches(data)

    def chunks(self, chunks: int | Sequence[float | Tensor] | Tensor) -> Iterator[int]:
        """Iterate over the micro-batches of a step. At a slow site, the loop ends early, to keep the pace of the fastest site.

        This is Non-blocking SGD. Scale each loss as if all chunks ran. After the loop, the gradients are the mean of the finished chunks,
        synchronized between the ranks, also after `no_sync` or `break`. A chunk without a backward pass does not count, and gradients
        from before the loop are not scaled. All ranks must call this with the same number of chunks.

        With `algorithm="ring-all-reduce"`, the gradients are then the mean over the chunks of all sites. A site that has missed such a
        mean gets it in a loop without any chunk. So apply each one with the same code at all sites, and run all backward passes here.

        Args:
            chunks: Their number, if you divide each chunk's mean loss by it. If you divide each chunk's summed loss by the tokens of the
                whole batch, pass a list with the tokens of each chunk instead.

        Yields:
            The index of the chunk. With `closing="barrier"`, all chunks run.
        """
        self._require_training("chunks()")
        return self._chunks.run(sizes_of(chunks))

    def set_total(self, total: float) -> None:
        """Set the length of the run in a loop without `steps`. It gives the page its progress, and `step` never jumps beyond it.

        A loop with a `scheduler` needs one of the two methods. Continue it while `step < total and not is_over`.

        Args:
            total: The number of steps, or `math.inf`.
        """
        self._total, self._has_total = total, True

    def log_loss(self, loss: Tensor | float) -> None:
        """Report the training loss, for the web page and the metrics. Calling this method is optional, and does not wait for the device.

        If each step reports it before `optimizer.step()`, Grapevine also uses it to tell a rare batch from a faulty one.

        Args:
            loss: The mean loss of this rank's batch. With gradient accumulation, report that of each micro-batch, without scaling it.
        """
        if isinstance(loss, Tensor) and loss.numel() != 1:
            raise ValueError(f"the loss must be one number, but has the shape {[*loss.shape]}")
        if self._state == "training":
            self._losses.add(loss if isinstance(loss, Tensor) else float(loss))

    def every(self, interval: int) -> bool:
        """Return True once in each interval, like `step % interval == 0`, although `step` jumps.

        It is True when `step` has reached another multiple of `interval` since this line last got True, or else since the site has joined.
        Each line of the script counts separately. All ranks get the same answer, and no rank waits for another one.

        Args:
            interval: The number of steps. After `optimizer.step()`, the last step is included if `interval` divides the total.

        Raises:
            ValueError: If `interval` is not a positive integer.
        """
        if self._state == "new":
            self._require_training("every()")
        caller = (frame := inspect.currentframe()) and frame.f_back
        return self._intervals.is_due(caller and (caller.f_code.co_filename, caller.f_lineno), interval, self._step)

    def log_metrics(self, metrics: Mapping[str, Tensor | float] | None = None, /, **more: Tensor | float) -> None:
        """Report validation metrics, for the web pages and the Prometheus metrics of all sites. Call this inside the `with` block.

        Inside `mean`, they describe the mean, and otherwise this site's weights. All sites show the result with the highest step. Calls in
        the same step add to each other. Only the values of rank 0 count, so the other ranks may leave out the call. With
        `partition="own"`, the values are not sent to other sites.

        Args:
            metrics: At most 64 numbers or tensors with one element, by names of at most 100 bytes. `loss` or `val_loss` gets a curve, which
                skips NaN. `accuracy` is a fraction.
            **more: Further metrics.

        Raises:
            TypeError: If a name is not a string, or a value is not a real number.
            ValueError: If there are too many metrics, a name is not valid, or a tensor has several elements.
        """
        values = checked_metrics({**(metrics or {}), **more})
        if self._state == "new":
            self._require_training("log_metrics()")
        if values and self._daemon is not None and self._state == "closed":
            print_warning(TOO_LATE)
        elif values and self._daemon is not None:
            self._daemon.send(MetricsReport(self._step, self._has_mean, (*values.items(),)))

    @contextmanager
    def mean(self, timeout: float = 600.0, *, budgeted: bool = False) -> Iterator[bool]:
        """Load the mean of all sites into the model inside a `with` block, to evaluate or save it.

        All ranks of this site must call it, or it raises ClusterError. The other sites train on.
        After the block, the training continues from this site's weights.

        Args:
            timeout: How long to wait for the mean, in seconds. It needs a transfer of the whole model in each direction.
            budgeted: Whether a site on a slow link leaves out some means, so that it waits for at most 5 % of its time.

        Yields:
            Whether the model holds the mean. Otherwise it has this site's weights. After a timeout, Grapevine prints a warning.
        """
        self._require_training("mean()")
        if self._step > 0 and not self._ranks.meet():
            self.close(is_complete=False)
            raise refusal(NOT_ALL_RANKS)
        self._catch_up()
        # Before the first step of a run, all sites have the same weights.
        is_shown = self._step > 0 and self._ranks.lead(
            lambda: self._leader.show_mean(self._step, timeout, is_budgeted=budgeted)
        )
        self._state, self._has_mean = "showing the mean", is_shown or not self._step
        try:
            yield self._has_mean
        except BaseException:
            if self._ranks.size > 1:  # the other ranks may not have failed, and would never come to restore the weights
                self.close(is_complete=False)
            raise
        finally:
            if self._state == "showing the mean":
                self._state, self._has_mean = "training", False
                if is_shown:
                    self._ranks.lead(lambda: self._leader.show_replica())

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the run, and remove the hooks. The end of the `with` block calls this. A second call has no effect.

        Args:
            is_complete: Whether the loop finished normally. If so, all ranks must call this; it waits for the other sites, and loads the
                final mean. Otherwise the other sites continue without this one.
        """
        if self._state in ("new", "closed") or os.getpid() != self._pid:
            return
        with self._cleanup:
            try:
                if is_complete:
                    self._end_training()
                    self._ranks.lead(lambda: self._leader.leave())
            finally:
                self._state = "closed"

    def _end_training(self) -> None:
        """Load the final mean. The site stays in the run until `close`, so that it can report the metrics of that mean."""
        if self._state != "ended":
            self._ranks.pass_by()
            self._catch_up()
            self._state, self._has_mean = "ended", True
            self._replica.before_write()
            self._ranks.lead(lambda: self._leader.end(self._step))

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if isinstance(error, KeyboardInterrupt | SystemExit) and self._daemon is not None:
            self._daemon.send(Interrupt())
        self.close(is_complete=kind is None)

    def _require_training(self, what: str) -> None:
        if self._state != "training":
            where = (
                "inside gossip.mean()"
                if self._state == "showing the mean"
                else "before Gossip has begun, or after its end"
            )
            raise refusal(f"{what} is not allowed {where}")

    # the hooks

    def _before_update(self, optimizer: Optimizer, number: int) -> None:
        self._require_training("optimizer.step()")
        self._chunks.require_ended("optimizer.step()")
        self._catch_up()
        if self._schedule and not (self._has_total and self._step < self._total):
            raise refusal(
                "the scheduler follows the step of the run, which can jump, so this loop could pass the end of its "
                "schedule; iterate over gossip.steps(total), or call gossip.set_total and stop when gossip.step reaches it"
            )
        self._settings.restore()  # a closure can run several times
        if not self._ranks.rank:
            self._leader.before_step(optimizer, number)
        if self._ring is not None:
            self._ring.before_update(number)
            return
        groups = optimizer.param_groups
        if rate := common_rate(self._reply, number, rate_of(groups), SitePlan()):
            self._settings.apply(groups, with_rate(groups, rate))
        share = self._chunks.work.share if self._request.weights_samples else 1.0
        self._settings.scale_rates(groups, self._reply.standing.rate_scale(share))
        if not self._num_own:
            self._replica.check_gradients(self._ranks, optimizer)
        if self._mixes_gradients and not self._reply.is_over:
            scale, is_first = float(getattr(optimizer, "grad_scale", None) or 1), self._hooks.is_between_steps
            if not self._ranks.lead(lambda: self._leader.mix_gradient(optimizer, scale, share, is_first=is_first)):
                for parameter in parameters_of(optimizer):
                    parameter.grad = None

    def _after_step(self) -> None:
        self._schedule.check(self._step)
        self._losses.end_step()
        work = self._chunks.end_step()
        if self._batches.is_open and work.started:
            self._describe_batches(work.started)
        if work.started and not self._ranks.rank:
            self._leader.note_chunks(work, self._chunks.pace)
        was_over = self.is_over
        self._step, self._num_own = self._step + 1, self._num_own + 1
        # The daemon can ask for the state in an exchange, but the script updates its EMA and its scaler after the optimizer.
        may_wait = (
            self._is_iterating and self._states.has_objects and self._ring is None
        )  # a ring asks in its next step
        self._exchange(was_over=was_over, may_wait=may_wait and not was_over)

    def _catch_up(self) -> None:
        """Make the exchange that has waited for the rest of its iteration, if any."""
        if self._is_exchange_due:
            self._exchange(was_over=False)

    def _exchange(self, *, was_over: bool, may_wait: bool = False) -> None:
        """Report the last step, and follow the run. `may_wait` of rank 0 postpones that until `_catch_up`."""
        is_late, self._is_exchange_due = self._is_exchange_due, False
        reply = self._ranks.lead(lambda: None if may_wait else self._leader.after_step(self._step, self._total))
        if reply is None:
            self._is_exchange_due = True
            return
        self._reply, is_scheduled = reply, is_late and self._schedule.step >= self._step
        # A late jump leaves the last step to the loop, so that `every` sees it.
        self._step = max(self._step, int(min(max(reply.standing.step, reply.position), self._total - is_late)))
        if self._ring is not None:  # a site is at the step of its weights
            self._ring.end_step()
            self._step = int(min(reply.position, self._total))
        self._chunks.begin_step(self._step, reply.standing.pacemaker)
        self._schedule.advance(self._step - (not is_scheduled))  # otherwise the script makes the last step
        self._data.after_step(self._step, self._reply.standing, is_described=not self._batches.is_open)
        if self._reply.num_resets > self._num_resets:  # it has returned from the quarantine
            self._num_resets = self._reply.num_resets
            for each in self._optimizers:
                reset_state(each)
        if self.is_over and not was_over and self._step < self._total - is_late and not self._ranks.rank:
            who = "the operator has" if self._reply.must_end else "the other sites have"
            print_notice(f"{who} ended the run, so the steps after step {self._step} do not count")

    def _describe_batches(self, started: float) -> None:
        sizes = self._ranks.all_gather(self._batches.end_step(started))
        if not self._ranks.rank:
            facts = self._leader.facts
            checksum = self._batches.checksum if self._data.is_compared else 0
            self._leader.facts = facts._replace(batch_size=self._facts.batch_size or sum(sizes), first_sample=checksum)
            if not (self._batches.is_open or self._leader.facts.batch_size or self._facts.weight):
                print_warning(UNKNOWN_BATCH)
