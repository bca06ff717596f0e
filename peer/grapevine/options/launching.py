"""Declare the options with which `grapevine run` starts processes. The hosts never get them."""

from pathlib import Path
from typing import Annotated, Final, NamedTuple

from pydantic import Field

from grapevine.options.request import MAX_MEGABYTES
from grapevine.system.limits import MAX_LOCAL_PEERS

#: The default of `--port`.
PORT: Final = 7000


class Launch(NamedTuple):
    """Where and how the script starts. The text in a type is the option's help, and `title` stands for its value there."""

    local: Annotated[
        int | None,
        "Number of peers (processes) to start on each host (default: 1, but one per GPU with --hosts or Slurm)",
        Field(ge=1, le=MAX_LOCAL_PEERS),
    ] = None
    hosts: Annotated[
        str | None,
        "Run the script on these hosts through ssh. HOST:4 starts four peers on that host",
        Field(title="HOST,..."),
    ] = None
    hostfile: Annotated[
        Path | None, "Like --hosts, with one line for each host, as in DeepSpeed and MPI: HOST slots=4"
    ] = None
    install: Annotated[
        bool,
        "Install a cached virtual environment on each host, with the same versions of Grapevine and other packages as here",
    ] = False
    requirements: Annotated[Path | None, "Like --install, with the packages of this requirements file"] = None
    python: Annotated[
        tuple[str, ...],
        "Python interpreter on the hosts. If repeated, each host uses the first one that has Grapevine (default: the same path as on "
        "this host, or python3)",
        Field(title="PATH"),
    ] = ()
    copy: Annotated[
        tuple[str, ...],
        f"Copy this file or folder to the hosts too, even if git ignores it or it exceeds {MAX_MEGABYTES} MB; may be repeated",
        Field(title="PATH"),
    ] = ()
    env: Annotated[
        tuple[str, ...],
        "Set an environment variable on the hosts, by default to its value here; may be repeated",
        Field(title="NAME[=VALUE]"),
    ] = ()
    port: Annotated[
        int | None,
        f"With --hosts or Slurm, the port on which the hosts listen (default: {PORT}, or derived from the Slurm job id)",
        Field(ge=1, le=65535),
    ] = None
    join: Annotated[
        tuple[str, ...],
        "Address of a peer of the cluster; may be repeated. The peer at the first address starts the run",
        Field(title="HOST:PORT"),
    ] = ()
    module: Annotated[bool, "SCRIPT is a module, as in python -m"] = False
    log_dir: Annotated[
        Path | None, "With --local, --hosts or Slurm, write the output of each peer or host to a file in this folder"
    ] = None
