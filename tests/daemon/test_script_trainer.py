"""Tests that each step of a script is in the model exactly once, whenever the rounds close."""

from __future__ import annotations

import math
import random
from contextlib import nullcontext

import pytest
import torch

from grapevine.scripts.channel.gossip import StepsReport
from grapevine.scripts.gossip.daemon.script_trainer import ScriptTrainer

STEP = StepsReport(has_update=True, num_steps=1, samples=1)


@pytest.mark.parametrize("seed", range(10))
def test_no_step_is_lost_or_counted_twice(seed: int) -> None:
    """The first element counts the steps of the script, and the second one the mixings."""
    chance, vector, params = random.Random(seed), torch.zeros(2), torch.zeros(2)
    trainer, steps, rounds = ScriptTrainer(vector, "", 1, lambda _: None), 0, 0

    def end_round() -> None:
        displacement = trainer.close(rounds, "quota").displacement
        assert displacement is not None
        params.add_(displacement)[1].add_(1)

    for _ in range(100):
        if chance.random() < 0.5:
            vector[0] += 1
            report = STEP._replace(is_full=chance.random() < 0.3)
            steps += trainer.add(report, 1.0, is_last=False)
            if (report.is_full or chance.random() < 0.3) and trainer.give():
                assert vector.tolist() == [steps, rounds]
        elif trainer.is_open:
            end_round()
            rounds += 1
        else:
            trainer.open(rounds, params, nullcontext())
    if not trainer.is_open:
        trainer.open(rounds, params, nullcontext())
    end_round()
    assert params.tolist() == [steps, rounds + 1]
    assert trainer.samples.applied == steps


def test_a_model_that_is_not_finite_is_replaced() -> None:
    vector, params = torch.ones(2), torch.ones(2)
    trainer = ScriptTrainer(vector, "", 1, lambda _: None)
    trainer.open(0, params, nullcontext())
    vector[0] = math.nan
    assert not trainer.add(STEP, 1.0, is_last=True)
    assert trainer.give()
    vector[0] += 2
    assert trainer.add(STEP, 0.5, is_last=True)
    displacement = trainer.close(0, "quota").displacement
    assert displacement is not None
    assert displacement.tolist() == [1, 0]
    assert trainer.samples.nonfinite == 1


def test_a_script_that_gets_no_model_after_a_full_round_continues_from_its_own() -> None:
    vector, params = torch.ones(1), torch.ones(1)
    trainer = ScriptTrainer(vector, "", 1, lambda _: None)
    for round in range(3):
        trainer.open(round, params, nullcontext())
        vector += 2
        assert trainer.add(STEP._replace(is_full=True), 1.0, is_last=True)
        displacement = trainer.close(round, "quota").displacement
        assert displacement is not None
        assert displacement.item() == 2
        assert not trainer.give()
