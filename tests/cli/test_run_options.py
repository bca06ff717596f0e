"""Tests the options of `grapevine run` and `grapevine.join` that contradict each other."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from grapevine.script.daemon_connection import ClusterError
from grapevine.script.own_loop import join
from tests.conftest import Grapevine


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("--split calls --whole-batches", "--whole-batches: this option needs --split loader"),
        ("--split calls --local-steps 4", "--local-steps: this option needs --split loader"),
        ("--split loader --min-batch-norm 4", "--min-batch-norm: this option has no effect with --split loader"),
        ("--local-steps 2 --min-batch-norm 4", "--min-batch-norm: this option has no effect with --local-steps"),
    ],
)
def test_options_that_contradict_each_other_cause_one_line(words: str, sentence: str, grapevine: Grapevine) -> None:
    done = grapevine("run", *words.split(), __file__)
    (line,) = done.err.splitlines()
    assert done.code == 2
    assert sentence in line


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"split": "rows"}, "use calls or loader, not 'rows'"),
        ({"split": "calls", "whole_batches": True}, "needs --split loader"),
        ({"local_steps": 0}, "use at least 1, not 0"),
        ({"min_batch_norm": 0}, "use at least 1, not 0"),
    ],
)
def test_a_program_with_invalid_options_does_not_join(options: dict[str, Any], sentence: str) -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ClusterError, match=sentence):
        join(model, torch.optim.SGD(model.parameters()), "127.0.0.1:7000", **options)
