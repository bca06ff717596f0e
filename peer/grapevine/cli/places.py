"""Checks and launching of `grapevine run` through ssh and under Slurm.

Every command loads this module, so only the functions import from scripts/.
"""

import asyncio
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from grapevine.channel.variables import CLUSTER, FIRST
from grapevine.launch.gpus import find_gpus
from grapevine.launch.slots.slurm_step import Step, create_step_secret, find_step
from grapevine.options.config import DECLARED, declared, flag, parsed
from grapevine.options.launching import PORT, Launch
from grapevine.options.request import SLOTS
from grapevine.options.scripts import ScriptOptions
from grapevine.options.sources import from_file, naming_file
from grapevine.security.keyring import find_keyring, new_keyring, shared_with_user
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import check_sizes

#: Each of these options selects the hosts.
PLACES: Final = {"hosts", "hostfile", "join"}
NEEDS_HOSTS: Final = "--trusted-network: this option needs several hosts, from --hosts, --join or Slurm"
ONLY_WITH_HOSTS: Final = ("python", "copy", "env", "install", "requirements")
#: The launcher handles these options of the run. The hosts get all others as they are.
OF_LAUNCHER: Final = ("checkpoint", "secret_file", "peers")
#: The processes of `--local` do not shard steps shorter than this, because an all-reduce takes a quarter of this time, and each step has a
#: fixed overhead. `--min-peers` forces them to try.
MIN_SHARED_SECONDS: Final = 0.01


def read_launch(typed: Mapping[str, Any], file: Path | None) -> Launch:
    """Return the options that start processes. Hosts from the command line or Slurm replace those of the file. Raise ConfigError."""
    check_sizes(typed)
    given = {name: parsed(name, typed[name]) for name in Launch._fields if name in typed}
    in_file = from_file(file, DECLARED) if file else {}
    names = (in_file.keys() & Launch._fields) - given.keys()
    if not PLACES.isdisjoint(given):
        names -= {*PLACES, "port", *ONLY_WITH_HOSTS} if "join" in given else PLACES
    elif names and (step := find_step(os.environ)) and step.num_tasks > 1:
        names -= {"hosts", "hostfile", *ONLY_WITH_HOSTS}  # else each task would start all hosts
    for name in sorted(names):
        value = in_file[name]
        if name == "hosts" and isinstance(value, list):
            value = ",".join(map(str, value))
        if declared(name).default == ():
            value = [os.path.expanduser(str(each)) for each in (value if isinstance(value, list) else [value])]
        with naming_file(file, names):
            given[name] = parsed(name, os.path.expanduser(value) if isinstance(value, str) else value)
    return Launch(**given)


def check_place(launch: Launch, given: Mapping[str, Any], script: str, *, has_hosts: bool, has_tasks: bool) -> None:
    """Raise ConfigError if an option does not apply to the launch mode: local, --join, ssh or Slurm."""
    if launch.hosts is not None and launch.hostfile is not None:
        raise ConfigError("--hostfile: use either this option or --hosts")
    if has_hosts and launch.join:
        raise ConfigError("--join: with --hosts, the hosts find each other; leave it out")
    for name in ("listen", "announce"):
        if name in given and has_hosts:
            raise ConfigError(f"--{name}: with --hosts, the hosts find their addresses themselves; leave it out")
        if name in given and not launch.join:
            raise ConfigError(f"--{name}: this option needs --join, with the address that the other hosts use")
    for name in ONLY_WITH_HOSTS:
        if getattr(launch, name) and not has_hosts:
            raise ConfigError(f"--{name}: this option needs --hosts or --hostfile, before the script {script}")
    if has_hosts or has_tasks:
        return
    if given.get("trusted_network") and not launch.join:
        raise ConfigError(NEEDS_HOSTS)
    if launch.port is not None:
        raise ConfigError("--port: this option needs --hosts, or several tasks of Slurm; --join has its own port")
    if launch.log_dir is not None and launch.local is None:
        raise ConfigError("--log-dir: this option needs --local; a single process prints to the terminal")


def key_paths(options: ScriptOptions) -> tuple[Path | None, Path | None]:
    """Return the paths of --certificates and --secret-file."""
    certificates, secret_file = map(options.given.get, ("certificates", "secret_file"))
    return Path(certificates) if certificates else None, Path(secret_file) if secret_file else None


def short_seconds(options: ScriptOptions) -> float:
    """Return the step time below which the peers on one host do not shard a step."""
    return 0.0 if "min_peers" in options.given or options.is_gossip else MIN_SHARED_SECONDS


def run_on_hosts(launch: Launch, options: ScriptOptions, words: list[str]) -> int:
    """Run the script and its arguments (`words`) on the hosts through ssh, and return the exit code. Raise ConfigError."""
    from grapevine.scripts.launch.ssh.hosts import parse_hosts, read_hostfile
    from grapevine.scripts.launch.ssh.install.plan import make_plan
    from grapevine.scripts.launch.ssh.job import Job
    from grapevine.scripts.launch.ssh.launcher import launch_on_hosts

    hosts = read_hostfile(launch.hostfile) if launch.hostfile else parse_hosts(launch.hosts or "")
    if options.given.get("trusted_network") and len(hosts) < 2:
        raise ConfigError(NEEDS_HOSTS)
    script = None if launch.module or not os.path.isfile(words[0]) else _absolute(words[0])
    for path in launch.copy:
        if not os.path.exists(path):
            raise ConfigError(f"--copy: there is no file or folder {path}")
    keyring = find_keyring(None, key_paths(options)[1], os.environ) or new_keyring()
    passed, named = dict(options.given), [*launch.copy]
    if os.path.isfile(graph := passed.get("topology", "")):
        passed["topology"] = os.path.relpath(graph)
        named.append(graph)
    job = Job(
        hosts=[host._replace(slots=launch.local or host.slots) for host in hosts],
        script=script,
        words=[
            *passed_on(passed),
            *["-m"] * launch.module,
            os.path.relpath(script) if script and os.path.isabs(words[0]) else words[0],
            *words[1:],
        ],
        secret="\n".join(keyring.secrets),
        port=launch.port or PORT,
        pythons=launch.python,
        named=[_absolute(path) for path in named],
        variables=dict(map(_variable, launch.env)),
        checkpoints=_absolute(passed["checkpoint"]) if "checkpoint" in passed else None,
        log_dir=launch.log_dir and _absolute(launch.log_dir),
        options=options,
    )
    if launch.install or launch.requirements:
        job.install = make_plan(launch.requirements, job.variables)
    # Not uvloop: it starts ssh with `fork`, and the fork handlers of a running gRPC forwarder sometimes abort the child.
    with shared_with_user(keyring):
        return asyncio.run(launch_on_hosts(job))


def passed_on(given: Mapping[str, object]) -> Iterator[str]:
    """Yield the command-line arguments that forward the `given` options to `grapevine run` on each host."""
    for name, value in given.items():
        if value is False:
            yield flag(f"no_{name}")
        elif isinstance(value, list):
            yield from (f"{flag(name)}={each}" for each in value)
        elif name not in OF_LAUNCHER:
            yield flag(name) if value is True else f"{flag(name)}={value}"


def _absolute(path: str | Path) -> Path:
    return Path(os.path.abspath(path))


def _variable(text: str) -> tuple[str, str]:
    name, has_value, value = text.partition("=")
    if not name or not (has_value or name in os.environ):
        raise ConfigError(f"--env: there is no variable {name!r} here; write NAME=VALUE")
    return name, value if has_value else os.environ[name]


def take_gpus(step: Step, local: int | None) -> int | None:
    """Let this process and its children see only the GPUs of this task. Return the value for `--local`."""
    visible = find_gpus()
    if own := step.gpus(visible.names):
        os.environ[visible.variable] = ",".join(own)
    return local or (len(own) if len(own) > 1 else None)


def run_task(launch: Launch, options: ScriptOptions, words: list[str], step: Step, num_loops: int) -> int:
    """Run the script in one task of a Slurm job, and return the exit code. Raise ConfigError."""
    from grapevine.scripts.launch import slurm
    from grapevine.scripts.launch.local.resuming import with_checkpoints

    total = step.num_tasks * num_loops
    if total > SLOTS and not options.is_gossip:
        raise ConfigError(f"a cluster has at most {SLOTS} processes, not {total}; start fewer tasks")
    port = launch.port or step.port
    # Other nodes may have fewer GPUs. Only loader sharding needs all processes from its first step on.
    expected = total if options.splits_loader else step.num_tasks
    request = with_checkpoints(options.request(step.addresses(port), num_loops=num_loops, total=expected), words)
    has_keys = find_keyring(*key_paths(options), os.environ)
    secret_file = create_step_secret(step)  # its removal signals to the other tasks that the first task ended
    # A task does not know how many processes the others have, so peer ids are assigned round-robin.
    os.environ.update({CLUSTER: f"{step.nodes[0]}:{port}", FIRST: f"{step.task}:{step.num_tasks}"})
    request = request._replace(short_seconds=short_seconds(options)).with_options(
        secret_file=request.secret_file if has_keys else str(secret_file),
        metrics_port=request.metrics_port + step.local * num_loops * (request.metrics_port > 0),
    )
    return run_loop(slurm.launch_task(step, request, words, is_module=launch.module, log_dir=launch.log_dir))
