"""`grapevine.Gossip`: the public methods, and in which state of the block each one is allowed. All ranks run this code."""

import inspect
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any, Final, Literal, Self, cast

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from grapevine.members.loop_progress import Reason
from grapevine.sites.api.agreement import Agreement
from grapevine.sites.api.chunks import sizes_of
from grapevine.sites.api.loop_steps import LoopSteps
from grapevine.sites.api.options import as_list, check_numbers, checked_optimizers
from grapevine.sites.api.own_end import OwnEnd
from grapevine.sites.api.position import Position
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.results import TOO_LATE, checked_metrics
from grapevine.sites.api.schedule import Schedule
from grapevine.sites.api.site_data import SiteData
from grapevine.sites.api.site_rank import SiteRank
from grapevine.sites.api.unfreezing import OTHER_LAYOUT, parameters_in
from grapevine.sites.api.unfreezing_code import foreseen, names_in_block
from grapevine.sites.channel.gossip import MetricsReport, SiteFacts
from grapevine.sites.channel.messages import Interrupt
from grapevine.sites.core import daemon_connection
from grapevine.system.invitation import hide
from grapevine.system.own_process import print_notice, print_warning

NOT_ALL_RANKS: Final = (
    "only some ranks of this site have entered gossip.mean(); enter it on all ranks, and put `if rank == 0:` inside the block. "
    "If the others only come much later than rank 0, call torch.distributed.barrier() first"
)
#: Numbers the `with` blocks of this process, so that a later one gets another seed.
_BLOCKS: Final = count()
_REASONS: Final = {"total": Reason.OWN, "early_stop": Reason.FOR_ALL, "leave": Reason.ALONE}


class Gossip:
    """Trains a model together with other sites. A site is one process, or all ranks of a torch.distributed group.

    Use it in a `with` statement around the training loop, on all ranks. After `optimizer.step()`, it mixes the model with those of the
    neighbouring sites. The loop trains on while a large model is mixed. At the end of the block, all ranks of all sites hold the same
    mean. The sites may differ in their number of ranks, and in whether they use a plain module, DDP or FSDP2. Nothing is patched.
    A loop that ends earlier than the others leaves the run, and they train on; see `has_final_model` and `end_run`.
    See docs/scripts/sites.md.

    Keep the learning rate of one machine. During each step, it is multiplied by the weight of the site's samples, and for Adam, AdamW and
    Muon by a measured factor of the run, which `scale_lr=False` turns off.

    Args:
        model: The module, after `fully_shard` or DDP. All sites start with the weights of one of them.
        optimizer: The optimizer, or a list of them. A step ends when each has run, or else with its iteration. Master weights and the
            second sequence of a schedule-free optimizer follow the run. It may also train float32 copies of the model's parameters.
        address: `HOST:PORT` opens a run, and prints the invitation. That is `HOST:PORT/SECRET`, and joins the run with its options. With
            `peers`, this is the address of one or several sites, and the site that owns the first one starts the run.
        scheduler: The learning-rate scheduler, or a list of them. Step it as usual, after each step or epoch. It follows if `step` jumps.
        unfreezes: The frozen modules or parameters that the loop trains later, by `requires_grad_(True)` or `add_param_group`. They are
            mixed from the start, so each site may unfreeze them at another step. Other frozen weights are not sent. By default, these
            are all frozen weights if the code of the block has such a call, except in a model with LoRA or other adapters. With
            private data, the default has only those that are in an optimizer. A loop that trains others leaves the run, and raises
            ClusterError. If you then name them here, the run continues from its `checkpoint`.
        batch_size: The number of samples in one step of this site, over all its ranks. Sites count in proportion to it. By default, it is
            measured in the first steps, from the first dimension of the model's input.
        weight: A factor for this site's updates, which replaces the one from the batch sizes and speeds.
        step: The step of your own checkpoint, if you have loaded one. A run starts from the site with the highest one. A run that is
            already training takes precedence, also with its weights.
        same_batches: Whether the sites may train on the same batches. By default, `steps` or else the first step mixes `seed` into the
            global generators of `random`, numpy and torch, and a site stops if its first batches still equal those of the others.
        compare_classes: Whether to compare the class labels in this site's first batches with those of the others. If their frequencies
            differ strongly at any two sites, all keep the pace of the slowest one while those two train. The labels follow the first item
            of a batch from `batches` or Lightning, or have a key such as `labels` there or in the call of the model. It has no effect
            with `same_batches`, or with the `closing` `"barrier"` or `"none"`.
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

    # These exist once the block has begun.
    _own: SiteRank
    _data: SiteData
    _loop: LoopSteps
    _end: OwnEnd

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        address: str | Sequence[str],
        *,
        scheduler: LRScheduler | Sequence[LRScheduler] | None = None,
        unfreezes: nn.Module | Iterable[nn.Module | Tensor] | None = None,
        batch_size: int | None = None,
        weight: float | None = None,
        step: int = 0,
        same_batches: bool = False,
        compare_classes: bool = True,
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
        self._unfreezes = [*parameters_in(() if unfreezes is None else unfreezes)]
        self._foreseen: Sequence[Tensor] | None = None if unfreezes is None else ()
        self._position, self._arguments = Position(step, Schedule(as_list(scheduler))), [address, config, options]
        self._facts = SiteFacts(batch_size=batch_size or 0, weight=float(weight or 0))
        self._site = self._seed = 0
        self._state: Literal["new", "training", "showing the mean", "ended", "closed"] = "new"
        self._has_mean, self._is_same, self._compares_classes = False, same_batches, compare_classes
        self._is_final = False
        self._early_total: float | None = None  # from before the block
        self._cleanup, self._pid = ExitStack(), os.getpid()
        self._daemon: daemon_connection.DaemonConnection | None = None  # only on rank 0

    def __enter__(self) -> Self:
        if self._state != "new":
            raise refusal("a Gossip object has only one `with` block; create another one")
        self._state, self._pid = "closed", os.getpid()
        if self._foreseen is None:
            names = names_in_block(getattr(inspect.currentframe(), "f_back", None))
            self._foreseen = foreseen(self._model, self._optimizers, names)
        try:
            self._begin(self._foreseen)
        except BaseException:
            self._cleanup.close()
            raise
        self._state = "training"
        return self

    def _begin(self, foreseen: Sequence[Tensor]) -> None:
        model, position, cleanup = self._model, self._position, self._cleanup
        own = SiteRank(
            model,
            self._optimizers,
            self._arguments,
            self._facts,
            cleanup,
            lambda: self._loop.hooks.paused(),
            self._unfreezes,
            foreseen,
        )
        self._own, self._daemon, request = own, own.daemon, own.request
        position.schedule.complete(self._optimizers)
        try:
            joined, reply, step = own.join(position.step)
        except daemon_connection.ModelRefused:
            if not foreseen:
                raise
            if not own.ranks.rank:
                print_notice(OTHER_LAYOUT)
            cleanup.close()
            self._begin(())
            return
        self._site = joined.peer
        self._seed = zlib.crc32(f"{request.options.get('seed', 0)} {self._site} {step} {next(_BLOCKS)}".encode()) >> 1
        if (lead := position.begin(step, reply, keeps_training=request.keep_training)) and not own.ranks.rank:
            print_warning(f"the scheduler is {lead} steps ahead of the run, and can't go back; create a new one")
        self._data = SiteData(model, own.ranks, request, joined, step, self._seed, is_same=self._is_same)
        cleanup.callback(self._data.close)
        if self._compares_classes:
            self._data.count_classes()
        self._loop = LoopSteps(model, own, position, self._data, self._require_training, self._leave)
        cleanup.callback(self._loop.close)
        self._end = OwnEnd(own, position)
        if self._early_total is not None:
            self._end.set_total(self._early_total)
        if request.checkpoint is not None or request.has_own_data:  # otherwise a sudden exit loses nothing
            own.signals.activate()

    @property
    def step(self) -> int:
        """The number of steps that the run has completed.

        It follows the fastest site, so it jumps at a slow or restarted one. Test for intervals with `every`, not with `%`.
        """
        return self._position.read()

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
        """Whether the other sites or `grapevine evict --all` have ended the run. Further steps of this site are discarded.

        A loop without a total that reads this follows the run, so it is also True when another site has reached its total.
        """
        if self._state == "training":
            self._end.follow_run()
        self._position.read()
        return self._position.is_over

    @property
    def has_final_model(self) -> bool:
        """Whether the training has ended with the final model of the run. It is False if this site has left while others train on."""
        return self._is_final

    def steps(self, total: int) -> Iterator[int]:
        """Iterate over the steps of the run. Each iteration should make one optimizer step.

        Args:
            total: The length of the run. If the run has a higher one, a site without a `scheduler` adopts that.

        Yields:
            `step`, until it reaches `total` or the other sites have ended the run.

        Raises:
            ClusterError: Before the first step, if the run has another total that this site can't adopt.
        """
        self._require_training("steps()")
        total = cast(int, self._end.set_total(total, can_grow=not self._position.schedule))
        self._data.begin_training()
        yield from self._loop.iterate(total)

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
            The index of the chunk. With `closing="barrier"`, or if the sites have different classes, all chunks run.
        """
        self._require_training("chunks()")
        return self._loop.chunks.run(sizes_of(chunks))

    def set_total(self, total: float) -> None:
        """Set the length of the run in a loop without `steps`. It gives the page its progress, and `step` never jumps beyond it.

        A loop with a `scheduler` needs one of the two methods. Continue it while `step < total and not is_over`.

        Args:
            total: The number of steps, or `math.inf`. All ranks must pass it.

        Raises:
            ClusterError: If the run has another total.
        """
        if self._state == "new":
            self._early_total = total
        elif self._state in ("training", "showing the mean"):
            self._end.set_total(total)

    def end_run(self) -> None:
        """End the run for all sites when this loop ends, for instance at a target accuracy. All ranks must call this.

        `is_over` is then True, and `steps` ends. Without this call, a `break` ends the run only if it is early stopping: it follows a
        `mean` whose loss in `log_metrics` has not improved for at least three validations, and for more than any site has tolerated so far.
        """
        self._position.ends_run = True

    def log_loss(self, loss: Tensor | float) -> None:
        """Report the training loss, for the web page and the metrics. Calling this method is optional, and does not wait for the device.

        If each step reports it before `optimizer.step()`, Grapevine also uses it to tell a rare batch from a faulty one.

        Args:
            loss: The mean loss of this rank's batch. With gradient accumulation, report that of each micro-batch, without scaling it.
        """
        if isinstance(loss, Tensor) and loss.numel() != 1:
            raise ValueError(f"the loss must be one number, but has the shape {[*loss.shape]}")
        if self._state == "training":
            self._own.losses.add(loss if isinstance(loss, Tensor) else float(loss))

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
        place = caller and (caller.f_code.co_filename, caller.f_lineno)
        return self._position.intervals.is_due(
            place, interval, self.step + (self._state == "training" and self._loop.is_step_open)
        )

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
            self._daemon.send(MetricsReport(self.step, self._has_mean, (*values.items(),)))
            self._end.see_metrics(values)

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
        own = self._own
        if self.step > 0 and not own.ranks.meet():
            self.close(is_complete=False)
            raise refusal(NOT_ALL_RANKS)
        self._loop.catch_up()
        # Before the first step of a run, all sites have the same weights.
        is_shown = self.step > 0 and own.ranks.lead(
            lambda: own.leader.show_mean(self.step, timeout, is_budgeted=budgeted)
        )
        self._state, self._has_mean = "showing the mean", is_shown or not self.step
        if self._has_mean:
            self._end.see_mean()
        try:
            yield self._has_mean
        except BaseException:
            if own.ranks.size > 1:  # the other ranks may not have failed, and would never come to restore the weights
                self.close(is_complete=False)
            raise
        finally:
            if self._state == "showing the mean":
                self._state, self._has_mean = "training", False
                if is_shown:
                    own.ranks.lead(lambda: own.leader.show_replica())

    def close(self, *, is_complete: bool = True) -> None:
        """Leave the run, and remove the hooks. The end of the `with` block calls this. A second call has no effect.

        Args:
            is_complete: Whether the loop finished normally. If so, all ranks must call this; it waits for the other sites, and loads
                their mean. Otherwise the other sites continue without this one.
        """
        if self._state in ("new", "closed") or os.getpid() != self._pid:
            return
        with self._cleanup:
            try:
                if is_complete:
                    self._end_training()
                    if self.has_final_model:
                        self._own.averages.agree(
                            lambda *values, **options: self._own.leader.average(*values, **options)
                        )
                    self._own.ranks.lead(lambda: self._own.leader.leave())
            finally:
                self._state = "closed"

    def _leave(self, sign: int) -> None:
        """Leave the run with a checkpoint. `close` then delivers the signal, unless that is 0."""
        self._own.signals.begin_leaving(sign)
        try:
            self._end_training(Reason.ALONE)
            self.close()
        finally:
            self.close(is_complete=False)

    def _end_training(self, reason: Reason | None = None) -> None:
        """Load the final mean. The site stays in the run until `close`, so that it can report the metrics of that mean."""
        if self._state != "ended":
            own = self._own
            own.ranks.pass_by()
            self._loop.catch_up()
            self._state, self._has_mean = "ended", True
            own.replica.before_write()
            own.signals.stop_holding()
            known = self._end.end(Reason.FOR_ALL if self._position.ends_run else reason)
            self._is_final = own.ranks.lead(lambda: own.leader.end(self.step, known))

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


class FrameworkGossip(Gossip):
    """Adds what `grapevine.callbacks` need, because a framework has its own loaders, and evaluates after its last step."""

    def foresee(self, named: Sequence[Tensor], guessed: Sequence[Tensor], names: set[str]) -> None:
        """Set the default of `unfreezes` before the block, from what callbacks unfreeze or may unfreeze, and from the names in hooks."""
        if self._foreseen is None:
            self._unfreezes, self._foreseen = [*named], [*guessed, *foreseen(self._model, self._optimizers, names)]

    @property
    def data(self) -> SiteData:
        return self._data

    @property
    def has_own_data(self) -> bool:
        return self._own.request.has_own_data

    def set_total(self, total: float, *, is_estimate: bool = False) -> None:
        """`is_estimate` is whether the total comes from a number of epochs, so that it may differ between the sites."""
        self._end.set_total(total, is_estimate=is_estimate)

    @property
    def total(self) -> float:
        return self._position.total

    @property
    def schedule(self) -> Schedule:
        return self._position.schedule

    @property
    def is_in_lockstep(self) -> bool:
        """Whether the sites wait for each other, so that `step` does not jump."""
        return self.has_own_data or self._own.request.options.get("closing") == "barrier"

    def begin_iteration(self) -> None:
        if self._state == "training":
            self._loop.shows_step = False
            self._loop.begin_iteration()

    def end_iteration(self, *, is_step: bool) -> int:
        """See `LoopSteps.end_iteration`."""
        is_open = self._state == "training" and self._position.is_in_iteration
        return self._loop.end_iteration(is_step=is_step) if is_open else 0

    def end_training(self, reason: Literal["total", "early_stop", "leave"] = "total") -> None:
        """Load the mean, but stay in the run until `close`.

        Args:
            reason: Whether the loop has run to its end, a validation of the mean stops it at all sites, or it leaves the run alone.
        """
        self._end_training(_REASONS[reason])
        self._loop.hooks.close()  # Lightning's SWA calls the optimizer in its epoch for BatchNorm

    def agreement(self) -> Agreement | None:
        """Call this right after `end_training`. Return None if the other sites train on."""
        return Agreement(self._own) if self.has_final_model else None
