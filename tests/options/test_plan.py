"""Tests the plan of a run: the selected algorithm, its features, their reasons, and the warnings."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from grapevine.assembly.planning import plan_of
from grapevine.cli.selecting import select
from grapevine.cli.template import template
from grapevine.gossip.core.algorithm import PeerState
from grapevine.launch.slots.restarts import Restarts
from grapevine.options.config import Config, validated
from grapevine.options.methods import DPSGDOptions
from grapevine.options.plan import FEATURES, Choice, TrainingPlan, Workload, resolve, resolve_request
from grapevine.options.scripts import LOCAL_STEPS, read_options
from grapevine.options.selection import select_for_script, select_for_task
from grapevine.options.sources import load
from grapevine.sim.simulate import simulate
from grapevine.training.tasks.digits import DigitsMLP
from tests.conftest import Grapevine

SLICED = "carried_exchanges slices quantization outer_momentum"
#: The algorithms that only the options of a script select.
OF_SCRIPTS = ({"peers": 2, "algorithm": "ring-all-reduce"}, {"peers": 2, "local_steps": 2, **LOCAL_STEPS})


class PlainTask(DigitsMLP):
    def model(self) -> nn.Module:
        return nn.Linear(64, 10)


def typed(**options: Any) -> Config:
    return load(options, {}, select=select)


def with_adam(**options: Any) -> TrainingPlan:
    return plan_of(typed(**{"algorithm": "dpsgd", **options}), Workload(is_adam=True, fits_device=True))


@pytest.mark.parametrize(
    ("options", "order", "features"),
    [
        ({}, "auto", f"{SLICED} mix_during_computation sample_weights model_weights mix_on_device"),
        ({"closing": "barrier"}, "step-first", "sample_weights model_weights mix_on_device"),
        (
            {"max_staleness": 0, "mix_gradients": True},
            "mix-first",
            "mix_gradients sample_weights model_weights mix_on_device",
        ),
        ({"mix_gradients": True, "partition": "own"}, "auto", f"{SLICED} mix_gradients correct_drift mix_on_device"),
        ({"local_steps": 4, "partition": "own", "chunks": 0}, "auto", f"{SLICED} correct_drift"),
        ({"local_steps": 4, "partition": "own", "correct_drift": False}, "auto", SLICED),
        ({"local_steps": 4, "wire_dtype": "fp32"}, "auto", "carried_exchanges slices sample_weights"),
        ({"local_steps": 4, "outer_momentum": 0}, "auto", "carried_exchanges slices quantization sample_weights"),
        ({"local_steps": 4, "random_graph_every": 5}, "auto", "carried_exchanges slices quantization sample_weights"),
        ({"local_steps": 4, "random_graph_every": 5, "outer_momentum": 0.5}, "auto", f"{SLICED} sample_weights"),
        ({"clipped_gossip": 1, "partition": "own"}, "step-first", "carried_exchanges mix_on_device"),
        (
            {"mixing_order": "mix-first", "partition": "own", "chunks": 0},
            "mix-first",
            "carried_exchanges mix_moments spreading mix_on_device",
        ),
        ({"algorithm": "choco-sgd"}, "", "carried_exchanges sample_weights model_weights mix_on_device"),
        ({"algorithm": "qg-dsgdm"}, "", "sample_weights model_weights mix_on_device"),
        ({"algorithm": "diloco", "local_steps": 1}, "", "sample_weights"),
        ({"algorithm": "shared-batch"}, "", "quantization mix_on_device"),
    ],
    ids=str,
)
def test_the_features_of_a_task(options: dict[str, Any], order: str, features: str) -> None:
    plan = with_adam(**options)
    assert (plan.mixing_order.value, {name for name in FEATURES if getattr(plan, name)}) == (order, {*features.split()})
    assert not plan.warnings


@pytest.mark.parametrize(
    ("options", "option", "reason"),
    [
        ({"mix_moments": True}, "--mix-moments", "--partition is iid"),
        ({"mixing_order": "auto", "closing": "barrier"}, "--mixing-order auto", "--closing is barrier"),
        ({"max_staleness": 256, "closing": "barrier"}, "--max-staleness 256", "--closing is barrier"),
        ({"budget": 0.5}, "--budget 0.5", "--algorithm is dpsgd"),
        ({"alpha": 0.5}, "--alpha 0.5", "--partition is iid"),
        ({"algorithm": "shared-batch", "weighting": "samples"}, "--weighting samples", "--algorithm is shared-batch"),
    ],
    ids=str,
)
def test_a_typed_option_without_effect_gets_a_warning(options: dict[str, Any], option: str, reason: str) -> None:
    assert with_adam(**options).warnings == (f"{option} has no effect, because {reason}",)


def test_the_file_of_init_gets_no_warning(tmp_path: Path) -> None:
    (file := tmp_path / "run.toml").write_text(template() + "mix_moments = true\nbudget = 0.5\n")
    plan = plan_of(load({"peers": 2}, {"GRAPEVINE_WIRE_DTYPE": "fp32"}, file, lambda task, _: (task, {"lr": 0.3})))
    assert not plan.warnings
    assert plan.quantization == Choice(value=False, reason="--wire-dtype is fp32", source="environment")
    assert {("peers", "command line"), ("quarantine", "file"), ("lr", "task")} <= {*plan.sources}


@pytest.mark.slow
def test_a_command_prints_and_reports_its_plan(grapevine: Grapevine, tmp_path: Path) -> None:
    options = "--peers 2 --optimizer adam --partition sorted --max-rounds 1 --local-steps 2 --mix-moments --report"
    done = grapevine("simulate", *options.split(), str(file := tmp_path / "report.json"))
    assert "plan: dpsgd, because --local-steps is 2;" in done.out
    assert "warning: --mix-moments has no effect, because --local-steps is 2" in done.out
    moments = json.loads(file.read_text())["plan"]["mix_moments"]
    assert moments == {"value": False, "reason": "--local-steps is 2", "source": "command line"}


def test_the_optimizer_completes_the_plan_of_a_script() -> None:
    request = read_options({"topology": "ring", "partition": "own", "mix_moments": True}).request([], total=3)
    adam, sgd = (resolve_request(request, each) for each in (Workload(is_adam=True), Workload(is_sgd=True)))
    assert adam.algorithm == sgd.algorithm == Choice("dpsgd", "--topology is ring")
    assert (adam.mix_moments.value, adam.mix_during_computation.value, adam.warnings) == (True, False, ())
    assert sgd.mix_during_computation
    assert sgd.warnings == ("--mix-moments has no effect, because the optimizer is not torch's Adam or AdamW",)


@pytest.mark.parametrize(("order", "resolved"), [("auto", "step-first"), ("mix-first", "mix-first")])
def test_a_state_without_a_plan_waits_for_whole_models(order: Any, resolved: str) -> None:
    plan = PeerState(0, 2, torch.zeros(1), Mock(), 1, "peers", options=DPSGDOptions(mixing_order=order)).plan
    assert plan.mixing_order.value == resolved
    assert not any(getattr(plan, name) for name in FEATURES)


@pytest.mark.parametrize("topology", ["ring", "complete", "base"])
@pytest.mark.parametrize("options", [{}, {"optimizer": "momentum"}, {"task": f"{__name__}:PlainTask"}], ids=str)
def test_a_graph_selects_dpsgd(topology: str, options: dict[str, Any]) -> None:
    config = typed(topology=topology, **options)
    of_joining_host = validated(config.model_dump(exclude_unset=True))
    assert config.algorithm == of_joining_host.algorithm == "dpsgd"
    assert f"--topology is {topology}" in plan_of(config).describe()


@pytest.mark.parametrize(("topology", "algorithm"), [("ring", "relay"), ("complete", "shared-batch")])
def test_a_resumed_run_keeps_its_algorithm(
    topology: str, algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"topology": topology, "checkpoint": tmp_path}
    (file := tmp_path / "peer-0" / "1.safetensors").parent.mkdir()
    file.write_text("damaged")
    assert typed(**options).algorithm == "dpsgd"
    saved = SimpleNamespace(settings={"run": "grapevine", "algorithm": algorithm, "optimizer": "sgd"})
    monkeypatch.setattr("grapevine.checkpoints.snapshot.read", Mock(return_value=saved))
    for resume in ("auto", file, tmp_path):
        assert typed(**options, resume=resume).algorithm == algorithm
    assert validated(typed(**options).model_dump(exclude_unset=True)).algorithm == algorithm, "on a host that joins"
    for other in ({"resume": "never"}, {"run": "new"}, {"optimizer": "momentum"}, {"algorithm": "dpsgd"}):
        assert typed(**options | other).algorithm == "dpsgd"
    Restarts(typed(**options, resume="never"), 0).note_start()
    restarted = Restarts(typed(**options, resume="never"), 0).config()
    assert (restarted.algorithm, restarted.resume) == (algorithm, "auto")
    del saved.settings["optimizer"]  # the first releases did not record it
    assert typed(**options).algorithm == algorithm


def accuracy(**options: Any) -> float:
    return float(simulate(typed(**options, batch_size=32, chunks=1, eval_every=1000))["test_accuracy"])


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "lr"), [("sgd", 0.7), ("momentum", 0.2), ("adam", 0.03)])
@pytest.mark.parametrize(
    "options", [{"peers": 2}, {"peers": 4, "topology": "ring"}, {"peers": 2, "closing": "first"}, *OF_SCRIPTS], ids=str
)
def test_every_implicit_algorithm_trains_digits(options: dict[str, Any], optimizer: str, lr: float) -> None:
    assert accuracy(**options, task=f"{__name__}:PlainTask", optimizer=optimizer, lr=lr, max_rounds=25) > 0.75


@pytest.mark.slow
def test_a_ring_trains_a_deeper_model_with_momentum() -> None:
    """With relay, it would reach 47 %."""
    assert accuracy(peers=4, topology="ring", optimizer="momentum", lr=0.05, max_rounds=60) > 0.75


@pytest.mark.parametrize("mixes", [False, True])
def test_the_daemon_of_a_script_follows_its_decision_about_gradients(mixes: bool) -> None:
    options, decided = {"algorithm": "dpsgd", "mix_gradients": False}, {"mix_gradients": Choice(mixes)}
    assert bool(resolve(options, Workload(is_script=True), decided=decided).mix_during_computation) != mixes


@pytest.mark.parametrize("momentum", [0, 0.5, 0.6])
def test_the_outer_momentum_selects_no_algorithm(momentum: float) -> None:
    assert select_for_script({"local_steps": 8, "outer_momentum": momentum}).algorithm == "diloco"
    assert select_for_task({"outer_momentum": momentum}).algorithm == "shared-batch"


@pytest.mark.parametrize(
    ("options", "is_adam", "has_momentum"),
    [
        ({"split": "loader"}, False, False),
        ({"split": "loader"}, True, True),
        ({}, False, True),
        ({"partition": "own"}, False, True),
        ({"split": "loader", "outer_momentum": 0.5}, False, True),
    ],
    ids=str,
)
def test_sgd_with_the_rate_of_a_sharded_batch_gets_no_outer_momentum(
    options: dict[str, Any], is_adam: bool, has_momentum: bool
) -> None:
    request = read_options({"algorithm": "dpsgd", **options}).request([], total=3)
    plan = resolve_request(request, Workload(is_sgd=not is_adam, is_adam=is_adam))
    assert (bool(plan.outer_momentum), plan.warnings) == (has_momentum, ())


@pytest.mark.parametrize(
    ("options", "are_whole"),
    [
        ({}, True),
        ({"split": "loader"}, False),
        ({"loss_reduction": "sum"}, False),
        ({"whole_batches": False}, False),
        ({"split": "loader", "whole_batches": True}, True),
    ],
    ids=str,
)
def test_a_gossip_script_has_whole_batches_unless_it_asks_for_shards(options: dict[str, Any], are_whole: bool) -> None:
    request = read_options({"algorithm": "dpsgd", **options}).request([], total=3)
    plan = resolve_request(request, Workload(is_adam=True, normalizes_steps=True))
    assert request.has_whole_batches == bool(plan.model_weights) == bool(plan.scale_lr) == are_whole
    assert ("; whole batches;" if are_whole else "; sharded batches;") in plan.describe()
    assert read_options({"local_steps": 4, **options}).request([], total=3).has_whole_batches == are_whole
