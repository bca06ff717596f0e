"""`grapevine run`: check the options, and run the copies of a PyTorch script that belong to this machine."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from grapevine.cluster.addresses import check_address, check_page_ports, free_address
from grapevine.config import ConfigError
from grapevine.event_loop import run_loop
from grapevine.session.copies import launch
from grapevine.session.door import SLOTS, ClusterRequest


def run_script(request: ClusterRequest, words: Sequence[str], *, is_module: bool, log_dir: Path | None) -> int:
    """Run the copies of a script until all have ended, and return the exit code for the command. Raise ConfigError. request: the cluster,
    and the number of copies; without addresses, this machine begins a new run. words, is_module, log_dir: see `launch`."""
    if words[0].startswith("-"):
        raise ConfigError(f"there is no option {words[0]}; write the options of the script after its name")
    if request.num_loops > SLOTS:
        raise ConfigError(f"--local: a cluster has at most {SLOTS} machines, not {request.num_loops}")
    for address in request.addresses:
        check_address(address)
    if request.listen is not None:
        if not request.addresses:
            raise ConfigError("--listen: this option needs --join, with the address that the other machines use")
        check_address(request.listen)
    if not is_module and not Path(words[0]).exists():
        advice = "; write only the script and its arguments" if Path(words[0]).name.startswith("python") else ""
        raise ConfigError(f"there is no script {words[0]}{advice}")
    if not is_module and Path(words[0]).is_dir():
        raise ConfigError(f"{words[0]} is a folder, not a script")
    secret_file = request.secret_file
    if secret_file is not None and not Path(secret_file).is_file():
        raise ConfigError(
            f"--secret-file: there is no file {secret_file}; `grapevine secret {secret_file}` creates one"
        )
    check_page_ports(request.metrics_port, request.num_loops)
    request = request._replace(addresses=request.addresses or [free_address()])
    return run_loop(launch(request, words, is_module=is_module, log_dir=log_dir))
