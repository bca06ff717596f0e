"""How much of a peer's large updates reaches the model, and when."""

import math

import pytest
import torch

from grapevine.gossip.robustness.deferral import Deferral


@pytest.mark.parametrize(
    ("updates", "sent"),
    [
        ([24, 1, 1, 1, 1], [1, 11, 11, 4, 1]),
        ([20, -15, 1, 1], [1, -1, 6, 1]),
        ([1e6, *[0] * 6], [1, 10, 10, 10, 10, 10, 0]),
        ([*[20] * 6, 1, 12, 1], [*[1] * 8, 11]),
    ],
    ids=["in portions", "summed", "bounded", "dropped if they stay large"],
)
def test_the_remainder_follows_with_the_normal_updates(updates: list[float], sent: list[float]) -> None:
    """The usual norm is 1, and both the limit and the portion are 10."""
    deferral, values = Deferral(), torch.tensor(updates, dtype=torch.float32)
    for each in values[:, None]:
        if (size := abs(each.item())) > 10:
            deferral.scale_down_({0: each}, 1 / size, 10, drops_remainder=False)
        else:
            deferral.release_({0: each}, 10)
    assert values.tolist() == pytest.approx(sent, abs=1e-4)


def test_a_remainder_keeps_its_slot_and_its_weighted_sum() -> None:
    deferral, (large, other, normal) = Deferral(), torch.tensor([[16.0], [1], [1]])
    deferral.scale_down_({3: large}, 1 / 16, 10, 2, drops_remainder=False)
    assert (deferral.release_({0: other}, 10, 8), deferral.release_({3: normal}, 10, 8)) == ([], [3])
    assert (other.item(), (2 * large + 8 * normal).item()) == (1, 2 * 16 + 8)
    assert deferral.is_idle


@pytest.mark.parametrize(
    "updates", [[24, 1, 1, 1], [1e3, *[1] * 6], [*[20] * 6, 1]], ids=["sent", "bounded", "dropped"]
)
def test_the_withheld_share_is_what_the_weighted_sum_lacks(updates: list[float]) -> None:
    deferral, computed, sent = Deferral(), 0.0, 0.0
    for weight, size in enumerate(updates, 2):
        update = torch.tensor([float(size)])
        deferral.count("scale" if size > 10 else "keep", size, 0.0, weight)
        if size > 10:
            deferral.scale_down_({0: update}, 1 / size, 10, weight, drops_remainder=False)
        else:
            deferral.release_({0: update}, 10, weight)
        computed, sent = computed + weight * size, sent + weight * update.item()
        assert deferral.screened.withheld == pytest.approx(1 - sent / computed, abs=1e-5)


def test_an_update_that_is_not_finite_counts_like_an_average_one() -> None:
    deferral = Deferral()
    deferral.count("drop", math.inf, 0.0)
    assert deferral.screened == (1, 1, 0, 0, 0)
    deferral.count("keep", 20.0, 20.0)
    assert deferral.screened == (0.5, 1, 1, 20, 0)
