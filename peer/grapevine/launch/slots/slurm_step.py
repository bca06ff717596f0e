"""Derives the rank, the size, the addresses and the secret of a cluster from the step of a Slurm job, for scripts and tasks."""

import os
import re
import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.launch.addresses import address_to_listen_at, own_host
from grapevine.launch.node_lists import expand
from grapevine.security.secret import create_secret, state_folder
from grapevine.system.address import Address
from grapevine.system.exit_codes import ConfigError, Fatal
from grapevine.system.limits import MAX_PEERS

#: Variables to hide, because they make Lightning and many scripts start DDP or skip writing files. SLURM_JOB_ID and CPU counts are kept.
RANKS: Final = re.compile(
    r"SLURM_(PROCID|LOCALID|NODEID|GTIDS|NTASKS.*|NPROCS|NNODES|JOB_NUM_NODES|(STEP_)?TASKS_PER_NODE|STEP_NUM_(TASKS|NODES))|PMIX?_.*"
)
#: With one of these variables, Slurm gives each task its own GPUs.
BOUND: Final = ("SLURM_GPUS_PER_TASK", "SLURM_NTASKS_PER_GPU")
#: The number of the step in which `salloc` starts a shell on a node.
INTERACTIVE_STEP: Final = str(0xFFFFFFFA)
#: The ports of steps. They are below those that Linux gives to outgoing connections.
PORTS: Final = range(20000, 32000)
#: The secrets of killed jobs are deleted after this many seconds.
KEPT_SECONDS: Final = 30 * 24 * 3600
#: A network file system may show a new file only after this many seconds.
VISIBLE_SECONDS: Final = 60.0


class Step(NamedTuple):
    """A Slurm job step, as seen by one of its tasks.

    Attributes:
        number: The step's id.
        restarts: How often the job was requeued.
        task: This task's global rank.
        local: This task's rank on its node.
        num_local: The number of tasks on its node.
    """

    job: int
    number: int
    restarts: int
    nodes: list[str]
    task: int
    num_tasks: int
    local: int
    num_local: int
    has_own_gpus: bool

    @property
    def port(self) -> int:
        """The rendezvous port. It differs between jobs that share a node, and between concurrent steps."""
        return PORTS[(self.job * 7 + self.number * 1009 + self.restarts * 101) % len(PORTS)]

    def gpus(self, visible: tuple[str, ...]) -> tuple[str, ...]:
        """Return the GPUs of this task. Tasks that see the same ones split them among themselves."""
        if self.has_own_gpus or not visible:
            return visible
        return visible[self.local :: self.num_local] or (visible[self.local % len(visible)],)

    def addresses(self, port: int) -> list[str]:
        """Return the addresses of the first nodes. The first one begins the run."""
        first, *others = (f"{_host(node)}:{port}" for node in self.nodes[:3])
        if others and address_to_listen_at(first) != first:
            # The name resolves to loopback on this node only. A second task on this node would advertise that address to other nodes.
            with suppress(Fatal):
                first = str(Address(own_host(others[0]), port))
        return [first, *others]

    @property
    def secret_file(self) -> Path:
        return state_folder() / "slurm" / f"{self.job}.{self.number}.{self.restarts}"


def find_step(variables: Mapping[str, str]) -> Step | None:
    """Return this process's job step, or None if srun did not start it or only started its shell. Raise ConfigError."""
    if "SLURM_STEP_NODELIST" not in variables or _is_typed(variables):
        return None
    try:
        counts = _tasks_per_node(variables["SLURM_STEP_TASKS_PER_NODE"])
        binding = variables.get("SLURM_GPU_BIND", "") + variables.get("SLURM_TRES_BIND", "")
        return Step(
            int(variables["SLURM_JOB_ID"]),
            int(variables["SLURM_STEP_ID"]),
            int(variables.get("SLURM_RESTART_COUNT", 0)),
            expand(variables["SLURM_STEP_NODELIST"]),
            int(variables["SLURM_PROCID"]),
            sum(counts),
            int(variables["SLURM_LOCALID"]),
            counts[int(variables["SLURM_NODEID"])],
            any(name in variables for name in BOUND) or bool(re.search("per_task|single|map_gpu|mask_gpu", binding)),
        )
    except (KeyError, ValueError, IndexError) as error:
        raise ConfigError(
            f"the variables of Slurm are incomplete ({error!r}); name the cluster with --join, or for a task with --peer"
        ) from None


def _tasks_per_node(text: str) -> list[int]:
    """Expand a list such as `2(x3),1`. Raise ConfigError if it has too many tasks."""
    counts: list[int] = []
    total = 0
    for count, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", text):
        num_nodes = int(times or 1)
        total += max(int(count), 1) * num_nodes
        if total > MAX_PEERS:
            raise ConfigError(f"SLURM_STEP_TASKS_PER_NODE: a step may have at most {MAX_PEERS} tasks; lower --ntasks")
        counts += [int(count)] * num_nodes
    return counts


def _is_typed(variables: Mapping[str, str]) -> bool:
    """Return whether the shell of `salloc` or `srun --pty` has started this process, so that no other task runs the same command.

    The tasks of an srun in that shell inherit SLURM_PTY_PORT, but not its terminal. A shell gives each command a new process group."""
    if variables.get("SLURM_STEP_ID") == INTERACTIVE_STEP:
        return True
    if "SLURM_PTY_PORT" not in variables or variables.get("SLURM_TASK_PID") == str(os.getpgrp()):
        return False
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY))
    except OSError:
        return False
    return True


def _host(node: str) -> str:
    """Return the name of a node, or its NodeAddr if only Slurm knows this name."""
    with suppress(OSError):
        socket.getaddrinfo(node, None)
        return node
    with suppress(OSError, subprocess.SubprocessError):
        shown = subprocess.check_output(["scontrol", "show", "node", node], text=True, timeout=30)
        if found := re.search(r"NodeAddr=(\S+)", shown):
            return f"[{found[1]}]" if ":" in found[1] else found[1]
    return node


def hide_ranks() -> None:
    """Remove Slurm's rank variables, so that the user's code runs as a single process."""
    for name in list(filter(RANKS.fullmatch, os.environ)):
        del os.environ[name]


def create_step_secret(step: Step) -> Path:
    """Return the file with the secret of a step. Whichever task comes first creates it. Raise ConfigError."""
    try:
        path = step.secret_file
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        for old in path.parent.iterdir():
            with suppress(OSError):
                if old.stat().st_mtime < time.time() - KEPT_SECONDS:
                    old.unlink()
        create_secret(path)
    except OSError as error:
        raise ConfigError(f"can't write {error.filename}: {error.strerror}; set a secret with --secret-file") from None
    until = time.monotonic() + VISIBLE_SECONDS
    while not (path.exists() and path.stat().st_size) and time.monotonic() < until:
        time.sleep(0.1)
    return path
