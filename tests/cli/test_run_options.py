"""Tests the options of `grapevine run` and `grapevine.join`: their defaults, their sources, and those that are refused."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from grapevine.assembly.parts import check_method
from grapevine.cli.template import template
from grapevine.options.config import validated
from grapevine.options.methods import METHODS
from grapevine.options.request import ClusterRequest
from grapevine.options.scripts import REFUSED, read_options
from grapevine.scripts.own_loop import join
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.daemon.site_daemon import request_of_join
from grapevine.system.exit_codes import ConfigError, ExitCode
from tests.conftest import Grapevine

Requested = Callable[[str], ClusterRequest]
JOIN = "--join 127.0.0.1:7000"
DILOCO = {"algorithm": "diloco", "outer_lr": 1.0, "outer_momentum": 0.5, "closing": "deadline", "local_steps": 4}


@pytest.fixture(autouse=True)
def launched(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[tuple[ClusterRequest, list[str]]]:
    """Record what `grapevine run` would start."""
    found: list[tuple[ClusterRequest, list[str]]] = []

    async def launch(request: ClusterRequest, words: list[str], **_: object) -> int:
        found.append((ClusterRequest.from_json(request.to_json()), words))
        return 0

    for module in ("slurm", "local.processes"):  # slurm first, so that it imports the real function
        monkeypatch.setattr(f"grapevine.scripts.launch.{module}.launch", launch)
    monkeypatch.chdir(tmp_path)
    Path("t.py").touch()
    return found


@pytest.fixture
def requested(grapevine: Grapevine, launched: list[tuple[ClusterRequest, list[str]]]) -> Requested:
    def run(words: str) -> ClusterRequest:
        done = grapevine("run", *words.split(), "t.py", "--peers", "9", "--config", "x", "-h")
        assert (done.code, done.err) == (0, "")
        request, of_script = launched.pop()
        assert of_script == ["t.py", "--peers", "9", "--config", "x", "-h"]
        return request

    return run


@pytest.mark.parametrize(
    ("typed", "total", "expected"),
    [
        ({}, 2, {"algorithm": "shared-batch", "min_peers": 2}),
        ({"local_steps": 1, "partition": "iid"}, None, {"algorithm": "shared-batch", "min_peers": 1}),
        ({"topology": "ring"}, 40, {"algorithm": "dpsgd", "peers": 40, "weighting": "samples", "min_peers": None}),
        ({"closing": "barrier", "min_peers": 3}, None, {"algorithm": "dpsgd", "peers": 3, "start_timeout": 600}),
        (
            {"partition": "own", "peers": 5},
            None,
            {"algorithm": "ring-all-reduce", "weighting": "samples", "closing": "barrier", "start_timeout": 600},
        ),
        ({"local_steps": 4}, 2, {**DILOCO, "peers": 2, "wire_dtype": None}),
        ({"local_steps": 4}, 1, {**DILOCO, "min_peers": 1}),
        ({"local_steps": 4}, None, {**DILOCO, "peers": 32, "min_peers": 1, "wire_dtype": "int8"}),
        ({"algorithm": "dpsgd", "full_precision": True}, 3, {"wire_dtype": "fp32"}),
        ({"local_steps": 4, "full_precision": True, "min_peers": 3}, None, {"min_peers": 3, "wire_dtype": None}),
        ({"algorithm": "diloco"}, None, {"local_steps": 500, "outer_lr": None, "wire_dtype": None}),
    ],
)
def test_the_defaults_for_scripts(typed: dict[str, Any], total: int | None, expected: dict[str, Any]) -> None:
    options = read_options(typed).request(["127.0.0.1:7000"], total=total, is_open=total is None).options
    assert {name: options.get(name) for name in expected} == expected
    check_method(validated(options))


@pytest.mark.parametrize("algorithm", sorted(METHODS.keys() - REFUSED.keys()))
def test_a_peer_accepts_the_options_of_each_allowed_algorithm(algorithm: str) -> None:
    request = read_options({"algorithm": algorithm, "whole_batches": True}).request(["10.0.0.1:7000"], total=4)
    check_method(validated(request.options))
    assert (request.is_gossip, request.whole_batches, request.preset) == (algorithm != "shared-batch", True, "lan")


def test_a_file_of_init_has_the_defaults_and_the_command_line_wins(requested: Requested) -> None:
    Path("run.toml").write_text(template())
    assert requested("--local 2 -c run.toml").options.items() >= requested("--local 2").options.items()
    Path("run.toml").write_text(template().replace('"shared-batch"', '"matcha"') + 'budget = 0.3\ncheckpoint = "saved"')
    request = requested("--local 3 --config run.toml --budget 0.7")
    expected = {"algorithm": "matcha", "peers": 3, "budget": 0.7, "weighting": "samples", "start_timeout": 120}
    assert request.options.items() >= expected.items()
    assert request.checkpoint == str(Path.cwd() / "saved")
    assert requested(f"{JOIN} --config run.toml").options["peers"] == 8


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("lr = 0.5", "--lr: a script chooses this itself"),
        ("max_rounds = 5", "--max-rounds: a script decides itself"),
        ("round_timeout = 5", "--round-timeout: this option has no effect"),
        ('algorithm = "sync-sgd"\nhead_computes = false', "--head-computes: each peer runs the script"),
    ],
)
def test_an_option_of_a_file_without_effect_is_an_error(line: str, sentence: str) -> None:
    Path("run.toml").write_text(line)
    with pytest.raises(ConfigError, match=f"^run.toml: {sentence}"):
        read_options({}, Path("run.toml"))


def test_variables_for_tasks_and_launchers_are_no_options(
    requested: Requested, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = requested(JOIN)
    for name in ("GRAPEVINE_PEERS", "GRAPEVINE_LR", "GRAPEVINE_GROUP", "RANK", "WORLD_SIZE"):
        monkeypatch.setenv(name, "4")
    assert requested(JOIN) == plain


@pytest.mark.parametrize(
    ("typed", "sentence"),
    [
        ({"algorithm": "qg-dsgdm"}, "applies the gradients itself.*use dpsgd"),
        ({"algorithm": "gradient-tracking"}, "applies the gradients itself"),
        ({"algorithm": "async-sgd"}, "optimizer on its parameter server.*use ad-psgd"),
        ({"algorithm": "al-dsgd", "partition": "own"}, "sends the loss"),
        ({"algorithm": "shared-batch", "partition": "own"}, "need the same data"),
        ({"in_flight": "redo"}, "can't be undone"),
        ({"partition": "dirichlet"}, "use iid, or own"),
        ({"partition": "own"}, "--partition own needs the total number of peers"),
        ({"topology": "ring", "budget": 0.5}, "it is for --algorithm matcha"),
        ({"topology": "ring", "split": "calls"}, "needs --split loader"),
        ({"wire_dtype": "int8", "full_precision": True}, "--wire-dtype int8 uses lossy compression"),
        ({"algorithm": "choco-sgd", "full_precision": True}, "choco-sgd uses lossy compression"),
        ({"topology": "ring"}, "add --peers N"),
        ({"topology": "rign", "peers": 4}, "ring"),
        ({"algorithm": "sync-sgd", "peers": 2, "head": 2}, "there is no peer 2"),
        ({"topology": "ring", "peers": 2, "min_peers": 3}, "only 2 peers"),
        ({"peers": 4}, "no effect on a script with shared-batch"),
    ],
)
def test_a_refusal_has_a_reason(typed: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        read_options(typed).request(["127.0.0.1:7000"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("--topology ring", "dpsgd needs at least 2 processes"),
        ("--topology ring --local 2 --peers 8", "write --local 8"),
        ("--topology ring --local 2 --checkpoint t.py/saved", "--checkpoint: can't write into"),
        ("--algorithm sync-sgd --backup-workers 1", "--closing first"),
        ("--hosts alice bob", "--hosts alice,bob"),
        ("--checkpoint t.py 0.2", "write --checkpoint FOLDER t.py"),
        ("--split calls --whole-batches", "--whole-batches: this option needs --split loader"),
        ("--split calls --local-steps 4", "--local-steps: this option needs --split loader"),
        ("--split loader --min-batch-norm 4", "--min-batch-norm: this option has no effect with --split loader"),
        (
            "--split loader --loss-reduction none",
            "--loss-reduction: unknown loss_reduction 'none'; valid are mean, sum",
        ),
        ("--loss-reduction sum", "--loss-reduction: this option needs --split loader"),
        ("--loss-reduction sum --whole-batches", "no effect if each peer computes full batches"),
        ("--loss-reduction sum --partition own", "no effect if each peer computes full batches"),
        ("--trusted-network --partition own", "--trusted-network: with --partition own"),
        ("--trusted-network --split loader", "--trusted-network: this option has no effect with --split loader"),
        ("--trusted-network --local-steps 2", "--trusted-network: this option has no effect with --local-steps"),
        ("--trusted-network --compress", "--trusted-network: this option has no effect with --compress"),
        ("--trusted-network --local 2", "--trusted-network: this option needs several hosts"),
        ("--trusted-network --hosts localhost", "--trusted-network: this option needs several hosts"),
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
        ({"split": "rows"}, "'rows'; valid are calls, loader"),
        ({"split": "calls", "whole_batches": True}, "needs --split loader"),
        ({"local_steps": 0}, "equal to 1, not 0"),
        ({"topolgy": "ring"}, "unknown option 'topolgy'.*topology"),
        ({"checkpoint": "saved"}, "only `grapevine run`"),
        ({"min_batch_norm": 0}, "equal to 1, not 0"),
    ],
)
def test_invalid_options_of_a_program_are_refused(options: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        request_of_join(["127.0.0.1:7000"], None, options)


@pytest.mark.processes
def test_a_program_with_invalid_options_does_not_join() -> None:
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ClusterError, match=r"absent\.toml: No such file") as raised:
        join(model, torch.optim.SGD(model.parameters()), "127.0.0.1:7000", config=Path("absent.toml"))
    assert raised.value.code == ExitCode.CONFIG
