"""A laptop and three hosts in network namespaces, with real daemons of OpenSSH or Slurm. This needs root."""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import torch
from support import slow_links

from grapevine.scripts.launch.ssh.messages import SILENT_SECONDS
from tests.scripts.launch.ssh.fork_server import PROXY_SITE

PATIENCE_SECONDS: Final = 240.0
ROOT: Final = Path(__file__).parents[4]
GUIDE: Final = "".join(
    (ROOT / "docs" / page).read_text() for page in ("scripts/start-a-cluster.md", "guides/restarts.md")
)
NAMES: Final = ("laptop", "alice", "bob", "carol")


def guide_commands(containing: str) -> str:
    (found,) = [text for text in re.findall(r"```sh\n(.+?)```", GUIDE, re.DOTALL) if containing in text]
    return str(found)


def wait_until(condition: Callable[[], object], describe: Callable[[], object] = str) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < end, describe()
        time.sleep(0.05)


class Command:
    """A shell command. out, err: what it has printed so far."""

    def __init__(self, words: list[str], folder: Path, log: Path, variables: dict[str, str]) -> None:
        self._logs = log.with_suffix(".out"), log.with_suffix(".err")
        with self._logs[0].open("w") as out, self._logs[1].open("w") as err:
            self.process = subprocess.Popen(
                words,
                cwd=folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )

    @property
    def out(self) -> str:
        return self._logs[0].read_text()

    @property
    def err(self) -> str:
        return self._logs[1].read_text()

    def wait_for(self, pattern: str) -> None:
        def is_there() -> bool:
            is_running = self.process.poll() is None
            found = re.search(pattern, self.out + self.err)
            assert found or is_running, self.out + self.err
            return bool(found)

        wait_until(is_there, lambda: self.out + self.err)

    def finish(self, code: int = 0) -> Command:
        wait_until(lambda: self.process.poll() is not None, lambda: self.out + self.err)
        assert self.process.returncode == code, self.out + self.err
        return self

    def kill(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Lab:
    """project: the user's folder, with train.py. Each machine has its own home folder, with its TMPDIR in it.
    fork_server: the address of the server that runs the daemons and workers of ssh hosts. None: they are new interpreters."""

    def __init__(self, folder: Path, prefixes: list[list[str]], stack: ExitStack) -> None:
        self.folder, self.project = folder, folder / "user" / "my project"
        self._prefixes, self._stack, self._count = dict(zip(NAMES, prefixes, strict=True)), stack, 0
        self.fork_server: Path | None = None
        self.project.mkdir(parents=True)
        (self.project / "train.py").write_bytes((ROOT / "tests/scripts/programs/cluster_train.py").read_bytes())
        (folder / "bin").mkdir()
        for name in NAMES:
            (self.home(name) / "tmp").mkdir(parents=True)
        self.variables = {
            **os.environ,
            "PATH": f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
        }
        stack.callback(self._kill_all)

    def home(self, name: str) -> Path:
        return self.folder / name

    def address(self, name: str) -> str:
        return slow_links.address(NAMES.index(name))

    def start(self, script: str, on: str = "laptop") -> Command:
        self._count += 1
        words = [*self._prefixes[on], "sh", "-ec", script]
        command = Command(words, self.project, self.folder / f"command-{self._count}", self.variables)
        self._stack.callback(command.kill)
        return command

    def processes(self, name: str, containing: str = "") -> dict[int, str]:
        """Return the command lines of the processes in the namespace of a machine, by their ids."""
        found = {}
        for pid in subprocess.check_output(["ip", "netns", "pids", self._prefixes[name][-1]], text=True).split():
            with suppress(OSError):
                if containing in (line := Path("/proc", pid, "cmdline").read_text()) and line:
                    found[int(pid)] = line
        return found

    def kill(self, name: str, containing: str = "", sign: int = signal.SIGKILL) -> None:
        for pid in self.processes(name, containing):
            with suppress(ProcessLookupError):
                os.kill(pid, sign)

    def _kill_all(self) -> None:
        for name in NAMES:
            self.kill(name)

    def leftovers(self) -> list[object]:
        """Return the processes and the files of Grapevine on the hosts.

        The command does not wait for an agent that is still starting. That one has no script, and removes its folders by itself."""
        end = time.monotonic() + SILENT_SECONDS / 2
        while (
            (found := self._on_hosts())
            and any("grapevine.scripts.launch.ssh" in str(each) for each in found)
            and all(
                isinstance(each, Path) or re.search("grapevine.scripts.launch.ssh|\0guard\0|^rm\0", str(each))
                for each in found
            )
            and time.monotonic() < end
        ):
            time.sleep(0.1)
        return found

    def _on_hosts(self) -> list[object]:
        return [
            each
            for name in NAMES[1:]
            for each in (*self.processes(name, "grapevine").values(), *_named_grapevine(self.home(name)))
        ]

    def start_sshd(self, *, shares_folder: bool = False, hidden: Sequence[str] = (), settings: str = "") -> None:
        """The names of the hosts are only aliases in the laptop's configuration. hidden: folders that are empty on the hosts.
        settings: more lines for sshd_config."""
        key, config = self.folder / "key", self.folder / "ssh_config"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        known = self.folder / "known_hosts"
        known.write_text(f"* {key.with_suffix('.pub').read_text()}")
        aliases = "".join(f"Host {name}\n HostName {self.address(name)}\n" for name in NAMES[1:])
        config.write_text(
            f"IdentityFile {key}\nIdentitiesOnly yes\nIdentityAgent none\nUserKnownHostsFile {known}\n{aliases}"
        )
        (ssh := self.folder / "bin/ssh").write_text(f'#!/bin/sh\nexec /usr/bin/ssh -F {config} "$@"\n')
        ssh.chmod(0o755)
        for name in NAMES[1:]:
            home = self.home(name)
            (home / ".bashrc").write_text("echo Welcome\n")
            forked = f":{PROXY_SITE} TEST_FORK_SERVER={self.fork_server}" if self.fork_server else ""
            (home / "sshd_config").write_text(
                f"ListenAddress {self.address(name)}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile none\n"
                f"SetEnv HOME={home} TMPDIR={home}/tmp PYTHONPATH={home}/modules{forked} OMP_NUM_THREADS=1\n{settings}\n"
            )
            empty = [*hidden, *[str(self.project.parent)] * (not shares_folder)]
            hide = "\n".join(f"mount -t tmpfs none {shlex.quote(each)}" for each in empty)
            script = f"cd /\n{hide}\nmount -t tmpfs none /run\nmkdir /run/sshd\nexec /usr/sbin/sshd -De -f {home}/sshd_config"
            self.start(script, on=name).wait_for("Server listening")

    def accept_only_ssh(self, *names: str) -> None:
        for name in names:
            self.start(
                f"iptables -A INPUT -i {slow_links.INTERFACE} -p tcp --syn ! --dport 22 -j DROP", on=name
            ).finish()

    def start_slurm(self) -> None:
        """The nodes are node1 to node3. Only Slurm knows their addresses."""
        state = self.folder / "slurm"
        state.mkdir()
        nodes = "".join(
            f"NodeName=node{i} NodeHostname=node{i} NodeAddr={self.address(NAMES[i])} CPUs=2\n" for i in (1, 2, 3)
        )
        (state / "slurm.conf").write_text(
            f"ClusterName=lab\nSlurmctldHost=laptop({self.address('laptop')})\nSlurmUser=root\nAuthType=auth/none\nCredType=cred/none\n"
            f"StateSaveLocation={state}\nSlurmdSpoolDir={state}/%n\nSlurmctldPidFile={state}/pid\nSlurmdPidFile={state}/%n.pid\n"
            "ProctrackType=proctrack/linuxproc\nSlurmdParameters=config_overrides\nMailProg=/bin/true\n"
            "LaunchParameters=use_interactive_step\n"
            f"{nodes}PartitionName=all Nodes=ALL Default=YES\n"
        )
        (state / "cgroup.conf").write_text(
            "CgroupPlugin=cgroup/v1\n"
        )  # else slurmd looks for cgroups, which it does not use
        self.variables |= {"SLURM_CONF": str(state / "slurm.conf"), "XDG_STATE_HOME": str(self.folder / "state")}
        self.start("exec unshare --uts sh -c 'hostname laptop; exec slurmctld -D'").wait_for("Running as primary")
        for i in (1, 2, 3):
            (state / f"node{i}").mkdir()
            self.start(f"exec slurmd -D -N node{i}", on=NAMES[i]).wait_for("slurmd started")


@contextmanager
def laboratory(folder: Path) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(folder, stack.enter_context(slow_links.hosts(len(NAMES), 1000)), stack)


class Expected:
    """What `python train.py --epochs 3` prints and writes."""

    def __init__(self, folder: Path) -> None:
        words = [sys.executable, str(ROOT / "tests/scripts/programs/cluster_train.py"), "--epochs", "3"]
        self.out = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=True).stdout
        self._folder = folder

    def check(self, command: Command, project: Path) -> None:
        assert command.out.splitlines()[1:] == self.out.splitlines()[1:], command.err
        assert re.findall(r"progress (\d+)", command.err) == [*map(str, range(30))], command.err
        self.check_files(project)

    def check_files(self, project: Path) -> None:
        for name in ("out/early.pt", "out/model.pt"):
            torch.testing.assert_close(torch.load(project / name), torch.load(self._folder / name))
        assert sorted(os.listdir(project / "out")) == ["early.pt", "model.pt"]


def _named_grapevine(home: Path) -> list[Path]:
    """Unlike `rglob`, `os.walk` accepts that a folder is deleted meanwhile."""
    found = (Path(folder, name) for folder, folders, files in os.walk(home) for name in (*folders, *files))
    return [path for path in found if "grapevine" in path.name]
