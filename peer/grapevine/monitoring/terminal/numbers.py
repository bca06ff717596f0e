"""Formats losses and metrics, so that the terminal and the web page show the same text."""

import math

from grapevine.members.validation import metric_name


def format_loss(value: float) -> str:
    """Return a loss with four decimals, or with three digits if it is very small or large. `loss` in web/page.js does the same."""
    if math.isnan(value):
        return "-"
    return f"{value:.4f}" if 0.001 <= abs(value) < 1000 or not value else f"{value:.3g}"


def value_text(name: str | None, value: float) -> str:
    """Return the value of the loss, the accuracy or a metric of the task. A name such as `val_acc` counts as the accuracy."""
    kind = metric_name(str(name), ("loss", "accuracy"))
    if kind == "accuracy" and 0 <= value <= 1:
        return f"{value:.1%}"
    return format_loss(value) if kind == "loss" and not math.isnan(value) else f"{value:.4g}"
