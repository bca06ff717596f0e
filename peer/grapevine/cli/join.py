"""`grapevine join` adds this host to a running cluster, in the slot of a missing peer or a new one. `grapevine invite` prints the
instructions for this. The user must copy the files with the task and any plug-ins, because peers never send code to each other."""

import signal
import sys
from collections.abc import Mapping
from contextlib import closing, nullcontext
from getpass import getpass
from pathlib import Path

from rich.console import Console

from grapevine.checkpoints.notes import has_ended, limits_of
from grapevine.cli.invitations import files_to_copy, join_command, keyrings_to_try, named_classes
from grapevine.cli.options import allowed_task
from grapevine.launch.addresses import check_address
from grapevine.launch.invitations import read_invitation
from grapevine.launch.slots.start import Slot, SlotSearch, has_sites, no_slot, request_invitation
from grapevine.launch.slots.tickets import Ticket, TicketFile
from grapevine.members.deadlines import LONGEST_WAIT_SECONDS
from grapevine.monitoring.terminal.console import Reporter
from grapevine.options.config import HOST_OPTIONS, SCRIPT, Config, options_in, validated
from grapevine.options.interfaces import JOIN
from grapevine.options.plan import DEFAULT
from grapevine.options.plug_ins import PLUG_IN_OPTIONS, names_class
from grapevine.options.run_names import name_of
from grapevine.options.task_names import file_of, is_own_task
from grapevine.security.keyring import Keyring, find_keyring, is_local, private_keyring, shared_with_user
from grapevine.security.secret import VARIABLE
from grapevine.system.event_loop import run_loop
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.transport.client import NotAdmitted, PeerUnreachable


def join(
    address: str,
    own: Config,
    console: Console,
    task: str | None = None,
    announce: str | None = None,
    *,
    algorithm: str | None = None,
    topology: str | None = None,
) -> None:
    """Run a new peer of a running cluster on this host.

    Args:
        address: An invitation, or the address of any peer of the cluster.
        own: The options that the user set for this host.
        console: Where to print the progress.
        task: The task whose code the user allows to run here. Built-in tasks need no permission.
        announce: The public address of this host.
        algorithm: The plug-in algorithm whose code the user allows to run here.
        topology: The plug-in topology whose code the user allows to run here.

    Raises:
        ConfigError: If an option is invalid, or the run needs code that the user did not name.
        Fatal: If the peer can't join, or its training fails.
    """
    is_invited = "/" in address  # by a person, so it waits for the next run. A service must end with its run
    address, chosen = read_invitation(address, own.secret_file, own.certificates)
    options = _own_options(own, task, algorithm, topology)
    if announce:
        check_address(announce, "--announce")
    if chosen is None and not is_local(address) and sys.stdin.isatty():
        chosen = find_keyring(None, None, {VARIABLE: getpass("Secret of the cluster (not shown): ")})
    reporter = Reporter(console)

    async def run(slot: Slot) -> None:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # so ctrl-C interrupts the imports
        slot = slot._replace(config=slot.config.model_copy(update={"task": allowed_task(slot.config.task, task)}))
        # Imported only now, because it loads torch; a wrong secret is reported before that.
        from grapevine.cli.standalone import run_peer

        _check_task(slot.config.task)
        slot = slot._replace(config=_with_own_batch(_for_this_host(slot.config, own), own, reporter))

        def remember(addresses: Mapping[int, str]) -> None:
            file.store(Ticket(slot=slot.number, addresses=dict(addresses), limits=limits_of(slot.config)))

        with shared_with_user(slot.keyring) if slot.keyring.secrets else nullcontext():
            await run_peer(slot, reporter, remember)

    def on_taken(slot: int) -> None:
        reporter.emit(f"another peer took slot {slot}; trying the next empty slot", "slot-taken", slot=slot)

    command = {
        "address": address,
        "announce": announce,
        "listen": own.listen,
        "device": own.device,
        "folder": Path.cwd(),
    }
    with closing(TicketFile(command, own.checkpoint)) as file, reporter.until_interrupted():
        ticket = file.ticket
        search = SlotSearch(
            *([address], chosen, lambda text: reporter.emit(text, "waits-for-run"), on_taken),
            announce=announce,
            ticket=ticket,
            client=file.client,
            has_ended=lambda: (
                not is_invited and bool(ticket and own.checkpoint and has_ended(own.checkpoint, ticket.limits))
            ),
            wait_seconds=own.start_timeout if "start_timeout" in own.model_fields_set else LONGEST_WAIT_SECONDS,
        )
        try:
            run_loop(search.run(options, run))
        except PeerUnreachable as error:
            if isinstance(error, NotAdmitted) and is_invited:
                raise NotAdmitted(
                    f"the run at {address} has a different secret; ask its host for the current invitation"
                ) from None
            if isinstance(error, NotAdmitted) or ticket is None or not search.has_ended():
                raise
            reporter.emit(f"peer {ticket.slot}: the run has ended, and no new one answers at {address}", "ended")


def _own_options(own: Config, task: str | None, algorithm: str | None, topology: str | None) -> dict[str, object]:
    """Return the options of this host that take precedence over those of the run. Raise ConfigError."""
    # The run's values replace the defaults of the task. `_for_this_host` adds the options of the task.
    of_run = {name for name, source in own.origins.sources.items() if source == "task"}
    of_run -= {*HOST_OPTIONS, *PLUG_IN_OPTIONS}
    of_run |= {"task_options", "task"} if own.task == task else {"task_options"}
    of_run.add("batch_size")  # `_with_own_batch` adds that of this host
    options = {name: value for name, value in own.model_dump(exclude_unset=True).items() if name not in of_run}
    for name, value in (("algorithm", algorithm), ("topology", topology)):
        if names_class(name, value):
            options[name] = value
        elif value is not None:
            raise ConfigError(
                f"--{name}: the cluster sets this option; leave it out, unless it is a plug-in (module:Class)"
            )
    return options


def invite(address: str, chosen: Keyring | None, console: Console) -> None:
    """Print instructions for joining a run from a new host. Raise Fatal or ConfigError.

    Args:
        address: The address of any peer of the run.
        chosen: The secret or certificates that the user specified, or None.
        console: Where to print.
    """
    keyring, status, invitation = answer = run_loop(request_invitation(address, keyrings_to_try(address, chosen)))
    if not (invitation.empty_slots or invitation.new_slots):
        raise Fatal(ExitCode.REFUSED, no_slot(address, answer))
    is_added = status.peer >= status.num_peers and 0 not in invitation.lost_slots  # such a peer is often behind NAT
    reachable = address if status.only_forwards else invitation.addresses[0 if is_added else status.peer] or address
    grows = ", and it can grow" if invitation.new_slots else ""
    lines = [
        f"{len(invitation.empty_slots)} of {status.num_peers + status.num_added} slots of run {name_of(status.run)!r} are empty{grows}. "
        "To join from a new host:"
    ]
    is_script, classes = status.task == SCRIPT, named_classes(status)
    command = f"    {join_command(reachable, classes, is_script=is_script)}"
    lines += [f"- Copy {file} to the folder from which you start Grapevine there." for file in files_to_copy(classes)]
    if has_sites(invitation):
        lines += _for_sites(reachable, keyring)
    elif keyring.certificates is not None:
        lines += ["- Copy a folder with certificates there (--certificates).", "- Run this command:"]
        lines.append(f"{command} --certificates FOLDER{' SCRIPT' if is_script else ''}")
    elif is_script:
        lines += ["- Write the secret of the cluster to a file there:", f"    {keyring.secrets[0]}"]
        lines += ["- Run this command:", f"{command} --secret-file FILE SCRIPT"]
    elif status.num_peers == 1 and chosen is None and keyring != private_keyring():
        line = join_command(f"{reachable}/{keyring.secrets[0]}", classes)
        lines += ["- Run this command, which contains the secret:", f"    {line}"]
    else:
        lines += ["- Run this command:", command]
        if not is_local(reachable):
            lines += ["- Paste the secret of the cluster when the command asks for it:", f"    {keyring.secrets[0]}"]
    for line in lines:
        console.print(line, soft_wrap=True)


def _for_sites(address: str, keyring: Keyring) -> list[str]:
    how = "- Run the training script there, and give grapevine.Gossip or its callback"
    if keyring.certificates is not None:
        return ["- Copy a folder with certificates there.", f'{how} the address {address} and certificates="FOLDER".']
    return [f"{how} this address, which contains the secret:", f"    {address}/{keyring.secrets[0]}"]


def _for_this_host(config: Config, own: Config) -> Config:
    """Return the run's config with this host's options of the task, and the task's defaults for a host. Raise Fatal or ConfigError."""
    from grapevine.training.loading import shared_options, task_defaults
    from grapevine.training.task import TaskError

    if not is_own_task(config.task):
        return config
    try:
        words = [*shared_options(config.task, config.task_options), *own.task_options]
        options = validated({"task": config.task, "task_options": words}).task_options
        defaults = task_defaults(config.task, options)
    except TaskError as error:
        raise Fatal(ExitCode.CONFIG, str(error)) from None
    unset = defaults.keys() & {*options_in(JOIN)} - {"batch_size", *config.model_fields_set}
    changed = {name: defaults[name] for name in unset} | {"task_options": options}
    parsed = validated(config.model_dump(exclude_unset=True) | changed)
    return config.model_copy(update={name: getattr(parsed, name) for name in changed})


def _with_own_batch(config: Config, own: Config, reporter: Reporter) -> Config:
    """Return the run's config with the batch size that the user has set for this host, and print its effect. Raise ConfigError."""
    if own.origins.of("batch_size") in (DEFAULT, "task") or own.batch_size == config.batch_size:
        return config
    config = config.with_own_batch_size(own.batch_size)
    if own.batch_size < config.batch_size:
        effect = f"accumulates passes of at most {own.batch_size}"
    else:
        effect = f"computes up to {config.own_chunks * config.batch_size // config.batch_chunks} in a round"
    reporter.emit(f"the run has batches of {config.batch_size} samples; this host {effect}", "said", style="dim")
    return config


def _check_task(task: str) -> None:
    """Raise Fatal if the task can't be loaded on this host."""
    from grapevine.training.loading import load_task_class
    from grapevine.training.task import TaskError

    try:
        load_task_class(task)
    except TaskError as error:
        copy = f"; copy {file_of(task)} from another host of the cluster to this folder" if is_own_task(task) else ""
        raise Fatal(
            ExitCode.CONFIG, f"every host needs the file with the task: {str(error).removesuffix('.')}{copy}"
        ) from None
