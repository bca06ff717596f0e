"""Checks that the mixing of simulated peers keeps the mean of their models."""

from collections.abc import Callable
from typing import Any

import torch


def assert_mean_is_kept(run: Any, repeat: Callable[..., Any]) -> None:
    """Compare the means of `run.before` and `run.after`.

    A peer that skips rounds has no mass for a while, and the mixing keeps only the mean by mass. Such a run is repeated with equal masses.

    Args:
        repeat: Returns the same run with further options.
    """
    if not all(report.num_samples for reports in run.reports for report in reports):
        run = repeat(weighting="peers")
    torch.testing.assert_close(run.after.mean(0), run.before.mean(0), rtol=0, atol=1e-5)
