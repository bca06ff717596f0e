"""Builds PromQL expressions for the dashboards.

In all functions, `selector` holds label matchers such as `run="a",peer="0"`, and `by` lists the labels to group by.
"""

#: The window for rates. Grafana chooses at least four scrape intervals, and more for long time ranges.
RATE = "[$__rate_interval]"


def rate(metric: str, selector: str, *by: str) -> str:
    """Return the expression for the per-second rate of a counter, grouped by the labels `by`."""
    return f"{_sum(by)} (rate({metric}{{{selector}}}{RATE}))"


def share(metric: str, selector: str, *by: str, within: tuple[str, ...] = ()) -> str:
    """Return the expression for each group's fraction of a counter's rate.

    Args:
        by: The labels to group by.
        within: Normalize separately for each value of these labels, for example per run.
    """
    total = rate(metric, selector, *within)
    return f"{rate(metric, selector, *within, *by)} / on ({', '.join(within)}) group_left () {total}"


def mean(metric: str, selector: str, *by: str, over: str = RATE) -> str:
    """Return the expression for the mean of a histogram or summary in the time range `over`."""
    total, count = (f"{_sum(by)} (rate({metric}_{part}{{{selector}}}{over}))" for part in ("sum", "count"))
    return f"{total} / {count}"


def quantile(q: float, metric: str, selector: str, *by: str) -> str:
    """Return the expression for the `q`-quantile of a histogram."""
    return f"histogram_quantile({q}, {rate(metric + '_bucket', selector, *by, 'le')})"


def idle(selector: str, *by: str) -> str:
    """Return the PromQL expression for the share of time in which the trainers of the peers had nothing to compute."""
    metric, only_idle = "grapevine_trainer_seconds_total", f'{selector},state="idle"'
    return f"{rate(metric, only_idle, *by)} / {rate(metric, selector, *by)}"


def applied_samples(selector: str, *by: str) -> str:
    """Return the PromQL expression for the number of samples per second whose gradients were applied to a model."""
    return rate("grapevine_samples_total", f'{selector},fate="applied"', *by)


def copy_label(expr: str, label: str, new: str, text: str = "$1") -> str:
    """Return an expression that sets the label `new` to `text`, in which $1 expands to the value of `label`."""
    return f'label_replace({expr}, "{new}", "{text}", "{label}", "(.*)")'


def _sum(by: tuple[str, ...]) -> str:
    return f"sum by ({', '.join(by)})" if by else "sum"
