"""What the callbacks of all frameworks do with `Gossip`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor, nn

from grapevine.sites.api.gossip import FrameworkGossip
from grapevine.sites.api.options import as_list
from grapevine.sites.api.results import usable_metrics
from grapevine.sites.api.schedule import position_of
from grapevine.sites.api.site_data import SiteData
from grapevine.system.invitation import hide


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
        self._is_open = self._is_in_run = self._has_mean = False

    def _begin(self, model: nn.Module, optimizers: Any, schedulers: Sequence[Any], steps: int, total: float) -> None:
        """Join the run. `steps` counts only this site's own steps, so the position of a scheduler takes precedence."""
        self._end(is_complete=False)  # an earlier training has failed
        step = min(map(position_of, schedulers), default=steps) if steps else 0
        self.gossip = FrameworkGossip(
            model, optimizers, self._address, scheduler=schedulers, step=step, **self._options
        )
        self.gossip.__enter__().set_total(total)
        self._is_open, self._is_in_run, self._total = True, True, total

    @property
    def _data(self) -> SiteData:
        assert self.gossip is not None
        return self.gossip.data

    def _steps_ahead(self, own_steps: int) -> int:
        """Return the steps that the run has made before this site began, if the framework has not resumed its position in the data."""
        return 0 if own_steps or self.gossip is None else self.gossip.step

    @property
    def _is_finished(self) -> bool:
        return self.gossip is not None and (self.gossip.is_over or self.gossip.step >= self._total)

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

    def _show_replica(self) -> None:
        mean, self._mean = self._mean, None
        if mean is not None:
            mean.close()

    def _end_training(self) -> None:
        """Load the final mean, and stay in the run to report its evaluation."""
        if self.gossip is not None and self._is_open:
            self._is_open = False
            try:
                self._show_replica()
                self.gossip.end_training()
            except BaseException:
                self._end(is_complete=False)
                raise

    def _end(self, *, is_complete: bool = True) -> None:
        if self.gossip is not None and self._is_in_run:
            self._is_open = self._is_in_run = False
            if is_complete:
                self._show_replica()
            self.gossip.close(is_complete=is_complete)
            self._show_replica()  # after a failure, this only forgets the mean
