"""The Prometheus metrics that a plug-in algorithm declares. They hold plain numbers, so a scrape never runs the plug-in's code."""

import math
from typing import Self, SupportsFloat


class AlgorithmMetric:
    """A class attribute of which each instance gets its own copy, because simulated peers share a process."""

    value: float | None = None
    suffix = ""

    def __init__(self, help: str) -> None:
        self.help = str(help)

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Self:
        own: Self = self if instance is None else vars(instance).setdefault(self._name, type(self)(self.help))
        return own

    def __set__(self, instance: object, value: object) -> None:
        raise TypeError(f"can't assign to the metric {self._name!r}; call its set() or inc(), or rename it")


class GaugeMetric(AlgorithmMetric):
    """A Prometheus gauge. The class attribute ``NAME`` of an algorithm is exported as ``grapevine_plugin_NAME`` once it is set.

    Args:
        help: The description of the metric.
    """

    def set(self, value: SupportsFloat) -> None:
        """Set the gauge of this peer.

        Args:
            value: A number, or a tensor with one element.
        """
        self.value = float(value)


class CounterMetric(AlgorithmMetric):
    """A Prometheus counter. The class attribute ``NAME`` of an algorithm is exported as ``grapevine_plugin_NAME_total``.

    Args:
        help: The description of the metric.
    """

    value: float = 0.0
    suffix = "_total"

    def inc(self, amount: SupportsFloat = 1.0) -> None:
        """Increase the counter of this peer, which starts at 0 in each process.

        Args:
            amount: A number, or a tensor with one element.

        Raises:
            ValueError: If the amount is negative or not finite.
        """
        if not 0 <= (number := float(amount)) < math.inf:
            raise ValueError(f"a counter can't increase by {number}; use a GaugeMetric")
        self.value += number
