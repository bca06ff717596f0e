"""The checksum of the labels differs exactly if a peer has trained with other whole numbers."""

from collections import UserDict

import pytest
import torch

from grapevine.scripts.forward.hooks.labels import LabelChecksum
from grapevine.scripts.forward.protocol.fingerprints import Fingerprint

CLASSES, OTHER = torch.tensor([0, 1, 1]), torch.tensor([1, 0, 1])


def fingerprint(*steps: list[object]) -> Fingerprint:
    """Train one step for each list. All but its last batch are evaluated."""
    checksum = LabelChecksum()
    for step, batches in enumerate(steps):
        for event, batch in enumerate(batches):
            checksum.add(batch, (step, event))
        checksum.commit()
    return Fingerprint(labels=checksum.trained)


@pytest.mark.parametrize(
    ("own", "other", "differs"),
    [
        pytest.param(CLASSES, OTHER, True, id="classes"),
        pytest.param(CLASSES.float(), OTHER.float(), True, id="binary floats"),
        pytest.param(UserDict(labels=CLASSES), UserDict(labels=OTHER), True, id="a tokenizer's batch"),
        pytest.param([{"labels": CLASSES[0]}], [{"labels": OTHER[0]}], True, id="a nested scalar"),
        pytest.param(CLASSES / 3, CLASSES / 3 + 1e-7, False, id="rounded floats"),
        pytest.param(CLASSES.byte(), OTHER.byte(), False, id="pixels"),
        pytest.param({"a": CLASSES, "b": OTHER}, {"b": OTHER, "a": CLASSES}, False, id="the order of keys"),
        pytest.param(CLASSES.expand(2, 3), CLASSES.repeat(2, 1), False, id="the layout"),
        pytest.param([CLASSES.to_sparse(), CLASSES[:0], CLASSES.bfloat16(), "text"], [], False, id="other values"),
    ],
)
def test_a_difference_remains_in_later_steps(own: object, other: object, differs: bool) -> None:
    first, second = (fingerprint([batch], [CLASSES]) for batch in (own, other))
    assert first.difference(second) == ("labels" if differs else "")


def test_evaluations_may_have_other_labels() -> None:
    assert fingerprint([OTHER, CLASSES]) == fingerprint([CLASSES])


def test_a_log_without_labels_matches() -> None:
    assert not fingerprint([CLASSES]).difference(Fingerprint())
