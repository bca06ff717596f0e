"""Declare an option of a task or a plug-in. It is in this package so that a plug-in topology needs neither torch nor pydantic."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class DeclaredOption:
    """The result of `option`. It reads as its default until Grapevine overrides it in a subclass or, for a task, in the object."""

    default: Any
    help: str
    bounds: Mapping[str, Any]
    per_host: bool = False

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None and getattr(
            owner, "_has_options_per_object", False
        ):  # the default would hide the user's value
            raise AttributeError(f"read an option of {owner.__name__} from self, not from the class")
        return self.default


def option(
    default: Any = ...,
    help: str = "",
    *,
    ge: float | None = None,
    gt: float | None = None,
    le: float | None = None,
    lt: float | None = None,
    per_host: bool = False,
) -> Any:
    """Declare a class attribute of a task or a plug-in as an option.

    ``--task-option``, ``--algorithm-option`` or ``--topology-option`` sets it. The option of a task also has a flag, such as ``--hidden``.

    The option has the type of the attribute's annotation, or else that of the default. `grapevine`, `grapevine.algorithms` and
    `grapevine.topology` export this function.

    Args:
        default: The value if the user sets none. Without a default, the option is required.
        help: A description for ``--help`` and error messages.
        ge: An inclusive lower bound.
        gt: An exclusive lower bound.
        le: An inclusive upper bound.
        lt: An exclusive upper bound.
        per_host: Whether each host has its own value, such as the path of the data. It is in no message, checkpoint or report, so
            `join` and `export` need it again. Only for tasks.

    Returns:
        A declaration, as in ``period: int = option(4, ge=1)``. Methods read the value from ``self.period``, or in a topology from
        ``cls.period``.
    """
    return DeclaredOption(default, help, {"ge": ge, "gt": gt, "le": le, "lt": lt}, per_host)
