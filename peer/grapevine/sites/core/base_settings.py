"""Separates how a script configured its optimizers from what its schedulers did later (sites/protocol/settings_vote.py)."""

import json
import zlib
from contextlib import suppress
from typing import Any, Final

from torch.optim import Optimizer

from grapevine.sites.channel.gossip import BaseSettings
from grapevine.sites.core.step_settings import numbers, rate_of

#: The keys under which a parameter group and its scheduler store learning rates.
RATES: Final = ("lr", "initial_lr", "max_lr")


class SettingsHistory:
    """Follows the settings of one optimizer.

    Args:
        number: How many other optimizers of the script have stepped before.
    """

    def __init__(self, optimizer: Optimizer, number: int) -> None:
        groups = [_without_cycle(numbers(group)) for group in optimizer.param_groups]
        rates = [max(group.get(name, 0.0) for name in RATES) for group in groups]
        # Integers are left out, because they count steps, which depend on the size of a site.
        others = [
            sorted(
                (name, value) for name, value in group.items() if "lr" not in name and value and type(value) is not int
            )
            for group in groups
        ]
        text = repr([others, [f"{each / max(rates):.3g}" for each in rates if each]])
        self.base = BaseSettings(number, max(rates), zlib.crc32(text.encode()) >> 8)  # exact in float32
        self._first = rate_of(optimizer.param_groups)
        self._differing: dict[tuple[int, str, str], int] = {}

    def update(self, optimizer: Optimizer) -> None:
        """Raise the base rate to the current one. A warm-up without a scheduler heads for the rate that the constructor got."""
        rate = rate_of(optimizer.param_groups)
        if rate > self._first and "initial_lr" not in optimizer.param_groups[0]:
            rate = max(rate, rate_of([getattr(optimizer, "defaults", {})]))
        if rate > self.base.rate:
            self.base = self.base._replace(rate=rate)

    def overridden(self, own: str, applied: str, stride: float) -> set[str]:
        """Return the names of the settings that the script has kept constant for some batches, while the cluster used other values.

        Args:
            own: The script's settings for this step, as JSON.
            applied: Those of the cluster.
        """
        found: list[tuple[int, str, str]] = []
        if applied not in ("", own):
            with suppress(ValueError, TypeError, AttributeError, RecursionError):  # `StepSettings` warns about these
                groups: Any = enumerate(zip(json.loads(own), json.loads(applied), strict=False))
                for number, (ours, theirs) in groups:
                    found += [
                        (number, name, str(value)) for name, value in ours.items() if theirs.get(name, value) != value
                    ]
        self._differing = {each: self._differing.get(each, 0) + 1 for each in found}
        return {name for (_, name, _), steps in self._differing.items() if steps > 4 * stride and "_lr" not in name}


def _without_cycle(group: dict[str, Any]) -> dict[str, Any]:
    """Leave out a momentum that OneCycleLR or CyclicLR sets, because a resumed site begins elsewhere in the cycle."""
    if "max_momentum" not in group:
        return group
    return group | ({"betas": group["betas"][1:]} if "betas" in group else {"momentum": 0.0})
