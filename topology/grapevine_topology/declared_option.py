"""Declare an option of a plug-in. It is in this package so that a plug-in topology needs neither torch nor pydantic."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class DeclaredOption:
    """The result of `option`. It reads as its default until Grapevine overrides it in a subclass."""

    default: Any
    help: str
    bounds: Mapping[str, Any]

    def __get__(self, instance: object, owner: type) -> Any:
        return self.default


def option(
    default: Any = ...,
    help: str = "",
    *,
    ge: float | None = None,
    gt: float | None = None,
    le: float | None = None,
    lt: float | None = None,
) -> Any:
    """Declare a class attribute of a plug-in as an option, which ``--algorithm-option`` or ``--topology-option`` sets.

    The option has the type of the attribute's annotation, or else that of the default. `grapevine.topology` also exports this function.

    Args:
        default: The value if the user sets none. Without a default, the option is required.
        help: A description for error messages.
        ge: An inclusive lower bound.
        gt: An exclusive lower bound.
        le: An inclusive upper bound.
        lt: An exclusive upper bound.

    Returns:
        A declaration, as in ``period: int = option(4, ge=1)``. Methods read the value from ``self.period`` or ``cls.period``.
    """
    return DeclaredOption(default, help, {"ge": ge, "gt": gt, "le": le, "lt": lt})
