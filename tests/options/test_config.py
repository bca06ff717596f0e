"""Tests how options are read and checked, and the files that are generated from their declarations.

If several sources set an option, the first one in this list counts: command line, environment, config file, default of the task, default of
the option."""

import re
import runpy
import tomllib
from pathlib import Path

import pytest

from grapevine.assembly.parts import make_schedule
from grapevine.cli.options import PANELS
from grapevine.cli.template import template, write_template
from grapevine.gossip.algorithms import ALGORITHMS
from grapevine.options.config import DECLARED, OPTIONS, Config, alike, declared, validated
from grapevine.options.methods import DiLoCoOptions
from grapevine.options.sources import load
from grapevine.system.exit_codes import ConfigError
from grapevine_topology.suggestion import suggest
from tests.conftest import Grapevine


def test_the_priority_of_the_sources(tmp_path: Path) -> None:
    file = tmp_path / "grapevine.toml"
    file.write_text('lr = 0.3\nchunks = 4\nseed = 3\nstraggler = ["0=4x", "1=2x"]\n')
    config = load(
        {"lr": 0.5},
        {"GRAPEVINE_LR": "0.4", "GRAPEVINE_CHUNKS": "2", "HOME": "/"},
        file,
        lambda task, _: (task, {"optimizer": "adam", "lr": 9.0}),
    )
    assert (config.lr, config.chunks, config.seed, config.optimizer) == (0.5, 2, 3, "adam")
    assert config.straggler == ("0=4x", "1=2x")
    assert load({}, {"GRAPEVINE_STRAGGLER": "0=4x; 1=2x"}).straggler == ("0=4x", "1=2x")


def test_a_shared_batch_can_have_any_size() -> None:
    assert [load({"batch_size": size}, {}, None).chunks for size in (4, "50", 64)] == [1, 1, 8]


def test_a_batch_of_any_size_has_chunks() -> None:
    sizes = {(4, 8): 4, (50, 8): 8, (1, 0): 1, (7, 0): 7, (13, 0): 13, (50, 0): 10, (101, 0): 8}
    for (size, chunks), expected in sizes.items():
        assert load({"batch_size": size, "chunks": chunks, "algorithm": "dpsgd"}, {}, None).batch_chunks == expected


def test_the_defaults_of_the_task_fill_in_what_the_user_has_not_set(tmp_path: Path) -> None:
    """It does not matter in which source the user sets the task."""
    file = tmp_path / "grapevine.toml"
    file.write_text('task = "mine"\nbatch_size = 36\n')
    tasks: list[str] = []

    def defaults_of(task: str, given: object) -> tuple[str, dict[str, object]]:
        tasks.append(task)
        return task, {"chunks": 4, "batch_size": 64}

    config = load({}, {}, file, defaults_of)
    assert (config.chunks, config.batch_size, tasks) == (4, 36, ["mine"])
    assert load({"task": "yours"}, {"GRAPEVINE_TASK": "theirs"}, file, defaults_of).task == tasks[-1] == "yours"
    with pytest.raises(ConfigError, match="--task: input should be a valid string, not 3"):
        load({"task": 3}, {}, None, defaults_of)


@pytest.mark.parametrize(
    ("word", "valid", "sentence"),
    [
        ("rign", ["ring", "torus"], "did you mean ring?"),
        ("RING", ["ring", "torus"], "did you mean ring?"),
        ("countin", ["Counting"], "did you mean Counting?"),
        ("zzz", ["ring", "torus"], "valid are ring, torus"),
    ],
)
def test_the_nearest_valid_name_is_suggested(word: str, valid: list[str], sentence: str) -> None:
    assert suggest(word, valid) == sentence


def test_variables_of_torchrun_set_the_peer_unless_a_grapevine_variable_does() -> None:
    assert load({}, {"RANK": "3", "WORLD_SIZE": "5"}).peer == 3
    assert load({}, {"RANK": "3", "WORLD_SIZE": "5"}).peers == 5
    assert load({}, {"RANK": "3", "GRAPEVINE_PEER": "1"}).peer == 1


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        ("lr = ", "not valid TOML"),
        ("chunk = 3", "unknown option 'chunk'; did you mean chunks"),
        ("lr = 0", "--lr: input should be greater than 0, not 0"),
        ("algorithm = 'ring-allreduce'", "did you mean ring-all-reduce"),
        ("lr = -1", "bad.toml: --lr: input should be greater than 0, not -1"),
        ("addresses = 5", "--address: input should be a list, not 5"),
        ("peers\u00a0= 4", "not valid TOML: .*line 1, column 6.: NO-BREAK SPACE"),
        ("[cluster]\npeers = 4", r"the options must not be in a table; delete the line with \[cluster\]"),
        ("[run]\npeers = 4", r"delete the line with \[run\]"),
        ("[network]\nlatency = '4ms'", "'network' belongs in the file of a scenario"),
    ],
)
def test_an_error_in_a_config_file_is_reported_in_one_sentence(tmp_path: Path, content: str, sentence: str) -> None:
    file = tmp_path / "bad.toml"
    file.write_text(content)
    with pytest.raises(ConfigError, match=sentence) as error:
        load({}, {}, file)
    assert "\n" not in str(error.value).strip()


def test_a_missing_file_and_an_unknown_variable_are_errors(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="grapevine init"):
        load({}, {}, tmp_path / "no.toml")
    with pytest.raises(ConfigError, match="did you mean GRAPEVINE_CLOSING"):
        load({}, {"GRAPEVINE_CLOSINGS": "first"})


def test_variables_that_kubernetes_sets_for_a_service_are_ignored() -> None:
    """Kubernetes sets such variables in each pod if there are Services with the names grapevine and grapevine-metrics. They look like
    options. One of them, GRAPEVINE_METRICS_PORT, even has the name of an option."""
    injected = {
        "GRAPEVINE_PORT": "tcp://10.0.0.7:7000",
        "GRAPEVINE_SERVICE_HOST": "10.0.0.7",
        "GRAPEVINE_SERVICE_PORT": "7000",
        "GRAPEVINE_SERVICE_PORT_GRPC": "7000",
        "GRAPEVINE_PORT_7000_TCP": "tcp://10.0.0.7:7000",
        "GRAPEVINE_PORT_7000_TCP_PROTO": "tcp",
        "GRAPEVINE_PORT_7000_TCP_PORT": "7000",
        "GRAPEVINE_PORT_7000_TCP_ADDR": "10.0.0.7",
        "GRAPEVINE_METRICS_PORT": "tcp://10.0.0.8:9100",
        "GRAPEVINE_METRICS_SERVICE_HOST": "10.0.0.8",
    }
    assert load({}, {**injected, "GRAPEVINE_LR": "0.4"}) == validated({"lr": 0.4})
    assert load({}, {"GRAPEVINE_METRICS_PORT": "9100"}).metrics_port == 9100
    with pytest.raises(ConfigError, match="unknown variable GRAPEVINE_PORT; did you mean GRAPEVINE_"):
        load({}, {"GRAPEVINE_PORT": "7000"})


def test_a_name_from_macos_is_equal_to_the_same_name_from_other_systems() -> None:
    assert validated({"run": "Ko\u0308ln"}) == validated({"run": "K\u00f6ln"})


@pytest.mark.slow
def test_the_largest_seed_works_everywhere(grapevine: Grapevine) -> None:
    for partition in ("iid", "dirichlet"):
        words = ("simulate", "--peers", "2", "--max-rounds", "1", "--partition", partition, "--seed", str(2**63 - 1))
        assert grapevine(*words).code == 0
    with pytest.raises(ConfigError, match="--seed: input should be less than 9223372036854775808"):
        validated({"seed": 2**63})


def test_options_of_an_algorithm_are_fields_of_its_method_and_flat_when_dumped() -> None:
    made = load({"algorithm": "diloco"}, {"GRAPEVINE_OUTER_LR": "0.5"})
    assert isinstance(made.method, DiLoCoOptions)
    assert (made.method.outer_lr, made.method.outer_momentum, made.local_steps) == (0.5, 0.9, 500)
    values = made.model_dump()
    assert (values["outer_lr"], values["local_steps"]) == (0.5, 500)
    assert Config.model_validate_json(made.model_dump_json()).model_dump() == values
    assert made.model_dump(exclude_unset=True) == {"algorithm": "diloco", "outer_lr": 0.5}


def test_a_default_of_the_task_is_ignored_if_the_algorithm_does_not_have_the_option() -> None:
    defaults = {"local_steps": 4, "lr": 0.3}
    assert load({"algorithm": "dpsgd"}, {}, None, lambda task, _: (task, defaults)).local_steps == 4
    assert load({"algorithm": "qg-dsgdm"}, {}, None, lambda task, _: (task, defaults)).misplaced() == {}


@pytest.mark.parametrize("listen", [":0", "7000", "127.0.0.1:", "host:99999", "host:x"])
def test_the_option_listen_needs_a_host_and_a_port(listen: str) -> None:
    with pytest.raises(ConfigError, match="--listen: write HOST:PORT"):
        validated({"listen": listen})


@pytest.mark.slow
def test_the_template_has_every_option_at_its_default(tmp_path: Path) -> None:
    values = tomllib.loads(template())
    assert Config.model_validate(values) == validated({})
    for name in OPTIONS:
        assert f"{name} = " in template()
    path = tmp_path / "grapevine.toml"
    write_template(path, force=False)
    assert load({}, {}, path) == validated({})
    with pytest.raises(ConfigError, match="exists already"):
        write_template(path, force=False)
    write_template(path, force=True)
    assert max(map(len, template().splitlines())) <= 80


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "line"),
    [*((name, "peers = 8") for name in ALGORITHMS), ("sync-sgd", "backup_workers = 1"), ("diloco", "outer_lr = 0.5")],
)
def test_one_changed_line_of_the_template_does_not_make_the_other_lines_invalid(algorithm: str, line: str) -> None:
    name = line.partition(" ")[0]
    changed = re.sub(rf"(?m)^(# )?{name} = .*$", line, template()).replace('= "shared-batch"', f'= "{algorithm}"')
    config = validated(tomllib.loads(changed))
    assert (config.algorithm, make_schedule(config).num_peers) == (algorithm, 8)


def test_the_reference_page_is_current() -> None:
    page = runpy.run_path(str(Path(__file__).parents[2] / "bench" / "pages" / "options_page.py"))
    assert page["PAGE"].read_text() == page["reference"](), "run `make options`"


def test_every_option_has_a_group_and_a_description() -> None:
    assert sorted(name for names in PANELS.values() for name in names) == sorted(DECLARED)
    assert len(set(OPTIONS)) == len(OPTIONS), "two options have the same name"
    for name in DECLARED:
        assert declared(name).description, name


def test_the_options_that_must_be_equal_on_all_peers() -> None:
    assert {"algorithm", "lr", "optimizer", "closing", "weighting", "seed", "task", "partition"} <= set(
        alike(validated({}))
    )
    assert not {"peer", "listen", "addresses", "report", "straggler", "log_level", "batch_size"} & set(
        alike(validated({}))
    )


FROZEN = """
addresses algorithm algorithm_options alpha backup_workers base_k batch_size budget certificates check_batch_norm
checkpoint checkpoint_every chunk_seconds
chunks clipped_gossip closing compress compress_ratio consensus_step correct_drift degree device early_stopping_patience
early_stopping_threshold eval_every eval_samples eval_steps head head_computes in_flight listen local_steps log_format log_level lr
matchings max_epochs max_rounds max_samples max_seconds max_staleness metrics_eval_every metrics_port min_peers mix_gradients mix_moments
mixing_order monitor monitor_mode optimizer outer_lr outer_momentum page partition peer peers preset probability quarantine quorum radius
random_graph_every report resume resume_changed round_deadline round_timeout run save scale_lr scenario secret_file seed simulate_staleness
staleness_aware_lr start_timeout straggler target_loss task task_options topology topology_options tracing track trainer weighting
whole_batches wire_dtype
"""


def test_the_set_of_options_is_an_interface() -> None:
    """Users' scripts and config files depend on the names of the options. If you add or remove an option, change this list and the
    CHANGELOG."""
    assert sorted(OPTIONS) == FROZEN.split()


@pytest.mark.parametrize(
    ("given", "algorithm"),
    [
        ({}, "shared-batch"),
        ({"topology": "complete"}, "dpsgd"),
        ({"topology": "torus"}, "dpsgd"),
        ({"algorithm": "relay"}, "relay"),
        ({"local_steps": 1, "closing": "none"}, "shared-batch"),
        ({"closing": "barrier"}, "dpsgd"),
        ({"in_flight": "redo"}, "dpsgd"),
        ({"local_steps": 4}, "dpsgd"),
        ({"wire_dtype": "bf16"}, "dpsgd"),
        ({"task": "timing", "topology": "torus"}, "dpsgd"),
        ({"topology": "base"}, "dpsgd"),
        ({"topology": "random-regular", "random_graph_every": 10}, "dpsgd"),
    ],
)
def test_a_run_without_an_algorithm_gets_one_that_has_its_options(given: dict[str, object], algorithm: str) -> None:
    config = validated(given)
    assert config.algorithm == algorithm
    sent = config.model_dump(exclude_unset=True)
    assert sent.keys() == given.keys(), "another machine that joins gets only the options that the user set"
    make_schedule(config)
