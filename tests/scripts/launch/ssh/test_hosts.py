"""Tests the lists of hosts, the options of `--hosts`, and the search for Python."""

import asyncio
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from grapevine.channel.variables import CLUSTER, FIRST
from grapevine.options.scripts import read_options
from grapevine.scripts.launch.ssh.attempt import Attempt
from grapevine.scripts.launch.ssh.hosts import Host, parse_hosts, read_hostfile
from grapevine.scripts.launch.ssh.job import Job
from grapevine.scripts.launch.ssh.launcher import Launcher
from grapevine.scripts.launch.ssh.messages import Ready, Start
from grapevine.scripts.launch.ssh.pythons import agent_search
from grapevine.scripts.launch.ssh.supervisor import Supervisor
from tests.conftest import Grapevine


def test_the_hostfiles_of_deepspeed_and_mpi_are_understood(tmp_path: Path) -> None:
    (path := tmp_path / "hostfile").write_text("# ours\na slots=4\n\nme@b:2 # old\nc\nd\nd\ne slots=1 max_slots=8\n")
    assert read_hostfile(path) == [Host("a", 4), Host("me@b", 2), Host("c"), Host("d", 2), Host("e", 1)]
    assert parse_hosts("a, fd00::2,b:3") == [Host("a"), Host("fd00::2"), Host("b", 3)]


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("a,b, c,", [Host("a"), Host("b"), Host("c")]),
        ("a\ngate/b\n", [Host("a"), Host("gate/b")]),
        ("me@n[09-10,3]:2,x", [Host("me@n09", 2), Host("me@n10", 2), Host("me@n3", 2), Host("x")]),
        ("n[1-2] slots=22", [Host("n1", 22), Host("n2", 22)]),
        ("ssh://a,ssh://me@b:22 slots=2", [Host("ssh://a"), Host("ssh://me@b:22", 2)]),
        ("[fd00::2]:4,me@fd00::1:22", [Host("fd00::2", 4), Host("me@fd00::1:22")]),
    ],
)
def test_the_option_and_the_file_have_the_same_forms(text: str, hosts: list[Host], tmp_path: Path) -> None:
    (path := tmp_path / "hostfile").write_text(text)
    assert parse_hosts(text) == read_hostfile(path) == hosts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("--hosts ,", "--hosts: there is no host"),
        ("--hosts a:0", "'a:0' is not a host"),
        ("--hosts a,-v", "'-v' is not a host"),
        ("--hosts a:22", "write ssh://a:22 for the ssh port"),
        ("--hosts [::1]:7000", "7000 looks like a port"),
        *(
            (f"--hosts {each}", "is not a host")
            for each in ("a:22:4", "n[1-3", "n[a-c]", "n{1..3}", "a;b", "tcp://a:1")
        ),
        ("--hosts n[3-1]", "the range 3-1 is empty"),
        ("--hosts n[1-9999999999]", "has more than"),
        ("--hosts /bin/sh", "write --hostfile /bin/sh"),
        ("--hostfile absent", "can't read absent"),
        ("--hosts a --hostfile b", "use either this option or --hosts"),
        ("--hosts a --join 127.0.0.1:1", "the hosts find each other"),
        ("--hosts a --copy absent", "--copy: there is no file or folder absent"),
        ("--hosts a --env ABSENT_VARIABLE", "write NAME=VALUE"),
        ("--copy .", "--copy: this option needs --hosts"),
        ("--install", "--install: this option needs --hosts"),
        ("--hosts a --requirements absent", "--requirements: can't read absent"),
        ("--port 7000", "--port: this option needs --hosts"),
    ],
)
def test_a_wrong_option_causes_one_line(
    words: str, sentence: str, grapevine: Grapevine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "")  # no ssh starts, even if a check fails
    done = grapevine("run", *words.split(), __file__)
    (line,) = done.err.splitlines()
    assert done.code == 2
    assert sentence in line


@pytest.fixture
def jobs(monkeypatch: pytest.MonkeyPatch) -> list[Job]:
    """Record what `grapevine run` would start on the hosts."""
    found: list[Job] = []

    async def launch(job: Job) -> int:
        found.append(job)
        return 0

    monkeypatch.setattr("grapevine.scripts.launch.ssh.launcher.launch_on_hosts", launch)
    return found


def test_the_hosts_get_the_values_of_the_config_file_and_the_graph(
    grapevine: Grapevine, jobs: list[Job], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (graph := Path.cwd() / "graph.json").touch()
    Path("t.py").touch()
    Path("run.toml").write_text(f"algorithm = 'matcha'\nbudget = 0.3\ntopology = '{graph}'\npeers = 8\nlr = 0.1")
    assert grapevine("run", "--hosts", "a,b", "--config", "run.toml", "t.py").code == 0
    (job,) = jobs
    assert job.words == ["--algorithm=matcha", "--budget=0.3", "--topology=graph.json", "t.py"]
    assert job.named == [graph]


async def test_all_starts_of_a_gossip_run_have_the_same_size_with_a_slot_for_an_absent_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("grapevine.scripts.launch.ssh.network.tunnels.Tunnels.open", AsyncMock(return_value=""))
    hosts, starts = [Host("a", 40), Host("b")], list[Start]()
    job = Job(hosts, None, [], "", 1, [], [], {}, None, None, read_options({"topology": "ring"}))
    supervisor = Supervisor(job, cast(Any, SimpleNamespace(follow=id, notify=id)))
    connection: Any = SimpleNamespace(closed=asyncio.Future(), post=starts.append)
    first, second = (Ready("", True, True, 4, [f"{host.name}:1"], "") for host in hosts)
    supervisor._states[hosts[1]] = "lost"
    await supervisor._survey({hosts[0]: (connection, first)})
    supervisor._start(hosts[0], connection, first, is_late=False)
    supervisor._start(hosts[1], connection, second, is_late=True)
    supervisor._start(hosts[0], connection, first, is_late=True)
    assert [[word for word in each.words if "peers" in word or "--local" in word] for each in starts] == [
        ["--local=40", "--peers=41", "--min-peers=40"],
        ["--peers=41"],
        ["--local=40", "--peers=41"],
    ]
    assert [each.variables[FIRST] for each in starts] == ["0", "40", "0"]


async def test_a_late_host_with_several_gpus_repeats_no_number_of_another_one() -> None:
    hosts, starts = [Host("late"), Host("b")], list[Start]()
    job = Job(hosts, None, [], "", 1, [], [], {}, None, None, read_options({}))
    supervisor = Supervisor(job, cast(Any, SimpleNamespace(follow=id, notify=id)))
    connection: Any = SimpleNamespace(closed=asyncio.Future(), post=starts.append)
    for host in (hosts[1], hosts[0], hosts[1]):
        supervisor._start(host, connection, Ready("", True, True, 4, [f"{host.name}:1"], ""), is_late=bool(starts))
    assert [each.variables[FIRST] for each in starts] == ["1", "5", "1"]


async def test_the_wait_for_a_host_in_a_shared_folder_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("END_SECONDS", "LEVEL_SECONDS"):
        monkeypatch.setattr(f"grapevine.scripts.launch.ssh.launcher.{name}", 0.0)
    job = Job([Host("a"), Host("b")], None, [], "", 1, [], [], {}, None, None, read_options({}))
    launcher = Launcher(job, cast(Any, SimpleNamespace(notify=id)))
    connection: Any = SimpleNamespace(closed=asyncio.Future())
    ready = Ready("", True, True, 0, [], "")
    launcher.hosts.attempts = [Attempt(name, connection, ready, begins=False, is_late=False) for name in "ab"]
    ended, stuck = launcher.hosts.attempts
    ended.ended.set_result(0)
    stuck.peer = "1"
    await asyncio.wait_for(launcher._wait_for_scripts(), 60)
    assert stuck.is_running


async def test_the_hosts_keep_the_checkpoints_of_their_gossip_peers(tmp_path: Path) -> None:
    """The folder of a host that shares it with this machine has only the checkpoints of its own peers."""
    hosts, posted, notices = [Host("a"), Host("b")], list[object](), list[str]()
    job = Job(hosts, None, [], "", 1, [], [], {}, tmp_path, None, read_options({"topology": "ring"}))
    launcher = Launcher(job, cast(Any, SimpleNamespace(notify=notices.append)))
    connection: Any = SimpleNamespace(closed=asyncio.Future(), post=posted.append)
    for host in hosts:
        attempt = Attempt(
            host.name, connection, Ready("", True, host.name == "a", 0, [], ""), begins=True, is_late=False
        )
        attempt.ended.set_result(0)
        launcher.hosts.attempts.append(attempt)
    await launcher._bring_checkpoints()
    assert not posted
    assert "checkpoints of b stay there" in notices[0]


def test_the_hosts_get_all_other_options(
    grapevine: Grapevine, jobs: list[Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(Path(__file__).parent)
    options = "--hosts a,b:4 --local 2 --preset wan --full-precision --metrics-port -1 --checkpoint saved --checkpoint-every 0"
    assert (
        grapevine("run", *options.split(), "--trusted-network", "--torchrun", __file__, "--hosts", "two words").code
        == 0
    )
    (job,) = jobs
    assert job.hosts == [Host("a", 2), Host("b", 2)]
    assert job.checkpoints == Path.cwd() / "saved"
    assert job.words == [
        *("--checkpoint-every=0.0", "--metrics-port=-1", "--preset=wan", "--torchrun"),
        *("--full-precision", "--trusted-network", "test_hosts.py", "--hosts", "two words"),
    ]


def test_a_python_that_only_a_login_shell_has_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, script in (
        ("python3", "exit 1"),
        ("venv/python3", 'echo "$@"'),
        ("shell", f"echo {tmp_path}/venv/python3"),
    ):
        (path := tmp_path / name).parent.mkdir(exist_ok=True)
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
    monkeypatch.setattr("sys.executable", "/absent/python")
    variables = {"PATH": f"{tmp_path}:/usr/bin:/bin", "SHELL": str(tmp_path / "shell")}
    assert "ssh.agent" in subprocess.check_output(["sh"], input=agent_search([]).script, env=variables, text=True)


async def test_a_host_that_starts_again_keeps_the_name_of_its_cluster() -> None:
    """It joins at another host. In a shared folder, it must still not write the results at the same time as that one."""
    hosts, starts = [Host("a"), Host("b")], list[Start]()
    job = Job(hosts, None, [], "", 1, [], [], {}, None, None, read_options({}))
    supervisor = Supervisor(job, cast(Any, SimpleNamespace(follow=id, notify=id)))
    connection: Any = SimpleNamespace(closed=asyncio.Future(), post=starts.append)
    for number, host in enumerate([*hosts, hosts[0]]):
        if number == 2:
            del supervisor.attempts[0]
        supervisor._start(host, connection, Ready("", True, True, 0, [f"{host.name}:1"], ""), is_late=number == 2)
    assert [each.words[0] for each in starts] == ["--join=a:1", "--join=a:1", "--join=b:1"]
    assert {each.variables[CLUSTER] for each in starts} == {"a:1"}
