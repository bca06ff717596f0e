"""Tests the recorded reads of the engines that skip steps."""

import io
from typing import Any

import numpy
import pytest
import torch

from grapevine.scripts.runtime.loader.position import Phase
from grapevine.scripts.runtime.recovery import step_log, step_reads
from grapevine.scripts.runtime.recovery.reads import decode
from grapevine.scripts.runtime.recovery.step_reads import StepReads
from grapevine.scripts.runtime.state.read_hooks import seen_reads


def evaluate(reads: StepReads, size: int) -> list[Any]:
    results: list[Any] = []
    with seen_reads(lambda: reads):
        for step in range(1, 100):
            reads.move_to(step)
            numpy.save(io.BytesIO(), torch.rand(2000).numpy())
            results += [torch.rand(size).numpy().sum(), torch.rand(2, 1).tolist()]
    return results


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 2000])
def test_a_full_log_warns_and_keeps_small_values(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings, reasons = list[str](), list[str]()
    monkeypatch.setattr(step_reads, "EVALUATION_BYTES", 50_000)
    monkeypatch.setattr(step_log, "RESERVE_BYTES", 100_000)
    monkeypatch.setattr(step_reads, "print_warning", warnings.append)
    run, late = (StepReads(lambda: Phase.EVALUATION, reasons.append) for _ in range(2))
    expected = evaluate(run, size)
    late.replay(state := run.state())
    assert state["evaluations"].numel() < 150_000
    found = evaluate(late, size)
    assert (found[0], found[1::2]) == (expected[0], expected[1::2])
    assert [found != expected, bool(warnings), bool(reasons)] == [size > 10] * 3


@pytest.mark.parametrize("phase", [Phase.EVALUATION, Phase.AFTER_STEP])
def test_the_text_of_a_tensor_is_replayed(phase: Phase) -> None:
    def texts(reads: StepReads) -> list[str]:
        reads.move_to(1)
        with seen_reads(lambda: reads):
            return [str(torch.rand(3)), f"{torch.nn.Parameter(torch.rand(2))}"]

    run, late = (StepReads(lambda: phase, pytest.fail) for _ in range(2))
    expected = texts(run)
    late.replay(run.state())
    assert texts(late) == expected


def test_arrays_and_lists_of_format_3_are_decoded() -> None:
    assert decode("<f4(1,):AACAPw==", numpy.zeros(1, numpy.float32)).tolist() == [1.0]
    assert decode("|b1(2,):AQA=", [False, False]) == [True, False]
