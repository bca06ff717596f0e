"""Declare the commands of `grapevine`. A command imports its module only when it runs, so that `grapevine --help` does not load torch."""

import os
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from grapevine.cli.certificates import app as certificates_app
from grapevine.cli.invitations import keyrings_to_try
from grapevine.cli.options import Certificates, SecretFile, parameters_option, switch, with_options
from grapevine.cli.root import make_app
from grapevine.cli.slurm_peer import slurm_options
from grapevine.cli.task_flags import JoinCommand, PeerCommand, TaskCommand
from grapevine.launch.addresses import check_address
from grapevine.launch.invitations import read_invitation
from grapevine.monitoring.terminal.console import Reporter, lines_above, make_console
from grapevine.options.config import Config, options_in
from grapevine.options.interfaces import COMPARE, JOIN, PEER, SIMULATE, UP
from grapevine.security.keyring import Keyring, find_keyring, keyrings_for
from grapevine.security.secret import create_secret, new_secret
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError
from grapevine.system.limits import MAX_LOCAL_PEERS, MAX_PLAN_ROUNDS, MAX_RUNS, check_sizes
from grapevine.system.logs import configure_logs

if TYPE_CHECKING:
    from grapevine.tasks.results import Results

    MakeResults = Callable[[Config, Reporter], Results]

app = make_app()  # the help lists the commands in the order of their registration


Task = Annotated[
    str | None,
    typer.Option("--task", metavar="FILE|MODULE:CLASS", help="Task of the run; needed if it is not built in"),
]
PlugIn = Annotated[
    str | None, typer.Option(metavar="MODULE:CLASS", help="Plug-in of the run; naming it allows its code to run here")
]
AnyPeer = Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of any peer of the run, or an invitation")]
AsJson = Annotated[bool, switch("--json", "Print JSON")]
console = make_console()


@app.command(cls=TaskCommand)
@with_options(options_in(UP))
def up(
    config: Config,
    open_page: Annotated[bool, switch("--open", "Open the web page of peer 0 in the browser")] = False,
    alone: Annotated[
        bool,
        switch(
            "--alone",
            "Also train a single-machine baseline at the speed of the fastest peer, and compare the cluster with it",
        ),
    ] = False,
) -> None:
    """Train a task (a built-in model or a grapevine.Task) with several peers on this host, and show a live view."""
    if open_page and config.metrics_port < 0:
        raise ConfigError("--open: with --metrics-port -1 there is no page; leave out --metrics-port, or set a port")
    run_cluster(config, open_page=open_page, alone=alone)


def run_cluster(
    config: Config, *, open_page: bool = False, alone: bool = False, make_results: MakeResults | None = None
) -> None:
    """Do the work of `grapevine up`, and of `grapevine.fit`, which has its own results. Raise Fatal or ConfigError."""
    configure_logs(config.log_format, config.log_level, config.peer)
    if config.peers > MAX_LOCAL_PEERS:
        raise ConfigError(f"--peers: a host runs at most {MAX_LOCAL_PEERS:,} peers; use `grapevine simulate` for more")
    with Reporter(console).until_interrupted():
        _run_cluster(config, open_page=open_page, alone=alone, make_results=make_results)


def _run_cluster(config: Config, *, open_page: bool, alone: bool, make_results: MakeResults | None) -> None:
    """Run the cluster of `grapevine up`, and print its results. Raise Interrupted or KeyboardInterrupt before training, and Fatal."""
    from grapevine.launch.forking.forkserver import started_early

    is_live = console.is_interactive and config.log_format == "text"
    with lines_above(console) if is_live and sys.stderr.isatty() else nullcontext(), started_early(config):
        with console.status("loading torch ...") if is_live else nullcontext():
            from grapevine.cli.rescue import rescue
            from grapevine.launch.slots.process import check_open_files
            from grapevine.monitoring.terminal.live import LiveView, ProgressView
            from grapevine.tasks.launch.up import LocalRun
            from grapevine.tasks.results import Results

        check_open_files(0, config.peers)  # before the event loop, which also opens files
        keyring = find_keyring(config.certificates, config.secret_file, os.environ)
        view = (LiveView if is_live else ProgressView)(console, config)
        with (make_results or Results)(config, view) as results:
            report = run_loop(LocalRun(results, view, keyring=keyring, open_page=open_page, alone=alone).run())
    view.show_summary(report)
    rescue(results, view)
    results.announce()


@app.command(cls=TaskCommand)
@with_options(options_in(SIMULATE))
def simulate(
    config: Config,
    exact: Annotated[
        bool,
        switch(
            "--exact",
            "Compute each micro-batch separately, as real peers do. This is slower, but reproduces their results exactly",
        ),
    ] = False,
    parameters: Annotated[
        int, parameters_option("With --task timing: number of float32 parameters of the model")
    ] = 50_826,
    model_file: Annotated[
        Path | None, typer.Option("--save", metavar="FILE", help="Save the final model in this safetensors file")
    ] = None,
) -> None:
    """Simulate a cluster in virtual time, in one process: hundreds of peers, or thousands with --task timing."""
    check_sizes({"save": model_file})
    from grapevine.cli.simulate import run_simulation

    if "log_level" in config.model_fields_set:
        configure_logs("text", config.log_level)
    run_simulation(config, console, exact=exact, num_parameters=parameters, save=model_file)


@app.command(cls=TaskCommand)
@with_options(options_in(COMPARE))
def compare(
    config: Config,
    scenario: Annotated[
        list[str] | None,
        typer.Option("--scenario", help="Name or TOML file of a scenario; may be repeated", show_default="none"),
    ] = None,
    algorithms: Annotated[
        str | None,
        typer.Option(
            "--algorithms",
            help="Algorithm names or module:Class, separated by commas",
            show_default="shared-batch, dpsgd, and ring-all-reduce if the topology allows it",
        ),
    ] = None,
    closings: Annotated[
        str, typer.Option("--closings", help="Names of closing policies, separated by commas")
    ] = "barrier,first",
    seeds: Annotated[
        int, typer.Option("--seeds", min=1, help="Number of runs of each combination, with seeds from --seed on")
    ] = 3,
    tune_lr: Annotated[
        bool, switch("--tune-lr", "Tune the learning rate of each method: double or halve --lr while that is better")
    ] = False,
    alone: Annotated[bool, switch("--alone", "Add a single-machine baseline at the speed of the fastest peer")] = False,
    simulated: Annotated[
        bool, switch("--simulate", "Simulate the runs in virtual time instead of real processes")
    ] = False,
    resume: Annotated[bool, switch("--resume", "Continue a comparison: keep the finished runs in --out")] = False,
    out: Annotated[Path, typer.Option("--out", help="Folder for the report")] = Path("comparison"),
) -> None:
    """Run every combination of scenario, algorithm and closing policy (the rule that ends a round), and write a report with plots."""
    if config.log_format == "json":
        configure_logs(config.log_format, config.log_level, config.peer)
    check_sizes({"scenario": scenario, "out": out})
    if seeds * len(scenario or ["none"]) * ((algorithms or "").count(",") + 1) * (closings.count(",") + 1) > MAX_RUNS:
        raise ConfigError(f"a comparison has at most {MAX_RUNS:,} runs; use fewer seeds, scenarios or algorithms")
    if simulated:
        from grapevine.launch.forking.forkserver import start_early

        start_early(config)
    from grapevine.cli.compare import run_comparison

    run_comparison(
        config,
        Reporter(console),
        scenarios=list(dict.fromkeys(scenario or ["none"])),
        algorithms=None if algorithms is None else _names(algorithms),
        closings=_names(closings),
        seeds=seeds,
        tune_lr=tune_lr,
        alone=alone,
        simulated=simulated,
        resume=resume,
        out=out,
    )


def _names(text: str) -> list[str]:
    return list(dict.fromkeys(name.strip() for name in text.split(",") if name.strip()))


@app.command(cls=PeerCommand)
@with_options(options_in(PEER), slurm_options, may_open=True)
def peer(config: Config) -> None:
    """Run one peer that trains a task. With one --address and no ids, it opens a run that others can join."""
    from grapevine.cli.standalone import run_standalone

    run_standalone(config, console)


@app.command(cls=JoinCommand)
@with_options(options_in(JOIN))
def join(
    config: Config,
    address: AnyPeer,
    task: Task = None,
    algorithm: PlugIn = None,
    topology: PlugIn = None,
    announce: str | None = None,
) -> None:
    """Join the run of a task from this host, and wait for it if necessary. For a script, use `grapevine run --join`."""
    from grapevine.cli.join import join

    join(address, config, console, task, announce, algorithm=algorithm, topology=topology)


@app.command()
def forward(
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="Where to accept connections")
    ] = "0.0.0.0:7000",
    secret_file: SecretFile = None,
    certificates: Certificates = None,
) -> None:
    """Forward traffic between peers behind NAT or firewalls. Run it on a host that they can all reach; it needs no GPU or data."""
    from grapevine.cli.forward import forward

    check_address(listen, "--listen")
    check_address(listen)
    run_loop(forward(listen, keyrings_for(listen, find_keyring(certificates, secret_file, os.environ))[0]))


@app.command()
def invite(address: AnyPeer, secret_file: SecretFile = None, certificates: Certificates = None) -> None:
    """Print the command and the secret that a new host needs to join a running cluster."""
    from grapevine.cli.join import invite

    invite(*read_invitation(address, secret_file, certificates), console)


@app.command()
@with_options(
    [
        *("peers", "topology", "topology_options", "base_k", "degree", "probability", "radius", "budget"),
        *("matchings", "seed", "optimizer", "device", "partition"),
    ],
    algorithm="matcha",
)
def plan(
    config: Config,
    algorithm: Annotated[
        str, typer.Option("--algorithm", help="Show the rounds of matcha or of dpsgd, by default on its default graph")
    ] = "matcha",
    as_json: AsJson = False,
    rounds: Annotated[
        int,
        typer.Option("--rounds", min=1, help="Number of rounds to show of MATCHA, or of a graph that never repeats"),
    ] = 24,
    parameters: Annotated[
        int | None,
        parameters_option("Show a peer's memory for this many float32 parameters, such as 7B or 1.3e9"),
    ] = None,
) -> None:
    """Print a gossip topology and its active edges in each round. For a static graph, the default is the MATCHA schedule."""
    if rounds > MAX_PLAN_ROUNDS:
        raise ConfigError(f"--rounds: a plan shows at most {MAX_PLAN_ROUNDS:,} rounds")
    from grapevine.cli.plan import show_plan

    show_plan(config, algorithm, console, as_json=as_json, rounds=rounds, parameters=parameters)


def _peer_at(text: str, secret_file: Path | None, certificates: Path | None) -> tuple[str, list[Keyring]]:
    """Return the address in an invitation or an address, and the keys that the peer there may accept. Raise ConfigError."""
    address, chosen = read_invitation(text, secret_file, certificates)
    return address, keyrings_to_try(address, chosen)


@app.command()
def status(
    address: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the peer, or an invitation")],
    as_json: AsJson = False,
    timeout: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for the answer")] = 5.0,
    secret_file: SecretFile = None,
    certificates: Certificates = None,
) -> None:
    """Print the state of a running peer."""
    address, keyrings = _peer_at(address, secret_file, certificates)
    from grapevine.cli.status import show_status

    run_loop(show_status(address, keyrings, console, as_json=as_json, timeout=timeout))


@app.command()
def top(
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="Address of any peer of the cluster, or an invitation")
    ],
    once: Annotated[bool, switch("--once", "Print the table once, and exit")] = False,
    every: Annotated[float, typer.Option("--every", min=0.1, help="Seconds between two updates")] = 1.0,
    timeout: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for an answer")] = 2.0,
    secret_file: SecretFile = None,
    certificates: Certificates = None,
) -> None:
    """Show a running cluster live, with one row per peer, until ctrl-C."""
    address, keyrings = _peer_at(address, secret_file, certificates)
    with suppress(KeyboardInterrupt):  # ctrl-C during the imports; later the event loop handles it
        from grapevine.cli.top import show_top

        run_loop(show_top(address, keyrings, console, once=once, every=every, timeout=timeout))


@app.command()
def evict(
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="Address of a healthy peer of the cluster, or an invitation")
    ],
    peer: Annotated[int | None, typer.Argument(metavar="PEER", help="Id of the peer to remove")] = None,
    ends_run: Annotated[bool, switch("--all", "End a task or a Gossip run: all peers get the final model")] = False,
    secret_file: Annotated[
        Path | None,
        typer.Option(
            "--secret-file",
            help="File with the secret of the cluster; with per-site certificates, the authority's ca.secret",
        ),
    ] = None,
) -> None:
    """Remove a peer from a running cluster for the rest of the run, or end the run for all peers."""
    if ends_run == (peer is not None):
        raise ConfigError("name either the id of the peer to remove, or --all to end the run")
    address, keyrings = _peer_at(address, secret_file, None)
    from grapevine.cli.evict import evict

    console.print(run_loop(evict(address, peer, keyrings)), soft_wrap=True)


@app.command()
def secret(
    path: Annotated[Path | None, typer.Argument(help="File to create, readable by this user only")] = None,
) -> None:
    """Create a secret for a cluster, and print it or write it to a file."""
    if path is None:
        print(new_secret())  # noqa: T201
        return
    try:
        if not create_secret(path):
            raise ConfigError(f"{path} exists already; a running cluster may need it, so choose another file")
    except OSError as error:
        raise ConfigError(f"can't create {path}: {error.strerror}") from None
    console.print(
        f"wrote {path}; copy it to every host of the cluster, and start each peer with --secret-file FILE",
        soft_wrap=True,
    )


app.add_typer(certificates_app, name="certificates")


@app.command()
def export(
    sources: Annotated[
        list[str],
        typer.Argument(
            metavar="FOLDER... | HOST:PORT",
            help="Folders of --checkpoint, or the address of a running peer, or an invitation",
        ),
    ],
    save: Annotated[Path, typer.Option("--save", help="File to write")] = Path("grapevine-model.safetensors"),
    task: Task = None,
    task_options: Annotated[
        list[str] | None,
        typer.Option("--task-option", metavar="NAME=VALUE", help="Set a per-host option of the task for this host"),
    ] = None,
    secret_file: SecretFile = None,
    certificates: Certificates = None,
) -> None:
    """Save the model of a run, from its newest checkpoints or from its running peers. For gossip, this is the mean of all peers."""
    check_sizes({"sources": sources, "save": save, "task": task, "task_options": task_options})
    from grapevine.cli.export import export_checkpoints, export_running

    folders = [Path(source) for source in sources]
    if len(sources) > 1 or folders[0].is_dir() or ":" not in sources[0]:
        export_checkpoints(folders, save, console, task, task_options or ())
        return
    address, keyrings = _peer_at(sources[0], secret_file, certificates)
    run_loop(export_running(address, keyrings, save, console, task, task_options or ()))


@app.command()
def init(
    path: Annotated[Path, typer.Argument(help="File to write")] = Path("grapevine.toml"),
    force: Annotated[bool, switch("--force", "Overwrite the file")] = False,
) -> None:
    """Write a config file with all options, their defaults and comments."""
    from grapevine.cli.template import write_template

    write_template(path, force=force)
    console.print(f"wrote {path}; run it with: grapevine up --config {path}")
