"""An input beyond a limit gets one short sentence, through every way in. Large inputs within the limits are accepted."""

import random
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from grapevine.options.config import OPTIONS, options_in
from grapevine.options.interfaces import RUN
from grapevine.options.scenario import load_scenario
from grapevine.options.scripts import read_options
from grapevine.options.sources import load
from grapevine.scripts.launch.ssh.hosts import parse_hosts
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.sites.core.daemon_process import start_daemon
from grapevine.system.text_file import parse_toml
from grapevine_topology import build, build_varying
from tests.conftest import Grapevine


def check_refused(call: Callable[..., object], *arguments: object, match: str = "at most") -> None:
    with pytest.raises((ValueError, ClusterError), match=match) as raised:
        call(*arguments)
    assert len(str(raised.value)) < 300
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("seed", range(20))
def test_any_oversized_option_is_refused(seed: int, tmp_path: Path) -> None:
    draw = random.Random(seed)
    name, size = draw.choice(OPTIONS), draw.randint(300, 5000)
    text = draw.choice(["x" * (100_000 + size), "[" * size + "]" * size, "9" * size])
    (file := tmp_path / "run.toml").write_text(f'{name} = "{text}"')
    check_refused(load, {name: text}, {})
    check_refused(load, {}, {f"GRAPEVINE_{name.upper()}": text})
    check_refused(load, {}, {}, file)
    check_refused(read_options, {draw.choice(options_in(RUN)): text})
    check_refused(read_options, {}, file)
    check_refused(start_daemon, "grapevine.sites.daemon.site_daemon", [["127.0.0.1:1"], None, {name: text}])


@pytest.mark.parametrize("seed", range(10))
def test_a_nested_or_long_file_is_refused(seed: int, tmp_path: Path) -> None:
    size = random.Random(seed).randint(21, 20_000)
    key = ".".join(["a", '"b"'] * size)
    texts = [
        f"a = {'[' * size}{']' * size}",
        f"a = {'{b=' * size}1{'}' * size}",
        f"{key} = 1",
        f"[{key}]",
        "#" * 1_000_001,
    ]
    (file := tmp_path / "run.toml").write_text(texts[seed % len(texts)])
    check_refused(load, {}, {}, file)
    check_refused(load_scenario, str(file), 4)


def test_strings_comments_and_numbers_are_not_nesting() -> None:
    deep = "[{." * 50
    text = f'# {deep}\na = "\\"{deep}"\nb = \'{deep}\'\nc = \'\'\'\n{deep}\'\'\'\nd = """\n{deep}"""\ne = {[[0.5] * 50] * 50}'
    assert parse_toml(text) == tomllib.loads(text)


def test_a_python_value_that_has_no_text_is_refused() -> None:
    nested: list[object] = []
    for _ in range(100_000):
        nested = [nested]
    for value in (nested, 10**5000):
        check_refused(
            start_daemon,
            "grapevine.sites.daemon.site_daemon",
            [["127.0.0.1:1"], None, {"seed": value}],
            match="too large",
        )


def test_graphs_and_lists_of_hosts_are_refused_before_they_are_built() -> None:
    check_refused(build, "complete", 1415)
    check_refused(lambda: build("random-regular", 10_000, degree=5000))
    check_refused(lambda: build("erdos-renyi", 10_000, probability=0.5))
    check_refused(lambda: build("geometric", 10_000, radius=1e300))
    check_refused(lambda: build_varying("base", 10_000, k=9999))
    for hosts in ("a[1-9999],b[1-9999]", "a[1-9999]\nb[1-9999]", "a slots=99999", "a" * 300, "a" + "[1-9999]" * 99):
        check_refused(parse_hosts, hosts, match="at most|more than")


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "simulate --peers 10001",
        "simulate --peers 5000",
        "simulate --batch-size 10000001",
        "simulate --chunks 10001",
        "simulate --local-steps 1000001",
        "simulate --save LONG",
        "up --peers 1001 --topology ring",
        "up --run LONG",
        "up --config LONG",
        f"up --checkpoint {'a/' * 2000}",
        "compare --seeds 10001",
        "compare --out LONG",
        "plan --rounds 10001",
        "run --local 1001 --topology ring train.py",
        "run --log-dir LONG train.py",
        "export LONG",
    ],
    ids=lambda line: line[:30],
)
def test_a_command_ends_with_code_2(line: str, grapevine: Grapevine) -> None:
    done = grapevine(*line.replace("LONG", "m" * 300).split())
    assert (done.code, len(done.err.splitlines())) == (2, 1)


def test_large_runs_are_within_the_limits() -> None:
    addresses = [f"node-{peer}.cluster.example.org:7000" for peer in range(1000)]
    options = {"peers": 1000, "addresses": addresses, "run": "r" * 200, "save": "folder/" * 500 + "m" * 200}
    assert load(options, {}).topology == "complete"
    assert load({"peers": 10_000, "algorithm": "dpsgd"}, {}).peers == 10_000
