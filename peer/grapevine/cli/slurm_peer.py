"""`srun grapevine peer`: each Slurm task is one peer of a task, and takes its options from the step of the job."""

import atexit
import os
from collections.abc import Mapping
from pathlib import Path

from grapevine.cli.places import take_gpus
from grapevine.launch.addresses import page_port
from grapevine.launch.slots.slurm_step import create_step_secret, find_step, hide_ranks
from grapevine.options.scripts import START_SECONDS
from grapevine.security.secret import VARIABLE
from grapevine.system.exit_codes import ConfigError


def slurm_options(given: Mapping[str, object]) -> dict[str, object]:
    """Return the options that follow from the step, and limit this process to its GPUs. Raise ConfigError.

    Return none outside of srun, or if the user's options (`given`) already place this peer."""
    if "peer" in given or str(given.get("peers")) == "1" or (step := find_step(os.environ)) is None:
        return {}
    if str(given.get("peers", step.num_tasks)) != str(step.num_tasks):
        raise ConfigError(f"--peers: Slurm has started {step.num_tasks} tasks, not {given['peers']}; leave it out")
    options: dict[str, object] = {"peer": step.task, "peers": step.num_tasks}
    hide_ranks()
    take_gpus(step, None)
    if step.num_tasks == 1:
        return options
    if not given.get("addresses"):
        if "listen" in given:
            raise ConfigError("--listen: with Slurm, the peers find their addresses; leave it out, or add --address")
        options["addresses"] = step.addresses(step.port)[:1]  # the others connect to the first peer
    if not (given.get("secret_file") or given.get("certificates") or os.environ.get(VARIABLE)):
        options["secret_file"] = create_step_secret(step)
        if not step.task:
            atexit.register(step.secret_file.unlink, missing_ok=True)
    if (port := str(given.get("metrics_port"))).isdecimal():
        options["metrics_port"] = page_port(int(port), step.local)
    for name in ("save", "report"):  # the nodes usually share their folder
        path = Path(str(given.get(name) or "none"))
        if step.task and str(path) != "none" and (path.is_file() or not path.exists()):
            options[name] = path.with_stem(f"{path.stem}-peer-{step.task}")
    # The tasks start together. If one fails, the others must not hold their nodes for long.
    defaults = {"start_timeout": START_SECONDS, "preset": "lan" if len(step.nodes) > 1 else "local"}
    return options | {name: value for name, value in defaults.items() if name not in given}
