"""Tests that the commands and the code in the README and in the documentation work exactly as they are written there, and that the README
and the manual are short."""

import re
import runpy
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path

import pytest
from safetensors.torch import load_file

from grapevine.options.scenario import Scenario, load_scenario
from tests.conftest import Grapevine
from tests.ports import free_address

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
TASK_GUIDE = (ROOT / "docs/guides/own-task.md").read_text()
MACHINES_GUIDE = (ROOT / "docs/guides/standalone-peers.md").read_text()
COMMANDS = [
    line.split("#")[0].split()
    for page in ("../README.md", "getting-started.md", "guides/comparing.md")
    for line in re.findall(r"^grapevine (.+)$", (ROOT / "docs" / page).read_text(), re.MULTILINE)
]
#: All options on these pages must be options of `grapevine` or of a benchmark. Other pages also mention options of other programs.
PAGES = [
    *("getting-started.md", "guides/own-task.md", "guides/standalone-peers.md", "guides/comparing.md"),
    *("reference/algorithms.md", "reference/results.md", "reference/limits.md", "scripts/speed.md"),
    *("scripts/limits.md", "scripts/restarts.md", "reference/patches.md"),
    *("guides/restarts.md", "guides/security.md", "guides/troubleshooting.md"),
]
MOST_WORDS = 900
MOST_WORDS_OF_THE_MANUAL = 40_000
#: The time limit of an example in seconds. Most examples need only a few seconds, but a busy machine can be much slower.
MAX_SECONDS = 150.0


def block(page: str, language: str, containing: str) -> str:
    """Return the code block of a page that is in this language and contains this text. There must be exactly one."""
    blocks: list[str] = re.findall(rf"```{language}\n(.+?)```", page, re.DOTALL)
    (found,) = [text for text in blocks if containing in text]
    return found


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a folder in which the commands of the pages work. It has examples/, and a virtual environment as `make` creates it."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    return tmp_path


def start(script: str, folder: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        ["sh", "-ec", script], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def test_the_readme_is_short() -> None:
    """The limit is for all words, including those in code and tables."""
    text = re.sub(r"<!--.*?-->|\]\([^)]*\)", " ", README, flags=re.DOTALL)
    assert len(re.findall(r"\w[\w.,:'/=-]*", text)) <= MOST_WORDS


def test_the_manual_is_short() -> None:
    """Words are counted as by `wc -w`, without code blocks and generated pages."""
    written = [text for page in (ROOT / "docs").rglob("*.md") if "<!-- Written by" not in (text := page.read_text())]
    num_words = sum(len(re.sub(r"```.*?```", "", text, flags=re.DOTALL).split()) for text in written)
    assert 0 < num_words < MOST_WORDS_OF_THE_MANUAL


def test_the_example_of_a_scenario_is_valid_and_has_every_entry(tmp_path: Path) -> None:
    example = block((ROOT / "docs/guides/comparing.md").read_text(), "toml", "[network]")
    (tmp_path / "example.toml").write_text(example)
    load_scenario(str(tmp_path / "example.toml"), num_peers=4)
    schema = Scenario.model_json_schema()
    entries = {name for table in (schema, *schema["$defs"].values()) for name in table["properties"]}
    assert set(re.findall(r"^(?:# |\[+)?(\w+)(?: =|\])", example, re.MULTILINE)) == entries


def test_the_table_of_patches_is_current() -> None:
    generator = runpy.run_path(str(ROOT / "bench/pages/patches_page.py"))
    assert generator["PAGE"].read_text() == generator["page"](), "run `make api`"


def test_the_page_of_alerts_is_current() -> None:
    generator = runpy.run_path(str(ROOT / "bench/pages/metrics_page.py"))
    page = (ROOT / "docs/reference/alerts.md").read_text()
    assert page == generator["alerts_page"](), "run `python bench/pages/metrics_page.py`"


def test_the_page_of_the_package_needs_no_other_file() -> None:
    """A package index shows only this text. It has no files to which a relative link could lead."""
    text = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["readme"]["text"]
    assert "grapevine run" in text
    assert not re.findall(r"\]\((?!https://)", text)


def test_the_example_of_an_own_model_has_at_most_15_lines() -> None:
    assert len([line for line in block(TASK_GUIDE, "python", "class Circle").splitlines() if line]) <= 15


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("page", [README, pytest.param(TASK_GUIDE, marks=pytest.mark.nightly)], ids=["readme", "guide"])
def test_the_example_of_an_own_model_trains(page: str, folder: Path) -> None:
    (folder / "circle.py").write_text(block(page, "python", "class Circle"))
    done = start(". .venv/bin/activate\n" + block(page, "sh", "--task circle:Circle"), folder)
    output, _ = done.communicate(timeout=MAX_SECONDS)
    assert done.returncode == 0, output
    assert "target loss 0.1 reached" in output


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.processes
def test_the_two_machines_of_the_guide_train_together(folder: Path) -> None:
    """Both peers run on this machine. The commands and the config file are those of the guide, except for addresses and duration."""
    config = block(MACHINES_GUIDE, "toml", "addresses").replace("max_seconds = 60", "max_seconds = 2")
    for old, new in zip(re.findall(r"10\.0\.0\.\d:\d+", config), (free_address(), free_address()), strict=True):
        config = config.replace(old, new)
    (folder / "cluster.toml").write_text(config)
    create, *commands = [line for line in block(MACHINES_GUIDE, "sh", "grapevine peer").splitlines() if line]
    assert len(commands) == 2
    start(f". .venv/bin/activate\n{create}", folder).communicate(timeout=MAX_SECONDS)
    peers = [start(f". .venv/bin/activate\n{command}", folder) for command in commands]
    for peer in peers:
        output, _ = peer.communicate(timeout=MAX_SECONDS)
        assert peer.returncode == 0, output
        assert "all 2 peers are ready" in output


def output_of_survivor(commands: str, folder: Path, sign: str) -> str:
    """Run two commands of a page, with free ports. The first is killed when the second prints the sign, instead of after its time."""
    addresses = {old: free_address() for old in ("127.0.0.1:7000", "127.0.0.1:7001")}
    commands = re.sub("|".join(addresses), lambda old: addresses[old[0]], commands)
    lines = [re.sub(r"timeout -s KILL \d+ | &$", "", line) for line in commands.splitlines()]
    killed, survivor = (start(f". .venv/bin/activate\nexec env {line}", folder) for line in lines)
    with killed, survivor:
        try:
            assert survivor.stdout is not None
            assert any(re.search(sign, line) for line in survivor.stdout)
            assert killed.poll() is None
            killed.kill()
            killed.wait()
            output: str = survivor.stdout.read()
            assert survivor.wait() == 0, output
        finally:
            killed.kill()
            survivor.kill()
    return output


@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_the_first_script_survives_with_the_stated_loss(folder: Path) -> None:
    page = (ROOT / "docs/getting-started.md").read_text()
    commands = block(page, "sh", "KILL").replace("--join", "--min-peers 2 --join")
    (loss,) = re.findall(r"loss of plain `python`, ([\d.]+)", page)
    assert f"validation loss {loss}" in output_of_survivor(commands, folder, "one other peer")


@pytest.mark.slow
@pytest.mark.processes
def test_a_friend_joins_with_the_printed_line_and_survives_a_restart_of_the_host(folder: Path) -> None:
    """The commands are those of the README, on loopback. The run is too long to end before the operator's order."""
    pause = "time.sleep(0.01)\n        return torch.nn.functional"
    task = block(README, "python", "class Circle").replace("return torch.nn.functional", pause)
    (folder / "job.py").write_text("import time\n" + task)
    first, _ = block(README, "sh", "grapevine peer").replace("203.0.113.5:7000", address := free_address()).splitlines()
    first = f". .venv/bin/activate\nunset GRAPEVINE_SAVE\nexec {first.replace('--max-epochs 5', '--max-epochs 5000')}"
    with ExitStack() as running:

        def begin(script: str, sign: str) -> tuple[subprocess.Popen[str], str]:
            running.callback((process := running.enter_context(start(script, folder))).kill)
            assert process.stdout is not None
            return process, "".join(takewhile(lambda line: sign not in line, process.stdout))

        def output_of(command: str) -> str:
            return start(f". .venv/bin/activate\n{command}", folder).communicate(timeout=MAX_SECONDS)[0]

        host, log = begin(first, ", training")
        (line,) = re.findall(
            rf"grapevine join {address}/(\S+ .+)", output_of(re.findall("grapevine invite .+", log)[0])
        )
        friend, _ = begin(
            f". .venv/bin/activate\nunset GRAPEVINE_SAVE\nexec grapevine join {address}/{line}",
            "with the model of peer 0",
        )
        assert host.stdout is not None
        assert any("peer 1 has joined" in each for each in host.stdout)
        host.kill()
        host, second_log = begin(first, "ready, training")
        assert "with the model of peer 1" in second_log
        assert "ended run" in output_of(f"grapevine evict {address}/{line.split()[0]} --all")
        ends = [each.communicate(timeout=MAX_SECONDS)[0] for each in (host, friend)]

    assert [host.returncode, friend.returncode] == [0, 0], ends
    assert line.split()[0] not in log + second_log + "".join(ends)
    of_host, of_friend = (load_file(path) for path in folder.glob("*.safetensors"))
    assert all(of_host[name].equal(of_friend[name]) for name in of_host), (second_log, ends)


def test_every_option_in_the_documentation_exists() -> None:
    from typer.main import get_command

    from grapevine.cli.app import app

    commands = get_command(app).commands.values()  # type: ignore[attr-defined]
    known = {"--help", "--detach", "--wait", "--hidden"} | {
        option for command in commands for each in command.params for option in (*each.opts, *each.secondary_opts)
    }
    known |= {"--nodes", "--ntasks-per-node", "--from-file", "--filename"}  # of srun and kubectl
    for source in (
        "bench/race.py",
        "bench/agreement.py",
        "bench/costs.py",
        "bench/language_model.py",
        "bench/public_scripts.py",
        "bench/soak.py",
        "bench/support/tables.py",
        "examples/sites.py",
    ):
        known |= set(re.findall(r'"(--[a-z-]+)"', (ROOT / source).read_text()))
    for document in ("README.md", *(f"docs/{page}" for page in PAGES)):
        named = set(re.findall(r"(?<![\w-])--[a-z-]+[a-z]", re.sub(r"<!--.*?-->", "", (ROOT / document).read_text())))
        assert named <= known, document


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("words", [c for c in COMMANDS if c[0] == "up" and "circle:Circle" not in c], ids=" ".join)
def test_the_cluster_examples_run(
    words: list[str], grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To save time, each example trains for only three rounds. If it does not set the number of peers, it has only four."""
    monkeypatch.chdir(tmp_path)
    done = grapevine(*words, *(() if "--peers" in words else ("--peers", "4")), "--max-rounds", "3")
    assert (done.code, done.err) == (0, "")
    assert "wall time" in done.out


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.timeout(400)
def test_make_run_compares_non_blocking_gossip_with_a_barrier(folder: Path) -> None:
    done = start(f"GRAPEVINE_TARGET_LOSS=2 make -f '{ROOT}/Makefile' -o .venv/run-ready run", folder)
    output, _ = done.communicate(timeout=2 * MAX_SECONDS)
    assert done.returncode == 0, output
    assert re.findall(r"dpsgd on a ring, ([\w-]+)", output) == ["non-blocking", "blocking"]
    assert "s with a barrier (speedup" in output


def test_the_table_of_default_algorithms_is_right() -> None:
    tables = runpy.run_path(str(ROOT / "bench/pages/plan_tables.py"))
    assert tables["PAGE"].read_text() == tables["page"](), "run `make options`"


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", [c for c in COMMANDS if c[0] in ("plan", "init", "simulate", "compare")], ids=" ".join
)
def test_the_examples_without_peers_run(
    words: list[str], grapevine: Grapevine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tests the examples that start no real peers. To save time, each simulated training ends after three rounds."""
    monkeypatch.chdir(tmp_path)
    done = grapevine(*words, *(["--max-rounds", "3"] if words[0] in ("simulate", "compare") else []))
    assert done.code == 0, done.err


@pytest.mark.parametrize("words", [c for c in COMMANDS if c[0] in ("status", "top")], ids=" ".join)
def test_the_examples_that_need_a_running_peer_report_a_missing_one(words: list[str], grapevine: Grapevine) -> None:
    done = grapevine(*[word.replace("HOST:PORT", "127.0.0.1:1") for word in words])
    assert done.code == 4, done.err
    assert "Traceback" not in done.err


def test_servers_in_the_documentation_accept_only_this_machine() -> None:
    """By default, Prometheus listens at all addresses, and gives the metrics to everybody."""
    pages = "\n".join(page.read_text() for page in (ROOT / "docs").rglob("*.md")).replace("\\\n", "")
    commands = re.findall(r"^prometheus .*", pages, re.MULTILINE)
    assert commands
    assert all("--web.listen-address=127.0.0.1:" in command for command in commands)
