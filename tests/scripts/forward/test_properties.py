"""Tests the rule "a wrong guess costs speed, never the result" on programs that are composed from seeds.

TEST_ROUNDS=16 combines each layer with each gradient mode. A failure prints its `Program`, which also runs with fewer layers."""

import os
from typing import Any, Final

import pytest
import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.checks.shardability import ShardabilityCheck
from grapevine.scripts.forward.hooks.tensors.trees import flatten_tree
from tests.scripts.forward.imagined import imagined
from tests.scripts.forward.layers import HARMLESS, MIXING
from tests.scripts.forward.programs import ROUND, Program, Run, copies

pytestmark = pytest.mark.slow

PROGRAMS: Final = [Program.of(seed) for seed in range(ROUND * int(os.environ.get("TEST_ROUNDS", "1")))]
each_program = pytest.mark.parametrize(
    "program", PROGRAMS, ids=lambda each: "-".join([str(each.seed), each.mode, *each.layers])
)
#: The relative errors of rounding, with float32 and with autocast.
TOLERANCE, HALF_TOLERANCE = 2e-5, 3e-2


def differences(found: dict[str, Tensor], expected: dict[str, Tensor], tolerance: float = 0.0) -> list[str]:
    different = sorted(found.keys() ^ expected.keys())
    for name, right in expected.items():
        if (own := found.get(name)) is None or torch.equal(own, right):
            continue
        if own.shape != right.shape or not right.is_floating_point():
            different.append(name)
        elif not (error := float((own - right).norm() / right.norm())) < tolerance:
            different.append(f"{name} by {error:.1e}")
    return different


@each_program
def test_a_program_has_the_result_of_one_machine(program: Program) -> None:
    shared = Run(program)
    with imagined() as cluster:
        found = shared.train()
    expected = Run(program, shared.noises).train()
    different = differences(found, expected, HALF_TOLERANCE if program.mode == "autocast" else TOLERANCE)
    assert not different, f"{different[0]} in {program}"
    if program.must_be_divided:
        assert ({*cluster.obstacles}, cluster.num_divided) == ({""}, len(shared.noises)), program


@each_program
def test_a_trial_changes_no_bit_of_a_program(program: Program) -> None:
    expected = Run(program).train()
    run = Run(program)

    def state() -> dict[str, Tensor]:
        addresses = [(id(each), each.data_ptr()) for each in (*run.model.parameters(), *run.model.buffers())]
        return copies({**run.state(), "generator": torch.get_rng_state(), "addresses": addresses})

    def try_call(arguments: tuple[Any, ...]) -> None:
        if arguments[1] % 2 == 0:  # the first step, and one after the warm-up
            before = state()
            ShardabilityCheck(run.model, flatten_tree((arguments, {})), lambda given: run.model(*given[0])).run()
            different = differences(state(), before)
            assert not different, f"{different[0]} in {program}"

    run.before_call = try_call
    assert not differences(run.train(), expected), program


@pytest.mark.parametrize("name", [*HARMLESS, *MIXING])
def test_the_comparison_notices_each_layer_that_is_divided_wrongly(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = Run(Program([name])).train()
    run = Run(Program([name]))
    forward = run.model.forward

    def in_halves(x: Tensor, *others: Any) -> dict[str, Any]:
        return {"summary": torch.cat([forward(half, *others)["summary"] for half in x.chunk(2)]), "noises": {}}

    monkeypatch.setattr(run.model, "forward", in_halves)
    assert bool(differences(run.train(), expected, TOLERANCE)) == (name in MIXING)
