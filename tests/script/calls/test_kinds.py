"""What a script measures of its calls decides whether gradients are rounded."""

from __future__ import annotations

import pytest

from grapevine.calls.leader import SLOW_RATE
from grapevine.script.calls.kinds import Costs


@pytest.mark.parametrize(("waited", "backward", "is_slow"), [(0.05, 2.0, False), (0.6, 0.3, True), (0.1, 0.1, False)])
def test_a_link_is_only_slow_if_the_script_waits_for_it(waited: float, backward: float, is_slow: bool) -> None:
    costs = Costs(2.0)
    for _ in range(3):
        costs.add_stream(waited, 4, 100_000_000, waited + backward)
    assert (0 < costs.report(1, 3).sum_rate < SLOW_RATE) == is_slow
