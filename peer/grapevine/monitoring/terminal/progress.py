"""Shows how far a task's run is: its epoch, the percentage and the time left, as words or as a bar, and its best value."""

import math
from collections.abc import Iterable
from typing import NamedTuple

from rich.console import Console, ConsoleOptions, RenderResult
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from grapevine.gossip.algorithms import traits_of
from grapevine.monitoring.terminal.numbers import value_text
from grapevine.options.config import Config
from grapevine.wire.gossip_pb2 import StatusReply

MAX_BAR_WIDTH = 60
#: The columns beside the bar that are kept for the words, so that its width does not change with them.
WORDS_WIDTH = 46
AT_MOST = "at most "


class RunProgress(NamedTuple):
    """The values of a peer's status. None means unknown, or that the run has no limit."""

    epoch: float | None = None
    progress: float | None = None
    seconds_left: float | None = None

    @classmethod
    def of(cls, statuses: Iterable[StatusReply | None], config: Config) -> RunProgress:
        """Return the progress of the peer that decides when the run ends."""
        peers = [cls(*(status.further.get(name) for name in cls._fields)) for status in statuses if status is not None]
        kind = traits_of(config.algorithm)
        waits_for_slowest = config.max_rounds and not (
            kind.has_rounds or kind.shares_batches or kind.has_parameter_server
        )
        choose = min if waits_for_slowest else max
        chosen = choose(peers, key=lambda each: (each.progress or 0.0, each.epoch or 0.0), default=cls())
        # With a time limit, the peer with the most progress is just the one that was asked last.
        return chosen._replace(epoch=choose((each.epoch for each in peers if each.epoch is not None), default=None))

    def words(self, config: Config) -> list[str]:
        """Return for instance ["epoch 1.25/3", "41%", "1 min 10 s left"]."""
        words = []
        if self.epoch is not None:
            words.append(f"epoch {self.epoch:.2f}" + (f"/{config.max_epochs:g}" if config.max_epochs else ""))
        if self.progress is not None:
            words.append(f"{math.floor(100 * self.progress)}%")
        if self.seconds_left is not None:
            words.append(f"{AT_MOST * may_end_early(config)}{time_text(self.seconds_left)} left")
        return words


class BestProgress(NamedTuple):
    """The values of a peer's status about `--monitor` and early stopping. None means unknown, or that the option is not set.

    Attributes:
        patience_left: The run stops after this many more epochs, or intervals of `--eval-steps`, without an improvement.
        patience_seconds: How long these take at the mean rate of the run.
    """

    best_value: float | None = None
    best_round: float | None = None
    patience_left: float | None = None
    patience_seconds: float | None = None

    @classmethod
    def of(cls, statuses: Iterable[StatusReply | None]) -> BestProgress:
        """Return the values of the peer with the newest best model."""
        peers = (cls(*(status.further.get(name) for name in cls._fields)) for status in statuses if status is not None)
        known = (each for each in peers if each.best_value is not None)
        return max(known, key=lambda each: (each.best_round or 0.0, -(each.patience_left or 0.0)), default=cls())

    def words(self, config: Config) -> list[str]:
        """Return for instance ["best loss 0.5521 in round 109", "early stopping in 7 epochs (40 s) unless it improves"]."""
        if self.best_value is None:
            return []
        words = [f"best {config.monitor} {value_text(config.monitor, self.best_value)} in round {self.best_round:.0f}"]
        if (left := self.patience_left) is not None:
            time = "" if self.patience_seconds is None else f" ({time_text(self.patience_seconds)})"
            words.append(
                f"early stopping in {left:.0f} {patience_unit(config)}{'s' * (left != 1)}{time} unless it improves"
            )
        return words


def may_end_early(config: Config) -> bool:
    """Return whether the run may end before its limit, so that the time left is only an upper bound."""
    return bool(config.early_stopping_patience) or config.target_loss is not None


def patience_unit(config: Config) -> str:
    return "validation" if config.eval_steps else "epoch"


def time_text(seconds: float) -> str:
    """Return an estimated duration: 42 s, 1 min 40 s or 2 h 5 min."""
    minutes, rest = divmod(math.ceil(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s" if minutes else f"{rest} s"


class ProgressRow:
    """One line with a bar and the words of a `RunProgress`. A run without a limit has no bar."""

    def __init__(self, progress: RunProgress, config: Config) -> None:
        self._fraction, self._words = progress.progress, progress.words(config)
        self._words_width = WORDS_WIDTH + len(AT_MOST) * may_end_early(config)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        text = Text("  ".join(self._words), style="bold", no_wrap=True, overflow="ellipsis")
        width = min(options.max_width - self._words_width, MAX_BAR_WIDTH)
        if self._fraction is not None and width >= 10:
            row = Table.grid(padding=(0, 2))
            row.add_column(width=width)
            row.add_row(ProgressBar(1.0, self._fraction, width, complete_style="cyan"), text)
            yield row
        elif self._words:
            yield text
