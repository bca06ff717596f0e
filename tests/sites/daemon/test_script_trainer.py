"""Tests that each step of a script is in the model exactly once, whenever the rounds close."""

import math
import random
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from grapevine.channel.shared_memory import remove_file
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.sites.channel.gossip import StepsReport
from grapevine.sites.daemon.script_trainer import ScriptTrainer

STEP = StepsReport(has_update=True, num_steps=1, samples=1)


@pytest.mark.slow
@pytest.mark.parametrize("reuses_at_open", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_no_step_is_lost_or_counted_twice(seed: int, reuses_at_open: bool) -> None:
    """The first element counts the steps of the script, and the second one the mixings."""
    chance, vector, params = random.Random(seed), torch.zeros(2), torch.zeros(2)
    trainer, steps, rounds = ScriptTrainer(vector, "", 1, lambda _: None), 0, 0
    trainer.reuses_at_open, displacement = reuses_at_open, torch.zeros(2)

    def close() -> torch.Tensor:
        displacement = trainer.close(rounds, "quota").displacement
        assert displacement is not None
        return displacement

    def mix_and_open() -> None:
        params.add_(displacement)[1].fill_(rounds)
        trainer.open(rounds, params, nullcontext())

    for _ in range(100):
        if chance.random() < 0.5 and not trainer.wants_model:
            vector[0], vector[1] = 1, 0
            report = STEP._replace(is_full=chance.random() < 0.3)
            steps += trainer.add(report, 1.0, is_last=False)
            if (report.is_full or chance.random() < 0.3) and trainer.give():
                assert vector.tolist() == [steps, rounds]
            else:
                trainer.wants_model = report.is_full
        elif trainer.is_open:
            displacement, rounds = close(), rounds + 1
        else:
            mix_and_open()
    if not trainer.is_open:
        mix_and_open()
    assert (params + close()).tolist() == [steps, rounds]
    assert trainer.samples.applied == steps


def test_a_model_that_is_not_finite_is_replaced() -> None:
    vector, params = torch.ones(2), torch.ones(2)
    trainer = ScriptTrainer(vector, "", 1, lambda _: None)
    trainer.open(0, params, nullcontext())
    vector[0] = math.nan
    assert not trainer.add(STEP, 1.0, is_last=True)
    assert trainer.give()
    vector[0], vector[1] = 2, 0
    assert trainer.add(STEP, 0.5, is_last=True)
    displacement = trainer.close(0, "quota").displacement
    assert displacement is not None
    assert displacement.tolist() == [1, 0]
    assert trainer.samples.nonfinite == 1


def test_single_steps_need_only_one_vector(monkeypatch: pytest.MonkeyPatch) -> None:
    chance, params = random.Random(0), torch.zeros(2)
    trainer = ScriptTrainer(torch.zeros(2), "", 1, lambda _: None)
    trainer.reuses_at_open = True
    monkeypatch.setattr(torch, "empty_like", allocate := Mock(wraps=torch.empty_like))
    for round in range(200):
        if not trainer.wants_model and chance.random() < 0.6:
            trainer.add(STEP._replace(is_full=True), 1.0, is_last=False)
            trainer.wants_model = not trainer.give()
        elif trainer.is_open:
            trainer.close(round, "quota")
        else:
            trainer.open(round, params, nullcontext())
    assert allocate.call_count == 1


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("num_reports", [1, 3])
def test_a_change_below_the_precision_of_the_script_is_kept(dtype: torch.dtype, num_reports: int) -> None:
    """In each round, a neighbour adds an eighth of the smallest change that the script's first weight can have."""
    small, exact, halved = (nn.Parameter(torch.ones(1, dtype=each)) for each in (dtype, torch.float32, dtype))
    model = ScriptVector([torch.optim.SGD([small, exact, halved])], has_own_data=False)
    remove_file(Path(model.message.path))
    params, unit = model.vector.clone(), torch.finfo(dtype).eps
    trainer = ScriptTrainer(model.vector, "", 1, lambda _: None)
    for round in range(8):
        params += unit / 8
        trainer.open(round, params, nullcontext())
        trainer.give()
        model.write()
        halved.data /= 2
        for _ in range(num_reports):
            model.read_change()
            trainer.add(STEP, 1.0, is_last=False)
            model.read()
        assert not model.has_changed
        displacement = trainer.close(round, "quota").displacement
        assert displacement is not None
        assert displacement.tolist() == [0, 0, -halved.item()]
        params += displacement
    assert small.item() == exact.item() == 1 + unit
