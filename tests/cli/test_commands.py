"""Tests the output, the exit codes and the error messages of the commands of `grapevine`. Most tests run the commands in this process."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from typer.main import get_command

from grapevine import __version__
from grapevine.cli.app import app
from grapevine.options.config import OPTIONS, Config, choices, flag
from tests.conftest import Grapevine

GRAPH_0 = [[[1, 5], [6, 7], [0, 4], [2, 3]], [[1, 7], [3, 6]], [[1, 0], [3, 7], [5, 6]], [[1, 2], [7, 0]], [[3, 1]]]


@pytest.fixture(autouse=True)
def in_an_empty_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Run each test in an empty folder. Do not start the fork server (the process from which peers are started), because few tests need
    it."""
    monkeypatch.setattr("grapevine.launch.forking.forkserver.start_early", lambda config: None)
    # Otherwise messages about long waits would appear on a busy machine.
    monkeypatch.setattr("grapevine.tasks.launch.up.LONG_WAIT", 100.0)
    monkeypatch.chdir(tmp_path)


def test_plan_json_matches_reference_values(grapevine: Grapevine, tmp_path: Path) -> None:
    path = tmp_path / "graph.json"
    path.write_text(json.dumps(GRAPH_0))
    done = grapevine("plan", "--topology", str(path), "--budget", "0.5", "--matchings", "random", "--json")
    assert done.code == 0, done.err
    facts = json.loads(done.out)
    assert facts["lambda2"] == pytest.approx(0.561202, abs=1e-4)
    assert facts["alpha"] == pytest.approx(0.39643, abs=1e-4)
    assert facts["rho"] == pytest.approx(0.64398, abs=1e-4)
    assert facts["matchings"][1] == [[1, 7], [3, 6]]
    assert (facts["num_peers"], facts["num_edges"]) == (8, 12)


@pytest.mark.slow
def test_plan_prints_a_table_and_a_drawing(grapevine: Grapevine) -> None:
    done = grapevine("plan", "--topology", "torus", "--peers", "16", "--rounds", "10")
    assert done.code == 0, done.err
    for word in ("torus, 16 peers, 32 edges, undirected", "rho", "rounds 0 .. 9", "█", "active at once"):
        assert word in done.out


@pytest.mark.slow
def test_plan_shows_that_the_matchings_take_turns(grapevine: Grapevine) -> None:
    done = grapevine("plan", "--topology", "ring", "--peers", "8", "--rounds", "6")
    for word in ("0.500000  mean Metropolis weight", "█·█·█·", "·█·█·█", "111111"):
        assert word in done.out


@pytest.mark.slow
def test_plan_of_a_topology_that_changes_in_each_round(grapevine: Grapevine) -> None:
    done = grapevine("plan", "--topology", "base", "--peers", "5")
    assert done.code == 0, done.err
    for word in ("exact after 5 rounds", "5 edges in all rounds together", "0-1 (0.5)  3-4 (0.8)"):
        assert word in done.out
    facts = json.loads(grapevine("plan", "--topology", "base", "--peers", "5", "--json").out)
    assert facts["contraction"] is None
    assert (facts["rounds_to_consensus"], len(facts["rounds"]), facts["rounds"][2]) == (
        5,
        5,
        [[0, 1, 0.5], [3, 4, 0.8]],
    )
    facts = json.loads(grapevine("plan", "--topology", "equidyn", "--rounds", "6", "--json").out)
    assert (facts["rounds_to_consensus"], len(facts["rounds"]), facts["max_degree_in_a_round"]) == (None, 6, 1)
    assert 0.5 < facts["contraction"] < 2 / 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("--peers 8 --algorithm dpsgd --topology equidyn", "8 peers, dpsgd on topology equidyn, "),
        ("--peers 3 --algorithm dpsgd --topology star", "3 peers, dpsgd on a star, non-blocking, "),
        ("--peers 3 --algorithm ad-psgd", "3 peers, ad-psgd on a ring, non-blocking, "),
        ("--peers 5 --algorithm dpsgd --topology complete", "5 peers, dpsgd on topology complete, "),
    ],
)
def test_the_first_line_describes_the_run(grapevine: Grapevine, words: str, line: str) -> None:
    done = grapevine("simulate", "--task", "timing", "--max-rounds", "1", *words.split())
    assert done.code == 0, done.err
    assert done.out.startswith(line)


def test_lines_are_not_wrapped_without_a_terminal(grapevine: Grapevine) -> None:
    """Without a terminal, for instance in the log of a container, there is no width at which lines should end. So even very long lines must
    not be wrapped."""
    stragglers = [word for peer in range(8) for word in ("--straggler", f"{peer}=pareto:2.5")]
    done = grapevine("simulate", "--task", "timing", "--algorithm", "dpsgd", "--max-rounds", "1", *stragglers)
    first = done.out.splitlines()[0]
    assert len(first) > 150
    assert first.endswith("7=pareto:2.5, task timing, simulated")


@pytest.mark.parametrize(
    ("words", "code", "sentence"),
    [
        (["up", "--algorithm", "dspgd"], 2, "--algorithm: unknown algorithm 'dspgd'; did you mean dpsgd?"),
        (["up", "--topology", "rign"], 2, "did you mean ring?"),
        (["up", "--chunks", "-1"], 2, "--chunks: input should be greater than or equal to 0"),
        (
            ["up", "--algorithm", "matcha", "--budget", "1.5"],
            2,
            "--budget: input should be less than or equal to 1, not 1.5",
        ),
        (["up", "--peers", "1", "--topology", "base"], 2, "1 peer is too few"),
        (["up", "--peers", "1", "--algorithm", "async-sgd"], 2, "so it needs a worker"),
        (["peer", "--peers", "1", "--peer", "1"], 2, "there is no peer 1"),
        (["up", "--straggler", "0=4"], 2, "0=4x"),
        (["up", "--straggler", "99=4x"], 2, "99"),
        (["up", "--task", "nowhere:Task"], 2, "nowhere"),
        (["up", "--task", "digist"], 2, "did you mean 'digits'?"),
        (["up", "--optimizer", "adaam"], 2, "did you mean 'adam'?"),
        (["up", "--report", "/no/such/folder/r.json"], 2, "/no/such/folder"),
        (["up", "--save", "/no/such/folder/m.safetensors"], 2, "--save: there is no folder /no/such/folder"),
        (["simulate", "--max-rounds", "1", "--report", "/no/such/folder/r.json"], 2, "/no/such/folder"),
        (["up", "--algorithm", "ring-all-reduce", "--topology", "star"], 2, "use --topology ring"),
        (
            ["up", "--outer-lr", "0.5"],
            2,
            "--outer-lr: shared-batch does not have this option; it is for --algorithm slowmo",
        ),
        (["up", "--algorithm", "noloco", "--topology", "ring"], 2, "use --topology complete, not ring"),
        (
            ["up", "--algorithm", "diloco", "--topology", "base"],
            2,
            "--topology: the edges of base change from round to round, and diloco",
        ),
        (
            ["up", "--algorithm", "diloco", "--wire-dtype", "top-k:0.1"],
            2,
            "--wire-dtype: diloco does not converge with top-k:0.1",
        ),
        (["up", "--algorithm", "slowmo", "--outer-momentum", "1"], 2, "--outer-momentum: input should be less than 1"),
        (
            ["up", "--algorithm", "noloco", "--outer-momentum", "0.9"],
            2,
            "--consensus-step: with --outer-momentum 0.9 and 8 peers, noloco diverges from 0.436 on; lower one",
        ),
        (["up", "--algorithm", "diloco", "--outer-lr", "inf"], 2, "--outer-lr: input should be a finite number, not"),
        (["up", "--lr", "inf"], 2, "--lr: input should be a finite number, not"),
        (["up", "--wire-dtype", "top-k"], 2, "for instance top-k:0.1, not 'top-k'\n"),
        (
            ["simulate", "--algorithm", "sync-sgd", "--topology", "ring", "--max-rounds", "1"],
            2,
            "--topology star, not ring",
        ),
        (["up", "--base-k", "2"], 2, "--base-k: complete does not have this option; it is for --topology base"),
        (
            ["plan", "--topology", "ring", "--degree", "3"],
            2,
            "--degree: ring does not have this option; it is for --topology random-regular",
        ),
        (
            ["up", "--budget", "0.3"],
            2,
            "--budget: shared-batch does not have this option; it is for --algorithm matcha",
        ),
        (["up", "--quorum", "0.3"], 2, "--quorum: none does not have this option; it is for --closing quorum"),
        (["up", "--topology", "base", "--algorithm", "matcha"], 2, "matcha needs a fixed graph; use dpsgd, "),
        (["up", "--topology", "equidyn", "--algorithm", "ring-all-reduce"], 2, "ring-all-reduce needs a fixed graph"),
        (
            ["up", "--algorithm", "dpsgd", "--topology", "base", "--random-graph-every", "5"],
            2,
            "the topology base already changes in every round",
        ),
        (["up", "--seed", str(2**63)], 2, "--seed: input should be less than 9223372036854775808, not"),
        (
            ["up", "--algorithm", "dpsgd", "--topology", "ring", "--random-graph-every", "5"],
            2,
            "ring is the same graph every time",
        ),
        (
            ["simulate", "--peers", "2000", "--topology", "ring", "--max-rounds", "1"],
            2,
            "cannot be partitioned among 2000 peers",
        ),
        (
            ["up", "--peers", "8", "--metrics-port", "65530"],
            2,
            "--metrics-port: 8 peers need 8 ports from 65530 on",
        ),
        (["up", "--open", "--metrics-port", "-1"], 2, "--open: with --metrics-port -1 there is no page"),
        (["up", "--listen", "127.0.0.1:1"], 2, "--listen: `up` lacks this option; it belongs to run, peer, join"),
        (["simulate", "--checkpoint=x"], 2, "--checkpoint: `simulate` lacks this option; it belongs to run, up, peer"),
        (["up", "--task", "digits-cnn", "--batch-size", "36", "--lr", "0"], 2, "--lr: input should be greater than 0"),
        (["plan", "--topology", "missing.json"], 2, "No such file"),
        (
            ["up", "--closing", "barrier", "--algorithm", "shared-batch"],
            2,
            "--closing: shared-batch has no rounds that barrier could end; leave it out, or",
        ),
        (
            ["simulate", "--task", "timing", "--max-rounds", "1", "--algorithm", "relay"],
            2,
            "--task: timing has no model, and relay needs one",
        ),
        (["peer"], 2, "--peer: set the id of this peer"),
        (["peer", "--peer", "0", "--peers", "2"], 2, "0 addresses for 2 peers"),
        (
            ["peer", "--peer", "0", "--peers", "1", "--address", "a"],
            2,
            "'a' is not an address of a peer; write HOST:PORT",
        ),
        (
            ["peer", "--peer", "0", "--peers", "2", "--address", "10.0.0.1:7000", "--address", "10.0.0.2:7000"],
            2,
            "10.0.0.1:7000 is not a loopback address, so the peers need a common secret; create a file with",
        ),
        (
            ["peer", "--peer", "0", "--peers", "2", "--address", "127.0.0.1:7000", "--address", "127.0.0.1:7000"],
            2,
            "--address: two peers have the address 127.0.0.1:7000",
        ),
        (["up", "--peers", "3", "--min-peers", "9"], 2, "--min-peers: the run has only 3 peers"),
        (["up", "--resume", "no-such-folder"], 2, "--resume: there is no checkpoint in no-such-folder"),
        (["join", "127.0.0.1:7000", "--lr", "0.5"], 2, "--lr: the cluster sets this option; leave it out"),
        (["status", "10.0.0.1:7000"], 2, "use the secret file of the cluster (--secret-file FILE)"),
        (["status", "127.0.0.1:1", "--timeout", "1"], 4, "127.0.0.1:1"),
        (["status", "localhost"], 2, "'localhost' is not an address of a peer; write HOST:PORT, as in 127.0.0.1:7000"),
        (["top", "127.0.0.1:1", "--once", "--timeout", "1"], 4, "no peer answers at 127.0.0.1:1"),
        (["top", "127.0.0.1:1"], 4, "no peer answers at 127.0.0.1:1"),
        (["top", "127.0.0.1:70000"], 2, "'127.0.0.1:70000' is not an address of a peer"),
        (["up", "--config", "missing.toml"], 2, "grapevine init"),
        (["run", "--instal", "train.py"], 2, "there is no option --instal; did you mean --install?"),
        (["run", "--epochs", "3", "train.py"], 2, "there is no option --epochs; write the options of the script after"),
        (["run", "--certificates", "nowhere", "train.py"], 2, "--certificates"),
        (["run", "--local", "33", "train.py"], 2, "--local: a cluster has at most 32 peers, not 33"),
        (["run", "train.py"], 2, "there is no script train.py"),
        (["run", "."], 2, ". is a folder, not a script"),
    ],
)
@pytest.mark.slow
def test_invalid_input_causes_one_sentence_and_an_exit_code(
    grapevine: Grapevine, words: list[str], code: int, sentence: str
) -> None:
    done = grapevine(*words)
    assert done.code == code, done.out + done.err
    assert done.out == "", "the run must not be announced before the input is checked"
    assert sentence in done.err
    assert "Traceback" not in done.err
    assert done.err.count("\n") == 1


@pytest.mark.slow
def test_a_run_states_whether_its_batch_size_is_global_without_a_warning(grapevine: Grapevine) -> None:
    words = ["simulate", "--peers", "2", "--max-rounds", "2"]
    default, chosen = grapevine(*words), grapevine(*words, "--algorithm", "dpsgd")
    assert (default.code, default.err) == (0, "")
    assert (chosen.code, chosen.err) == (0, "")
    assert "share batches of 16 samples" in default.out
    assert "batches of 16 per peer" in chosen.out


@pytest.mark.slow
def test_errors_have_the_format_of_the_option_log_format(
    grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """With `--log-format json`, the error is a JSON object, also if the option is in the config file or in the environment. This works even
    if the config file is invalid."""
    (tmp_path / "bad.toml").write_text("lr = ")
    (tmp_path / "json.toml").write_text('log_format = "json"\nlr = 0')
    commands = [
        ["up", "--log-format", "json", "--config", "bad.toml"],
        ["up", "--config", "json.toml"],
        ["peer", "--log-format", "json"],
        ["plan", "--config", "json.toml"],
        ["compare", "--log-format", "json"],
    ]
    for words in commands:
        done = grapevine(*words)
        assert (done.code, done.out) == (2, ""), done.err
        entry = json.loads(done.err)
        assert (entry["level"], entry["event"], entry["code"], entry["exit"]) == ("error", "failed", 2, "CONFIG")
    assert "the runs of a comparison need a limit" in entry["message"]
    monkeypatch.setenv("GRAPEVINE_LOG_FORMAT", "json")
    assert "not valid TOML" in json.loads(grapevine("up", "--config", "bad.toml").err)["message"]
    assert grapevine("up", "--log-format", "text", "--lr", "0").err.startswith("grapevine: --lr")


def test_an_unexpected_exception_is_one_json_line(grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr("grapevine.tasks.launch.up.check", broken)
    done = grapevine("up", "--log-format", "json")
    *_, entry = [json.loads(line) for line in done.err.splitlines()]
    assert (done.code, entry["level"], entry["code"]) == (1, "critical", 1)
    assert entry["traceback"].endswith("ZeroDivisionError: a bug")


@pytest.mark.slow
def test_init_writes_a_config_that_up_accepts(grapevine: Grapevine) -> None:
    assert grapevine("init").code == 0
    again = grapevine("init")
    assert (again.code, "exists already" in again.err) == (2, True)
    done = grapevine("up", "--config", "grapevine.toml", "--topology", "rign")
    assert "did you mean ring?" in done.err


def test_the_help_lists_all_commands_and_unknown_variables_are_errors(
    grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = grapevine("--help")
    assert done.code == 0
    for command in ("up", "peer", "plan", "status", "top", "init"):
        assert command in done.out
    monkeypatch.setenv("GRAPEVINE_TOPOLOGIE", "ring")
    wrong = grapevine("plan")
    assert (wrong.code, "did you mean GRAPEVINE_TOPOLOGY" in wrong.err) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "simulate", "compare", "peer", "plan", "run", "join"])
def test_the_help_fits_a_terminal_and_shows_every_option(
    grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    text = grapevine(command, "--help-all" if command == "peer" else "--help").out
    assert max(map(len, text.splitlines())) <= 80
    assert "…" not in text
    declared = get_command(app).commands[command].params  # type: ignore[attr-defined]
    options = {each.opts[0] for each in declared if each.name != "help_all"}
    shown = {*re.findall(r"│ --(?:no-)?([a-z-]+) ", text)} - {"help"}
    assert shown == {each[2:].removeprefix("no-") for each in options if each.startswith("--")}
    if command == "peer":
        assert {flag(name).removeprefix("--") for name in OPTIONS} < shown
        assert all(choice in text for name in OPTIONS for choice in choices(name))


def test_the_command_line_can_turn_off_a_switch_of_the_config_file(
    grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "on.toml").write_text('head_computes = true\nalgorithm = "sync-sgd"\n')
    seen: list[Config] = []
    monkeypatch.setattr("grapevine.cli.simulate.run_simulation", lambda config, *args, **more: seen.append(config))
    for words in ([], ["--no-head-computes"]):
        assert grapevine("simulate", "--config", "on.toml", *words).code == 0
    assert [config.method.idle_peer for config in seen] == [None, 0]


@pytest.mark.slow
def test_training_with_plain_sgd_does_not_import_the_compiler_of_torch() -> None:
    """These imports would make each start slower: sympy and torch._dynamo take half a second each."""
    program = (
        "import sys; from grapevine.options.config import validated; from grapevine.sim.simulate import simulate\n"
        "simulate(validated({'peers': 2, 'max_rounds': 2}))\n"
        "print(sorted({'sympy', 'torch._dynamo'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=150, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.slow
def test_commands_that_only_request_data_from_a_peer_do_not_import_torch() -> None:
    slow = "{'torch', 'scipy', 'networkx'}"
    program = f"import sys; from grapevine.cli import app, join, status, top; print(not {slow} & sys.modules.keys())"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=150, check=True)
    assert done.stdout == "True\n", done.stderr


@pytest.mark.slow
def test_the_package_is_the_command_grapevine() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "grapevine", "--version"], capture_output=True, text=True, timeout=150, check=True
    )
    assert done.stdout == f"grapevine {__version__}\n"


@pytest.mark.slow
def test_the_summary_shows_the_metrics_of_the_task(grapevine: Grapevine) -> None:
    done = grapevine("simulate", "--task", "tests.daemon.tasks:OwnMetric", "--peers", "2", "--max-rounds", "2")
    assert done.code == 0, done.err
    assert re.search(r"BLEU +2\.5 ", done.out), done.out
