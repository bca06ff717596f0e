"""`grapevine run` on hosts that ssh reaches, and in the tasks of a Slurm job: the options of these places, and their checks."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from grapevine.launch import slurm
from grapevine.launch.door import SLOTS
from grapevine.launch.gpus import find_gpus
from grapevine.launch.ssh.folder import MAX_MEGABYTES
from grapevine.launch.ssh.hosts import parse_hosts, read_hostfile
from grapevine.launch.ssh.job import PORT, Job
from grapevine.launch.ssh.launcher import launch_on_hosts
from grapevine.options.request import ClusterRequest
from grapevine.security.keyring import find_keyring, new_keyring
from grapevine.sharing.channel import CLUSTER
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError

Hosts = Annotated[
    str | None,
    typer.Option(
        "--hosts",
        metavar="HOST,...",
        help="Run the script on these hosts through ssh. HOST:4 starts four processes there",
    ),
]
Hostfile = Annotated[
    Path | None,
    typer.Option(
        "--hostfile",
        metavar="FILE",
        help="Like --hosts, with one line for each host, as in DeepSpeed and MPI: HOST slots=4",
    ),
]
Python = Annotated[
    list[str] | None,
    typer.Option(
        "--python",
        metavar="PATH",
        help="The Python on the hosts; if repeated, each takes the first that has Grapevine (default: the same as here, or their python3)",
    ),
]
Copy = Annotated[
    list[Path] | None,
    typer.Option(
        "--copy",
        metavar="PATH",
        help=f"Copy this file or folder to the hosts too, even if git ignores it or it exceeds {MAX_MEGABYTES} MB; may be repeated",
    ),
]
Env = Annotated[
    list[str] | None,
    typer.Option(
        "--env",
        metavar="NAME[=VALUE]",
        help="Set an environment variable on the hosts, by default to its value here; may be repeated",
    ),
]
Port = Annotated[
    int | None,
    typer.Option(
        "--port",
        min=1,
        max=65535,
        help=f"With --hosts or Slurm, the port on which the machines listen (default: {PORT}, or one from the number of the job)",
    ),
]

ONLY_WITH_HOSTS: Final = ("python", "copy", "env")
#: The launcher handles these parameters. The hosts get all others as they are.
OF_LAUNCHER: Final = (*ONLY_WITH_HOSTS, "hosts", "hostfile", "port", "local", "log_dir", "checkpoint", "secret_file")


def check_place(given: Mapping[str, Any], *, has_hosts: bool, has_tasks: bool) -> None:
    """Raise ConfigError if an option has no meaning in this place. given: the parameters of `run`."""
    if given["hosts"] is not None and given["hostfile"] is not None:
        raise ConfigError("--hostfile: use either this option or --hosts")
    if has_hosts and given["join"]:
        raise ConfigError("--join: with --hosts, the hosts find each other; leave it out")
    if given["listen"] is not None and not given["join"]:
        raise ConfigError("--listen: this option needs --join, with the address that the other machines use")
    for name in ONLY_WITH_HOSTS:
        if given[name] and not has_hosts:
            raise ConfigError(f"--{name}: this option needs --hosts or --hostfile")
    if has_hosts or has_tasks:
        return
    if given["port"] is not None:
        raise ConfigError("--port: this option needs --hosts, or several tasks of Slurm; --join has its own port")
    if given["log_dir"] is not None and given["local"] is None:
        raise ConfigError("--log-dir: this option needs --local; a single process prints to the terminal")


def run_on_hosts(context: typer.Context, request: ClusterRequest, words: list[str]) -> int:
    """Return the exit code. words: the script and its arguments. Raise ConfigError."""
    given = context.params
    hosts = read_hostfile(Path(given["hostfile"])) if given["hosts"] is None else parse_hosts(given["hosts"])
    script = None if given["module"] or not os.path.isfile(words[0]) else _absolute(words[0])
    for path in given["copy"] or ():
        if not os.path.exists(path):
            raise ConfigError(f"--copy: there is no file or folder {path}")
    keyring = find_keyring(None, given["secret_file"] and Path(given["secret_file"]), os.environ) or new_keyring()
    job = Job(
        hosts=[host._replace(slots=given["local"] or host.slots) for host in hosts],
        script=script,
        words=[
            *passed_on(context),
            os.path.relpath(script) if script and os.path.isabs(words[0]) else words[0],
            *words[1:],
        ],
        secret="\n".join(keyring.secrets),
        port=given["port"] or PORT,
        pythons=given["python"] or (),
        named=[_absolute(path) for path in given["copy"] or ()],
        variables=dict(map(_variable, given["env"] or ())),
        checkpoints=given["checkpoint"] and _absolute(given["checkpoint"]),
        log_dir=given["log_dir"] and _absolute(given["log_dir"]),
        waits=request.splits_loader and given["min_peers"] is None,
    )
    return run_loop(launch_on_hosts(job))


def passed_on(context: typer.Context) -> Iterator[str]:
    """Yield the options that the user has set, and that `grapevine run` on each host handles."""
    for option in context.command.params:
        value = context.params[str(option.name)]
        if option.param_type_name != "option" or option.name in OF_LAUNCHER or value == option.default:
            continue
        for each in value if isinstance(value, list | tuple) else [value]:
            yield (
                option.opts[0] if each is True else f"{option.opts[0]}={each.value if isinstance(each, Enum) else each}"
            )


def _absolute(path: str | Path) -> Path:
    return Path(os.path.abspath(path))


def _variable(text: str) -> tuple[str, str]:
    name, has_value, value = text.partition("=")
    if not name or not (has_value or name in os.environ):
        raise ConfigError(f"--env: there is no variable {name!r} here; write NAME=VALUE")
    return name, value if has_value else os.environ[name]


def take_gpus(step: slurm.Step, local: int | None) -> int | None:
    """Let the scripts see only the GPUs of this task. Return the value for `--local`."""
    visible = find_gpus()
    if own := step.gpus(visible):
        os.environ[visible.variable] = ",".join(own)
    return local or (len(own) if len(own) > 1 else None)


def run_task(context: typer.Context, request: ClusterRequest, words: list[str], step: slurm.Step) -> int:
    """Return the exit code of a task of a Slurm job. Raise ConfigError."""
    given, total = context.params, step.num_tasks * request.num_loops
    if total > SLOTS:
        raise ConfigError(f"a cluster has at most {SLOTS} processes, not {total}; start fewer tasks")
    certificates, own_secret = (given[name] and Path(given[name]) for name in ("certificates", "secret_file"))
    has_keys = find_keyring(certificates, own_secret, os.environ)
    secret_file = slurm.create_step_secret(step)  # its end also shows the other tasks that the first one has ended
    port = given["port"] or step.port
    os.environ[CLUSTER] = f"{step.nodes[0]}:{port}"
    request = request._replace(
        addresses=step.addresses(port),
        # Other nodes may have fewer GPUs. Only a script that splits its loader needs all processes from its first step on.
        min_peers=given["min_peers"] or (total if request.splits_loader else step.num_tasks),
        secret_file=request.secret_file if has_keys else str(secret_file),
        metrics_port=request.metrics_port + step.local * request.num_loops * (request.metrics_port > 0),
        seed=None,
    )
    log_dir = given["log_dir"] and Path(given["log_dir"])
    return run_loop(slurm.launch_task(step, request, words, is_module=given["module"], log_dir=log_dir))
