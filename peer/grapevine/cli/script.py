"""`grapevine run`: its options, and their checks."""

from __future__ import annotations

import os
import re
import secrets
from enum import Enum
from pathlib import Path
from typing import Annotated

import typer

from grapevine.cli import places
from grapevine.cli.options import Certificates, SecretFile, switch
from grapevine.launch import slurm
from grapevine.launch.addresses import check_address, check_page_ports, free_address
from grapevine.launch.copies import launch
from grapevine.launch.door import MIN_SHARED_SECONDS, SLOTS
from grapevine.launch.programs import check_program
from grapevine.launch.resuming import with_checkpoints
from grapevine.options.request import CHECKPOINT_SECONDS, MIN_BATCH_NORM, NO_CHECKPOINTS, ClusterRequest, splits_loader
from grapevine.security.keyring import find_keyring
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError

Local = Annotated[
    int | None,
    typer.Option(
        "--local",
        min=1,
        help="Number of processes on this machine, or on each host (default: 1, but one for each GPU with --hosts or Slurm)",
    ),
]
Join = Annotated[
    list[str] | None,
    typer.Option(
        "--join",
        metavar="HOST:PORT",
        help="Address of a machine of the cluster; may be repeated. The first machine begins the run",
    ),
]
MinPeers = Annotated[
    int | None,
    typer.Option(
        "--min-peers",
        min=1,
        help="Training begins when so many peers are connected (default: the number of --local, or else 1)",
    ),
]
LogDir = Annotated[
    Path | None,
    typer.Option(
        "--log-dir",
        help="With --local, --hosts or Slurm, write what each process or host prints to a file in this folder",
    ),
]
MetricsPort = Annotated[
    int,
    typer.Option(
        "--metrics-port",
        min=-1,
        max=65535,
        help="Port of the web page and of /metrics. With --local, the first process has this port, and the others have the next ones. "
        "0: any free port, -1: none",
    ),
]
PresetName = Enum("PresetName", {"local": "local", "lan": "lan", "wan": "wan"}, type=str)
Preset = Annotated[
    PresetName | None,
    typer.Option(
        "--preset",
        help="Time-outs for links: local, lan, or wan for machines far apart (default: local on one machine, else lan)",
    ),
]
SplitName = Enum("SplitName", {"calls": "calls", "loader": "loader"}, type=str)
Split = Annotated[
    SplitName | None,
    typer.Option(
        "--split",
        help="What the machines divide. calls (default): the calls of the model, with the result of one machine. loader: the batches, "
        "so the script sees only its part, as with DDP",
    ),
]
MinBatchNorm = Annotated[
    int,
    typer.Option(
        "--min-batch-norm", min=1, help="A model with BatchNorm gets at least so many samples on each machine"
    ),
]
FullPrecision = Annotated[bool, switch("--full-precision", "Never send gradients with 8 bits, even on slow links")]
WholeBatches = Annotated[
    bool,
    switch(
        "--whole-batches",
        "Each machine computes whole batches of its own: the steps get better, not shorter. Selects --split loader",
    ),
]
LocalSteps = Annotated[
    int,
    typer.Option(
        "--local-steps",
        min=1,
        help="For slow links: each machine makes so many steps before it exchanges its model. Selects --split loader",
    ),
]
Listen = Annotated[
    str | None,
    typer.Option(
        "--listen",
        metavar="HOST:PORT",
        help="Only for the first machine, if a router or a container passes connections on to it: where they arrive on this machine",
    ),
]
Checkpoint = Annotated[
    Path | None,
    typer.Option(
        "--checkpoint",
        metavar="FOLDER",
        help="Save the training regularly in this folder. After all machines have stopped, the same command continues it",
    ),
]
CheckpointEvery = Annotated[
    float | None,
    typer.Option(
        "--checkpoint-every",
        min=0.0,
        help=f"Seconds between two checkpoints (default: {CHECKPOINT_SECONDS:g}, and more if saving takes long)",
    ),
]
ResumeChanged = Annotated[
    bool, switch("--resume-changed", "Continue from a checkpoint although the script or its arguments have changed")
]


def run(
    context: typer.Context,
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="A PyTorch script, unchanged")],
    arguments: Annotated[list[str] | None, typer.Argument(metavar="ARGS...", help="Arguments of the script")] = None,
    local: Local = None,
    hosts: places.Hosts = None,
    hostfile: places.Hostfile = None,
    python: places.Python = None,
    copy: places.Copy = None,
    env: places.Env = None,
    port: places.Port = None,
    join: Join = None,
    listen: Listen = None,
    min_peers: MinPeers = None,
    module: Annotated[bool, switch("-m", "SCRIPT is a module, as in python -m")] = False,
    log_dir: LogDir = None,
    metrics_port: MetricsPort = 0,
    preset: Preset = None,
    split: Split = None,
    min_batch_norm: MinBatchNorm = MIN_BATCH_NORM,
    full_precision: FullPrecision = False,
    whole_batches: WholeBatches = False,
    local_steps: LocalSteps = 1,
    checkpoint: Checkpoint = None,
    checkpoint_every: CheckpointEvery = None,
    resume_changed: ResumeChanged = False,
    secret_file: SecretFile = None,
    certificates: Certificates = None,
) -> None:
    """Run an unmodified PyTorch script, which trains its model together with the same script on other machines."""
    has_hosts = hosts is not None or hostfile is not None
    step = None if has_hosts or join else slurm.find_step(os.environ)
    places.check_place(context.params, has_hosts=has_hosts, has_tasks=step is not None and step.num_tasks > 1)
    slurm.hide_ranks()
    if step is not None:
        local = places.take_gpus(step, local)
    try:
        splits = splits_loader(
            split and split.value, whole_batches=whole_batches, local_steps=local_steps, min_batch_norm=min_batch_norm
        )
    except ValueError as error:
        raise ConfigError(str(error)) from None
    request = ClusterRequest(
        join or [free_address()],
        num_loops=local or 1,
        min_peers=min_peers or (local if local is not None and join is None else 1),
        secret_file=None if secret_file is None else str(secret_file),
        certificates=None if certificates is None else str(certificates),
        metrics_port=metrics_port,
        preset=None if preset is None else preset.value,
        whole_batches=whole_batches,
        local_steps=local_steps,
        listen=listen,
        seed=None if join else secrets.randbits(32),
        short_seconds=0.0 if min_peers or local_steps > 1 else MIN_SHARED_SECONDS,
        splits_loader=splits,
        min_batch_norm=min_batch_norm,
        full_precision=full_precision,
        checkpoint=None if checkpoint is None else str(checkpoint.absolute()),
        checkpoint_seconds=checkpoint_every,
        resumes_changed=resume_changed,
    )
    _check_checkpoint(request)
    _check_cluster(request)
    find_keyring(certificates, secret_file, os.environ)  # the daemon would report an error only at the first step
    if not (has_hosts and re.fullmatch(r"(?!python)\w[\w-]*", script)):  # only the hosts need a command
        _check_script(script, is_module=module)
    words = [script, *(arguments or [])]
    if has_hosts:
        raise typer.Exit(places.run_on_hosts(context, request, words))
    request = with_checkpoints(request, words)
    if step is not None and step.num_tasks > 1:
        raise typer.Exit(places.run_task(context, request, words, step))
    raise typer.Exit(run_loop(launch(request, words, is_module=module, log_dir=log_dir)))


def _check_checkpoint(request: ClusterRequest) -> None:
    if request.checkpoint is None and (request.checkpoint_seconds is not None or request.resumes_changed):
        option = "--resume-changed" if request.resumes_changed else "--checkpoint-every"
        raise ConfigError(f"{option}: this option needs --checkpoint FOLDER")
    if request.checkpoint is not None and request.splits_loader:
        raise ConfigError(NO_CHECKPOINTS)


def _check_cluster(request: ClusterRequest) -> None:
    if request.num_loops > SLOTS:
        raise ConfigError(f"--local: a cluster has at most {SLOTS} machines, not {request.num_loops}")
    for address in request.addresses:
        check_address(address)
    if request.listen is not None:
        check_address(request.listen)
    if (file := request.secret_file) is not None and not Path(file).is_file():
        raise ConfigError(f"--secret-file: there is no file {file}; `grapevine secret {file}` creates one")
    check_page_ports(request.metrics_port, request.num_loops)


def _check_script(script: str, *, is_module: bool) -> None:
    if script.startswith("-"):
        raise ConfigError(f"there is no option {script}; write the options of the script after its name")
    if not is_module:
        check_program(script)
