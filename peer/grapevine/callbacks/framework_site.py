"""What the callbacks of all frameworks do with `Gossip`.

The user's callbacks may come in any order, and may put other weights into the model. So a site moves itself before them, and has a twin
after them. It loads a mean before they swap in their average, and restores its replica after they have swapped back.

The run ends before the framework's last evaluation. What the framework loads after that is the subject of an `Agreement`.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from typing import Any, Final, Literal

from torch import Tensor, nn

from grapevine.sites.api.agreement import Agreement
from grapevine.sites.api.gossip import FrameworkGossip
from grapevine.sites.api.options import as_list
from grapevine.sites.api.results import usable_metrics
from grapevine.sites.api.site_data import SiteData
from grapevine.sites.api.unfreezing_code import names_in_hooks
from grapevine.system.invitation import hide

#: The name of the checkpoint in which a site saves the best model of another one.
BEST_NAME: Final = "best-of-all-sites"
type Reason = Literal["total", "early_stop", "leave"]


class Stage(IntEnum):
    """The agreements after the final mean. Several callbacks of one kind have consecutive numbers."""

    AVERAGES = 1000
    SWA = 1050
    BATCH_NORM = 1100
    LAST_AVERAGES = 1200
    IN_CALLBACKS = 1300
    BEST = 1_000_000
    END = 1_000_100
    TEARDOWN = 1_000_200


class FrameworkSite:
    """Spreads the `with` blocks of `Gossip` over the events of a framework.

    Attributes:
        gossip: The current or last run, or None before the training.
    """

    def __init__(self, address: str | Sequence[str], options: Mapping[str, Any]) -> None:
        address = [*map(hide, as_list(address))]
        if given := sorted(options.keys() & {"scheduler", "step"}):
            raise TypeError(f"the callback takes {given[0]} from the Trainer; leave it out")
        self.gossip: FrameworkGossip | None = None
        self._address, self._options = address, options
        self._mean: ExitStack | None = None
        self._agreement: Agreement | None = None  # while the site is in the run with its final model
        self._is_open = self._is_in_run = self._has_mean = self.stops_early = False

    def _begin(
        self,
        model: nn.Module,
        optimizers: Any,
        schedulers: Sequence[Any],
        step: int,
        total: float,
        *,
        is_estimate: bool,
        hooks: Sequence[object],
        unfreezes: Sequence[Tensor] = (),
        may_unfreeze: Sequence[Tensor] = (),
    ) -> None:
        """Join the run. `step` is that of the framework's own checkpoint, and `hooks` are the objects that get its events."""
        self._fail(RuntimeError())  # an earlier training has failed
        self.gossip = FrameworkGossip(
            model, optimizers, self._address, scheduler=schedulers, step=step, **self._options
        )
        self.gossip.foresee(unfreezes, may_unfreeze, names_in_hooks(hooks))
        self.gossip.__enter__()
        self._is_open, self._is_in_run, self.stops_early = True, True, False
        with self._leaving_on_error():
            self.gossip.set_total(total, is_estimate=is_estimate)

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._fail(error)
            raise

    @property
    def _data(self) -> SiteData:
        assert self.gossip is not None
        return self.gossip.data

    def _steps_ahead(self, own_steps: int) -> int:
        """Return the steps that the run has made before this site began, if the framework has not resumed its position in the data."""
        return 0 if own_steps or self.gossip is None else self.gossip.step

    @property
    def _is_finished(self) -> bool:
        return self.gossip is not None and (self.gossip.is_over or self.gossip.step >= self.gossip.total)

    def _log_loss(self, loss: Tensor | float) -> None:
        if self.gossip is not None:
            self.gossip.log_loss(loss)

    def _log_metrics(self, metrics: Mapping[str, object]) -> None:
        """Report the results of an evaluation. Those of a site with private data stay in its process."""
        if self.gossip is not None and self._is_in_run and not self.gossip.has_own_data:
            self.gossip.log_metrics(usable_metrics(metrics))

    def _show_mean(self, *, budgeted: bool = True) -> bool:
        """Return whether the model holds the mean. The answer stays the same until the next step."""
        if self.gossip is not None and self._is_open and self._mean is None:
            self._mean = ExitStack()
            self._has_mean = self._mean.enter_context(self.gossip.mean(budgeted=budgeted))
        return self._has_mean or not self._is_open

    @property
    def holds_mean(self) -> bool:
        return self._mean is not None and self._has_mean

    def show_replica(self) -> None:
        mean, self._mean = self._mean, None
        if mean is not None:
            mean.close()

    def _end_training(self, *, is_stopped: bool) -> None:
        """Load the final mean, and stay in the run to report its evaluation.

        Args:
            is_stopped: Whether the framework ends before its own total. Only a validation of the mean then ends the run for all sites.
        """
        if self.gossip is None or not self._is_open:
            return
        self._is_open = False
        reason: Reason = (
            "total" if self._is_finished or not is_stopped else "early_stop" if self.stops_early else "leave"
        )
        with self._leaving_on_error():
            self.show_replica()
            self.gossip.end_training(reason)
            self._agreement = self.gossip.agreement()

    def average(self, stage: Stage, own_steps: int) -> None:
        """Give all sites the mean of the weights that callbacks have put into their models."""
        if self._agreement is not None:
            with self._leaving_on_error():
                self._agreement.average(stage, own_steps)

    def _average_in(self, callbacks: Sequence[object]) -> None:
        """Give all sites the mean of the moving averages that callbacks keep beside the model."""
        if self._agreement is not None:
            with self._leaving_on_error():
                self._agreement.average_in(callbacks, range(Stage.IN_CALLBACKS, Stage.BEST))

    def leave(self) -> None:
        """Leave the run after `_end_training`."""
        if self.gossip is not None and self._is_in_run:
            self._is_in_run, self._agreement = False, None
            self.gossip.close()

    def _fail(self, error: BaseException) -> None:
        """Leave the run at once."""
        if self.gossip is not None and self._is_in_run:
            self._is_open, self._is_in_run, self._agreement = False, False, None
            self.gossip.__exit__(type(error), error, None)
            self.show_replica()  # this only forgets the mean
