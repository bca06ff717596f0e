"""`grapevine export`: save the mean model of a run, from its checkpoints or from running peers."""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path

from rich.console import Console

from grapevine.checkpoints.checkpoints import CheckpointFile, files_of
from grapevine.checkpoints.phases import folder_of, last_phase
from grapevine.checkpoints.snapshot import BadSnapshot, Snapshot, SnapshotReader, read, read_facts
from grapevine.cli.options import allowed_task
from grapevine.members.run_id import is_same_run
from grapevine.monitoring.report.model_file import ModelFile, NotSaved, pack_model, restore_replica
from grapevine.monitoring.terminal.console import Reporter
from grapevine.monitoring.terminal.crawl import Crawl
from grapevine.options.config import SCRIPT, validated
from grapevine.options.request import SHARED_BATCH
from grapevine.security.keyring import Keyring
from grapevine.sites.export import write_mean
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.output import OutputFile
from grapevine.training.loading import declared_options, load_task_class, shared_options
from grapevine.training.model.replica import progress_of
from grapevine.training.task import Task, TaskError

#: The largest training state (model, optimizer and so on) that is accepted from a running peer, in bytes.
MAX_STATE_BYTES = 1 << 38
#: `grapevine export` gives up when a running peer has sent no data for this many seconds. The limit is high, because a peer sends its state
#: only at the end of its round.
SILENCE_SECONDS = 600.0


class Mean:
    """Averages the models of several peers. Only the running mean and one model are in memory at a time.

    With `shared-batch`, the result is the newest model instead, because older ones belong to idle or lagging peers. Peers that are
    quarantined or far behind are left out, unless there are no others. A task's local state is that of the most trained peer.

    Args:
        task: The task whose code the user allows to run on this host (--task).
        options: Per-host options of the task, as NAME=VALUE. Snapshots do not contain them.
    """

    def __init__(self, task: str | None, options: Sequence[str] = ()) -> None:
        self._allowed, self._options = task, options
        self.peers: list[int] = []
        self._total_weight = 0.0
        self.first: Snapshot | None = None  # its model becomes the mean

    def parts_needed(self, facts: Snapshot) -> list[str]:
        return self.parts_for(facts.settings["task"])

    def parts_for(self, task: str) -> list[str]:
        """Return the attributes of a task's snapshots whose tensors `add` needs. Raises ConfigError.

        Only a task's own `saved_state` can use the state of its own optimizer, for instance for an average of the weights."""
        parts = ["model", "integers", "task_state"]
        task = allowed_task(task, self._allowed)
        if task == SCRIPT:
            return parts
        try:
            kind = load_task_class(task)
        except TaskError as error:
            raise ConfigError(f"export: {error}") from None
        has_both = kind.optimizer is not Task.optimizer and kind.saved_state is not Task.saved_state
        return [*parts, "optimizer"] if has_both else parts

    def add(self, snapshot: Snapshot) -> None:
        """Add the model of a peer. Raise ConfigError if its parameters differ in name or shape, or if the user has not allowed its task."""
        if self.first is not None and not is_same_run(self.first.run_id, snapshot.run_id):
            raise ConfigError(f"export: peers {self.first.peer} and {snapshot.peer} belong to different runs")
        if self.first is not None and _defects(snapshot) != _defects(self.first):
            if _defects(snapshot) > _defects(self.first):
                return
            self.first, self.peers, self._total_weight = None, [], 0.0
        self.peers.append(snapshot.peer)
        self._total_weight += snapshot.weight_in_mean
        if self.first is None:
            allowed_task(snapshot.settings["task"], self._allowed)
            self.first = snapshot
        elif snapshot.fingerprint != self.first.fingerprint:
            raise ConfigError(f"export: peers {self.first.peer} and {snapshot.peer} have different models")
        elif "sums" in snapshot.optimizer:  # the peers all-reduce gradients, so their snapshots differ only in age
            self.first = max(self.first, snapshot, key=lambda each: each.position)
        elif _shares_batches(snapshot):
            self.first = max(self.first, snapshot, key=lambda each: each.round)
            self.peers = [self.first.peer]
        else:
            self.first.model.lerp_(snapshot.model, snapshot.weight_in_mean / self._total_weight)
            if progress_of(snapshot.task_state) > progress_of(self.first.task_state):
                self.first = replace(self.first, integers=snapshot.integers, task_state=snapshot.task_state)

    def _task_options(self, task: str, snapshot: Snapshot) -> tuple[str, ...]:
        """Return the saved options that the task still has, and then the typed ones. Raise ConfigError or TaskError."""
        typed = validated({"task": task, "task_options": self._options}).task_options
        for word in shared_options(task, typed):
            raise ConfigError(f"--task-option: export takes only options with per_host=True; leave out {word}")
        # Only the checkpoints of earlier releases have the options of their host.
        saved = snapshot.settings.get("task options", {}) | snapshot.settings.get("host options", {})
        return (*(f"{name}={saved[name]}" for name in declared_options(task) if name in saved), *typed)

    def write(self, path: Path, reporter: Reporter) -> None:
        first = self.first
        assert first is not None
        if first.is_quarantined:
            warning = f"peer {first.peer} was quarantined, so its model may be damaged; export from another peer"
            reporter.emit(warning, "export-quarantined", style="yellow", member=first.peer)
        if first.settings["task"] == SCRIPT:
            write_mean(first, len(self.peers), path, reporter)
            return
        config = validated({name: first.settings[name] for name in ("run", "task", "algorithm", "peers", "seed")})
        task = allowed_task(config.task, self._allowed)
        optimizer = first.optimizer if "optimizer" in self.parts_needed(first) else None
        try:
            of_run = {
                "task": task,
                "task_options": self._task_options(task, first),
                "optimizer": first.settings.get("optimizer", config.optimizer),
            }
            config = config.model_copy(update=of_run)
            replica = restore_replica(config, first.integers, first.task_state, first.fingerprint, optimizer)
        except TaskError as error:
            raise ConfigError(f"export: {error}") from None
        facts = {"rounds": first.round, "samples": first.samples_clock}
        with closing(ModelFile(OutputFile("--save", path))) as file:
            try:
                file.check(first.model, facts)
            except NotSaved as error:
                raise Fatal(ExitCode.CONFIG, str(error)) from None
            file.write(packed := pack_model(config, replica, first.model, facts))
        what = f"the mean of {len(self.peers)} of {max(config.peers, max(self.peers) + 1)} peers"
        if _shares_batches(first) or config.peers == len(self.peers) == 1:
            what = f"the newest model, from peer {first.peer}"
        reporter.emit(f"round {first.round}: {what}", "exported", round=first.round, peers=len(self.peers))
        reporter.model(path, is_state_dict=packed.is_state_dict)
        if packed.evaluation_error:
            warning = (
                f"the exported model could not be evaluated on the CPU: {packed.evaluation_error}; "
                "so saved_state() has only what evaluate() kept during the training"
            )
            reporter.emit(warning, "export-not-evaluated", style="yellow")
        if packed.error:
            raise Fatal(ExitCode.TASK, packed.error)


def _defects(snapshot: Snapshot) -> tuple[bool, bool]:
    return snapshot.is_quarantined, snapshot.is_behind


def _shares_batches(snapshot: Snapshot) -> bool:
    return validated({"algorithm": snapshot.settings["algorithm"]}).method.shares_batches


async def export_running(
    address: str,
    keyrings: Sequence[Keyring],
    path: Path,
    console: Console,
    task: str | None = None,
    options: Sequence[str] = (),
) -> None:
    """Write the mean model of a running cluster to a file, given the address of any peer. Raise ConfigError or Fatal."""
    crawl, mean, reporter = Crawl(address, keyrings, timeout=5.0), Mean(task, options), Reporter(console)
    try:
        await crawl.refresh()
        answering = crawl.answering
        if answering and answering[0].task == SCRIPT and answering[0].algorithm == SHARED_BATCH:
            from grapevine.scripts.export import write_weights

            foremost = crawl.client(max(answering, key=lambda each: each.round).peer)
            write_weights(memoryview(await foremost.script_weights(MAX_STATE_BYTES, SILENCE_SECONDS)), path, reporter)
            return
        servers = [status for status in answering if status.HasField("head") and status.head == status.peer]
        for status in servers or answering:
            mean.parts_for(status.task)  # importing the task can take long, so it must not happen during the transfer
            reader = SnapshotReader(mean.parts_needed)
            await crawl.client(status.peer).stream_snapshot(reader.add, MAX_STATE_BYTES, SILENCE_SECONDS)
            mean.add(reader.finish())
    except BadSnapshot as error:
        raise Fatal(ExitCode.ABSENT, f"export: the state of a peer {error}") from None
    finally:
        await crawl.close()
    mean.write(path, reporter)


def export_checkpoints(
    folders: Sequence[Path], path: Path, console: Console, task: str | None = None, options: Sequence[str] = ()
) -> None:
    """Write the mean of the models in the checkpoints of a run to a file. Raise ConfigError and Fatal.

    With `shared-batch`, it uses only the newest checkpoint."""
    mean, reporter = Mean(task, options), Reporter(console)
    if any(any(folder.glob("script-*.ckpt")) for folder in folders):
        from grapevine.scripts.export import checkpoints_in, newest_state, write_weights

        if of_script := checkpoints_in(folders):
            write_weights(newest_state(of_script, reporter), path, reporter)
            return
    if (phase := max(map(last_phase, folders))) > 1:
        earlier = f"for an earlier one, export {folders[0] / 'phase-1'} or another number"
        reporter.emit(f"this is phase {phase} of the script; {earlier}", "export-phase", phase=phase)
    # The first phase has no folder of its own.
    folders = [each.parent if each.name == "phase-1" and not each.exists() else each for each in folders]
    checkpoints = _find([folder_of(each, phase) for each in folders], reporter)
    newest = max((file for files in checkpoints.values() for file in files), key=lambda file: file.samples_clock)
    if _shares_batches(facts := _read(newest.path, read_facts)):
        checkpoints = {facts.peer: [newest]}
    chosen = _choose(checkpoints, newest)
    for peer in sorted(checkpoints):
        if peer in chosen:
            mean.add(_read(chosen[peer].path, partial(read, values=mean.parts_needed)))
        else:
            reporter.emit(
                f"peer {peer} has no checkpoint of round {newest.round}, so the model is the mean of the others",
                "checkpoint-missing",
                member=peer,
                round=newest.round,
            )
    mean.write(path, reporter)


def _choose(checkpoints: Mapping[int, Sequence[CheckpointFile]], newest: CheckpointFile) -> dict[int, CheckpointFile]:
    """Return the checkpoints to average, by the id of their peer.

    Unequal peers stop a few rounds apart. So a peer's last checkpoint counts if it is nearer to `newest` than to the one before that. If
    this leaves out a peer, an earlier round of which all have a checkpoint is preferred.
    """
    (foremost,) = (files for files in checkpoints.values() if newest in files)
    before = max((file.round for file in foremost if file.round < newest.round), default=0)
    last = {peer: max(files, key=lambda file: file.samples_clock) for peer, files in checkpoints.items()}
    recent = {peer: file for peer, file in last.items() if 2 * file.round >= before + newest.round}
    common = set.intersection(*({file.round for file in files} for files in checkpoints.values()))
    if len(recent) == len(checkpoints) or not common:
        return recent
    return {peer: file for peer, files in checkpoints.items() for file in files if file.round == max(common)}


def _read(file: Path, how: Callable[[Path], Snapshot]) -> Snapshot:
    try:
        return how(file)
    except BadSnapshot as error:
        raise Fatal(ExitCode.CONFIG, f"export: {file} {error}") from None


def _check_one_run(latest: Mapping[Path, Snapshot]) -> None:
    """Raise ConfigError unless the newest checkpoints of these folders are of one run. Scripts get a new name at each start."""
    for (one, first), (other, second) in combinations(latest.items(), 2):
        has_same_name = first.settings.get("task") == SCRIPT or first.settings.get("run") == second.settings.get("run")
        if not (has_same_name and is_same_run(first.run_id, second.run_id)):
            raise ConfigError(f"export: {one} and {other} belong to different runs; move one of them away")


def _find(folders: Sequence[Path], reporter: Reporter) -> dict[int, list[CheckpointFile]]:
    """Return the checkpoints in the folders, by the id of their peer. Raise ConfigError if the folders have no valid checkpoint."""
    found: dict[int, list[CheckpointFile]] = {}
    latest: dict[Path, Snapshot] = {}  # by folder
    damaged = 0
    for own in sorted(path for folder in folders for path in folder.glob("peer-*")):
        match = re.fullmatch(r"peer-(\d+)", own.name)  # folders with other names have checkpoints of earlier runs
        for path in files_of(own.parent, int(match[1])) if match is not None else ():
            try:
                facts = read(path, values=False)
            except BadSnapshot as error:
                reporter.emit(f"{path} {error}; it is not used", "checkpoint-damaged", path=str(path))
                damaged += 1
                continue
            found.setdefault(facts.peer, []).append(CheckpointFile(facts.round, facts.samples_clock, path))
            latest[own] = facts
    _check_one_run(latest)
    if damaged and not found:
        raise ConfigError(f"export: none of the {damaged} checkpoints in {folders[0]} can be used")
    if not found:
        raise ConfigError(f"export: there is no checkpoint in {folders[0]}; use the folder of --checkpoint")
    return found
