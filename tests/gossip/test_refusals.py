"""Tests that the daemon and the simulator refuse invalid combinations of options at the start, with an error message of one sentence."""

import re
from annotationlib import Format, get_annotations
from collections.abc import Callable
from pathlib import Path

import pytest

from grapevine.assembly.parts import BAD_INPUT, make_schedule, make_wire
from grapevine.cli.options import FOR_SCRIPT
from grapevine.daemon.parts import Parts
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.gossip.core.algorithm import Algorithm, Delivery, RoundBroken
from grapevine.options.config import CHOICE_OPTIONS, Config, choices, flag
from grapevine.options.methods import CHOICES, METHODS, HasParameterServer, LocalStepsOptions
from grapevine.sim.simulator import Simulation
from grapevine.tasks.parts import assemble
from grapevine.wire.wire_dtype import KINDS
from grapevine_topology import VARYING
from tests.daemon.rig import config

RANDOM: dict[str, object] = {"topology": "random-regular", "degree": 2, "random_graph_every": 5}
OWN_OPTIMIZER: dict[str, object] = {"task": "tests.gossip.tasks:OwnOptimizer"}
TO_SEND = {"top-k": "top-k:0.1"}

REFUSED: list[tuple[str, dict[str, object], str]] = [
    # topology
    ("ring-all-reduce", {"topology": "star"}, "use --topology ring, not star"),
    ("noloco", {"topology": "ring"}, "use --topology complete, not ring"),
    ("dpsgd", {**RANDOM, "wire_dtype": "int8"}, "int8 needs fixed edges, but --random-graph-every"),
    ("dpsgd", {"topology": "base", "random_graph_every": 5}, "the topology base already changes in every round"),
    ("sync-sgd", {"head": 4}, "--head: there is no peer 4 among 4; ids go from 0 to 3"),
    # when a round ends
    ("dpsgd", {"closing": "none"}, "--closing: none is for algorithms without rounds, and dpsgd has rounds"),
    ("ad-psgd", {"closing": "first"}, "--closing: ad-psgd has no rounds that first could end"),
    ("relay", {"weighting": "samples"}, "--weighting: relay has its own rule for the weights of the peers"),
    ("ad-psgd", {"in_flight": "redo"}, "--in-flight: this option has no effect with ad-psgd"),
    ("sync-sgd", {"backup_workers": 1, "closing": "first"}, "--backup-workers: this option needs --closing barrier, not first"),
    ("sync-sgd", {"backup_workers": 1, "in_flight": "carry"}, "--backup-workers: this option needs --in-flight redo or drain"),
    ("sync-sgd", {"backup_workers": 4}, "--backup-workers: only 4 peers compute gradients"),
    # steps
    ("dpsgd", {"mix_gradients": True, "local_steps": 2}, "--mix-gradients: with --local-steps, peers exchange only models"),
    ("matcha", {"mix_gradients": True, "clipped_gossip": 1}, "--mix-gradients: --clipped-gossip clips only models"),
    ("dpsgd", {"mix_gradients": True, "mixing_order": "step-first"}, "--mix-gradients: with --mixing-order step-first"),
    ("dpsgd", {"weighting": "relative", "local_steps": 2}, "--weighting: relative does not work with --local-steps"),
    ("sync-sgd", {"weighting": "relative"}, "--weighting: relative does not work with sync-sgd"),
    ("noloco", {"outer_momentum": 0.9}, "--consensus-step: with --outer-momentum 0.9 and 4 peers, noloco diverges from"),
    ("dpsgd", {"consensus_step": 0.5}, "--consensus-step: this option has no effect with --wire-dtype fp32, only with int8 and top-k"),
    ("slowmo", {"local_steps": 1 << 19, "batch_size": 64}, "--local-steps: with slowmo, .* samples in a round, not 33,554,432"),
    ("qg-dsgdm", {"optimizer": "momentum"}, "--optimizer: qg-dsgdm has its own optimizer step and works only with sgd, not momentum"),
    ("qg-dsgdm", OWN_OPTIMIZER, "--task: qg-dsgdm needs plain SGD, not the optimizer of task tests.gossip.tasks:OwnOpt"),
    ("gradient-tracking", OWN_OPTIMIZER, "--task: gradient-tracking needs plain SGD, not the optimizer"),
]  # fmt: skip


def as_a_daemon(settings: Config) -> Parts:
    return assemble(settings, 0, notify=lambda event: None)


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "options", "sentence"), REFUSED, ids=[f"{a} {o}" for a, o, _ in REFUSED])
def test_invalid_combinations_are_refused_with_a_message(
    algorithm: str, options: dict[str, object], sentence: str
) -> None:
    settings = config(algorithm=algorithm, **options)
    for start in (Simulation, as_a_daemon):
        with pytest.raises(BAD_INPUT, match=sentence) as error:
            start(settings)
        assert "\n" not in str(error.value)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_unsupported_formats_and_topologies_are_refused(algorithm: str) -> None:
    kind = ALGORITHMS[algorithm]
    for wire in set(KINDS) - set(kind.wire_dtypes):
        with pytest.raises(BAD_INPUT, match=f"--wire-dtype: {algorithm} does not converge with {wire}"):
            make_schedule(config(algorithm=algorithm, wire_dtype=TO_SEND.get(wire, wire)))
    for topology in VARYING if not kind.supports_varying_topology else ():
        with pytest.raises(
            BAD_INPUT, match=f"--topology: the edges of {topology} change .* and {algorithm} needs a fixed"
        ):
            make_schedule(config(algorithm=algorithm, topology=topology))


@pytest.mark.slow
@pytest.mark.parametrize("option", CHOICE_OPTIONS)
def test_an_option_is_refused_with_each_choice_that_does_not_have_it(option: str) -> None:
    """Some options belong to one choice of another option, for instance --budget to --algorithm matcha. With other choices, the option is
    refused, and the message names the choices that have it. Its default value is accepted, because `grapevine init` writes it into the
    config file."""
    own = CHOICE_OPTIONS[option]
    choice_with_option, default = next((name, declared.default) for name, declared in own.fields.items())
    if isinstance(default, bool) or option in ("scale_lr", "mix_gradients"):
        set_to: object = not default
    elif isinstance(default, int) or option in ("degree", "compress_ratio", "clipped_gossip"):
        set_to = (default or 0) + 3
    else:
        set_to = choices(option)[-1] if isinstance(default, str) else 0.25
    all_choices = choices(own.choice) or ("ring", "torus", "star", *CHOICES[own.choice])
    for name in all_choices:
        sentences = config(**{own.choice: name, option: set_to}).misplaced()
        assert name in own.fields or config(**{own.choice: name, option: default}).misplaced() == {}
        if name in own.fields:
            assert sentences == {}
            continue
        assert sentences[option].startswith(f"{flag(option)}: {name} does not have this option; it is for")
        assert all(other in sentences[option] for other in own.fields)
    with pytest.raises(BAD_INPUT, match="does not have this option"):
        make_schedule(
            config(**{own.choice: next(name for name in all_choices if name not in own.fields), option: set_to})
        )
    assert choice_with_option in all_choices


def test_the_timing_task_refuses_to_mix_gradients() -> None:
    with pytest.raises(BAD_INPUT, match="--mix-gradients: --task timing has no gradients"):
        Simulation(config(task="timing", mix_gradients=True))


def test_the_schedule_uses_the_options_of_the_algorithm() -> None:
    digests = {budget: make_schedule(config(algorithm="matcha", budget=budget)).digest() for budget in (0.3, 0.6)}
    assert digests[0.3] != digests[0.6]
    star = make_schedule(config(algorithm="sync-sgd", head=2))
    assert star.plan(0, 2).neighbors == (0, 1, 3)


def test_the_docs_list_all_attributes_of_an_algorithm() -> None:
    annotations = get_annotations(Algorithm, format=Format.STRING)
    declared = {name for name, kind in annotations.items() if "ClassVar" in kind} - {"name"}
    overridden = {
        name
        for name in vars(Algorithm)
        if not name.startswith("_") and name not in ("make_schedule", "round", "contribution_scale")
    }
    page = (Path(__file__).parents[2] / "docs" / "contributing" / "add-an-algorithm.md").read_text()
    rows = [row.split("|")[1] for row in page.splitlines() if row.startswith("| `")]
    assert {name for row in rows for name in re.findall(r"`(\w+)`", row)} == declared | overridden


def test_the_options_of_an_algorithm_agree_with_its_attributes() -> None:
    assert tuple(ALGORITHMS) == tuple(METHODS)
    for name, kind in ALGORITHMS.items():
        settings = config(algorithm=name)
        assert (settings.closing == "none") is not kind.has_rounds
        assert (
            (settings.topology == "star")
            is kind.has_parameter_server
            is isinstance(settings.method, HasParameterServer)
        )
        assert not kind.steps_locally or isinstance(settings.method, LocalStepsOptions)
        make_schedule(settings)
        make_wire(settings)


#: Some options have another default value with certain algorithms, and their help must name these algorithms. For each such option: a
#: function that returns whether an algorithm has another default value.
NAMED: dict[str, Callable[[type[Algorithm]], bool]] = {
    "closing": lambda kind: not kind.has_rounds,
    "wire_dtype": lambda kind: kind.wire_dtypes[0] != "fp32" or kind.shares_batches,
    "topology": lambda kind: config(algorithm=kind.name, peers=8, topology=None).topology != "ring",
}


@pytest.mark.parametrize("option", NAMED)
def test_the_help_names_the_algorithms_with_another_default(option: str) -> None:
    text = (Config.model_fields[option].description or "").partition(FOR_SCRIPT)[0]
    named = {name for name in ALGORITHMS if re.search(rf"(?<![\w-]){name}(?![\w-])", text)}
    assert named == {name for name, kind in ALGORITHMS.items() if NAMED[option](kind)}


def test_the_recommended_algorithms_continue_without_any_lost_peer() -> None:
    text = RoundBroken(3, "link_down").error_message("slowmo")
    assert RoundBroken(3, "link_down").sentence("slowmo") == text, "the former name still works"
    assert text.startswith(
        "peer 3 was lost in the middle of a round (link_down); slowmo needs every peer: restart the run, or use"
    )
    named = [name for name in ALGORITHMS if name in text and name != "slowmo"]
    assert named == ["dpsgd", "matcha"]
    for name in named:
        assert ALGORITHMS[name].delivery is not Delivery.EVERY_MESSAGE
        assert not ALGORITHMS[name].has_parameter_server


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_supported_combinations_start(algorithm: str) -> None:
    kind, own = ALGORITHMS[algorithm], METHODS[algorithm].model_fields
    if kind.supports_varying_topology:
        Simulation(config(algorithm=algorithm, topology="base"))
    if "random_graph_every" in own:
        Simulation(config(algorithm=algorithm, **RANDOM))
    steps = {"local_steps": 2} if "local_steps" in own else {}
    for name in kind.wire_dtypes:
        Simulation(config(algorithm=algorithm, wire_dtype=TO_SEND.get(name, name), **steps))


def test_the_samples_of_one_batch_can_be_counted_in_float32() -> None:
    with pytest.raises(BAD_INPUT, match="--batch-size: input should be less than"):
        config(algorithm="async-sgd", batch_size=(1 << 24) + 1)
