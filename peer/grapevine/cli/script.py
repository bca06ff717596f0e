"""`grapevine run`: check its options, and start the script."""

import os
import re
import secrets
import shutil
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any

import typer

from grapevine.cli import places
from grapevine.cli.options import with_script_options
from grapevine.cli.short_help import ShortHelp
from grapevine.launch.addresses import check_address, check_page_ports, free_address
from grapevine.launch.slots.slurm_step import find_step, hide_ranks
from grapevine.options.config import OPTIONS, flag, options_in, why_not
from grapevine.options.interfaces import RUN
from grapevine.options.request import SLOTS
from grapevine.options.scripts import ScriptOptions, read_options
from grapevine.security.keyring import find_keyring
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError


@with_script_options
def run(
    typed: dict[str, Any],
    file: Path | None,
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="A PyTorch script, unchanged")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="ARGS...", help="Arguments of the script")] = None,
    short_help: ShortHelp = False,
) -> None:
    """Train an unmodified PyTorch script data-parallel, on one or several hosts."""
    # The other commands load this module too, and need nothing from scripts/.
    from grapevine.scripts.launch.local.processes import launch
    from grapevine.scripts.launch.local.programs import check_program
    from grapevine.scripts.launch.local.resuming import with_checkpoints

    place, words = places.read_launch(typed, file), [script, *(arguments or [])]
    hosts, join, local, module = place.hosts, place.join, place.local, place.module
    has_hosts = hosts is not None or place.hostfile is not None
    _check_words(words, typed, hosts, is_module=module)
    step = None if has_hosts or join else find_step(os.environ)
    has_tasks = step is not None and step.num_tasks > 1
    options = read_options(typed, file, counts_peers=not join)
    places.check_place(place, options.given, script, has_hosts=has_hosts, has_tasks=has_tasks)
    hide_ranks()
    if step is not None:
        local = places.take_gpus(step, local)
    num_loops = local or 1
    _check_cluster(options, join, num_loops)
    if not module and not (has_hosts and re.fullmatch(r"(?!python)\w[\w-]*", script)):  # only the hosts need a command
        check_program(script)
    if has_hosts:
        raise typer.Exit(places.run_on_hosts(place, options, words))
    if step is not None and has_tasks:
        raise typer.Exit(places.run_task(place, options, words, step, num_loops))
    request = options.request(
        join or [free_address()], num_loops=num_loops, total=None if join else num_loops, is_open=bool(join)
    )._replace(
        seed=None if join else secrets.randbits(32),
        short_seconds=places.short_seconds(options),
    )
    raise typer.Exit(run_loop(launch(with_checkpoints(request, words), words, is_module=module, log_dir=place.log_dir)))


def _check_cluster(options: ScriptOptions, addresses: Sequence[str], num_loops: int) -> None:
    given = options.given
    if num_loops > SLOTS and not options.is_gossip:
        raise ConfigError(f"--local: a cluster has at most {SLOTS} peers, not {num_loops}")
    if num_loops > given.get("peers", num_loops):
        raise ConfigError(f"--peers: this number counts all processes, so it must be at least {num_loops}")
    for address in addresses:
        check_address(address)
    for name in ("listen", "announce"):
        if given.get(name):
            check_address(given[name], f"--{name}")
    if (file := given.get("secret_file")) is not None and not Path(file).is_file():
        raise ConfigError(f"--secret-file: there is no file {file}; `grapevine secret {file}` creates one")
    check_page_ports(given.get("metrics_port", 0), num_loops)
    find_keyring(*places.key_paths(options), os.environ)  # the daemon would report an error only at the first step


def _check_words(words: Sequence[str], typed: Mapping[str, Any], hosts: str | None, *, is_module: bool) -> None:
    """Raise ConfigError if the first word after the options is obviously not the script."""
    script = words[0]
    if script in ("torchrun", "torch.distributed.run", "torch.distributed.launch"):
        raise ConfigError(
            f"{script} starts processes that share no work; write `grapevine run --torchrun SCRIPT` instead"
        )
    if is_module and not script.startswith("-"):
        return
    if not os.path.isfile(script) and _is_script(folder := str(typed.get("checkpoint", ""))):
        raise ConfigError(f"--checkpoint: {folder} is a script, not a folder; write --checkpoint FOLDER {folder}")
    if script.startswith("-"):
        option = script.partition("=")[0].replace("--no-", "--")
        for name in OPTIONS:
            if flag(name) == option and (reason := why_not(name, RUN)):
                raise ConfigError(
                    f"{option}: {reason}; leave it out, or write it after the name of the script if it is one of its options"
                )
        if close := get_close_matches(option, map(flag, options_in(RUN)), 1, 0.85):
            raise ConfigError(
                f"there is no option {script}; did you mean {close[0]}? Options of the script follow its name"
            )
        raise ConfigError(f"there is no option {script}; write the options of the script after its name")
    names = list(takewhile(lambda word: not (os.path.exists(word) or word.startswith("-")), words))
    if hosts and names and not shutil.which(script) and any(map(_is_script, words[len(names) :][:1])):
        listed = ",".join(name.strip(",") for name in (hosts, *names))
        raise ConfigError(f"--hosts: separate the hosts with commas, and without spaces: --hosts {listed}")


def _is_script(word: str) -> bool:
    return word.endswith(".py") and os.path.isfile(word)
