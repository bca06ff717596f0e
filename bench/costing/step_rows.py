"""The time of one peer for a batch, through each interface, over that of a plain loop."""

import json
import secrets
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, Final

from costing.recording import GRAPEVINE, LOOP, PYTHON, TASK, Recording, fit, loop, record, up
from costing.row import Amount, Cost, Row
from costing.workload import Workload
from grapevine.launch.addresses import free_address

PLAIN: Final = loop("plain")
TRAINER: Final = f"{PYTHON} -m costing.trainer_program"
type Commands = Callable[[Workload], Sequence[str]]


def workload_of(parameters: int, **changes: Any) -> Workload:
    """Return a workload that trains for several seconds. A model that is too small for a row only tests it."""
    steps = min(1_500_000_000 // parameters, 300) if parameters > 100_000 else 0
    return Workload(parameters, steps=max(steps, 60))._replace(**changes)


@cache
def _baseline(workload: Workload, command: str) -> Amount:
    return record(workload, command).per_batch()


def _step(commands: Commands, baseline: str = PLAIN, **changes: Any) -> Callable[[int], Cost]:
    def measure(parameters: int) -> Cost:
        workload = workload_of(parameters, **changes)
        return record(workload, *commands(workload)).per_batch(), _baseline(workload, baseline)

    return measure


def _up(options: str, baseline: str = PLAIN, **changes: Any) -> Callable[[int], Cost]:
    return _step(lambda workload: [up(workload, options)], baseline, **changes)


def _sites(name: str, baseline: str = PLAIN, options: object = None, **changes: Any) -> Callable[[int], Cost]:
    return _step(lambda _: 2 * [loop(name, free_address(), json.dumps(options or {}))], baseline, **changes)


def _script(options: str) -> Callable[[int], Cost]:
    return _step(lambda _: [f"{GRAPEVINE} run --local 2 {options} {LOOP} plain"])


def open_run(recording: Recording, options: str = "", task: str = TASK) -> str:
    """Start `grapevine peer`, and return the command that joins its run."""
    secret, address = recording.folder / "secret", free_address()
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32))
    recording.start(f"{GRAPEVINE} peer --address {address} {task} --secret-file secret --max-seconds 900 {options}")
    return f"{GRAPEVINE} join {address} {task} --secret-file secret"


def _peer_and_join(parameters: int) -> Cost:
    workload = workload_of(parameters)
    with Recording(workload) as recording:
        pid = recording.start(open_run(recording))
        recording.wait(lambda: len(recording.marks(pid=pid)) >= workload.steps)
    return recording.per_batch(), _baseline(workload, PLAIN)


_row = partial(Row, baseline="plain loop")
_DPSGD, _MUON, _MASTER = "--peers 2 --algorithm dpsgd", "muon and adamw", "master weights"
ROWS: Final = [
    _row("up-1", "a batch of `up`, one peer", measure=_up("--peers 1"), is_main=True),
    _row("up-2", "a batch of `up`, two peers", measure=_up("--peers 2"), is_main=True),
    _row(
        "up-large-batch", "the same with 512 samples", measure=_up("--peers 2", batch_size=512, steps=40), is_main=True
    ),
    _row("up-dpsgd", "a batch of `dpsgd`", measure=_up(_DPSGD), is_main=True),
    _row("up-ring", "the same with the ring", measure=_up("--peers 2 --algorithm ring-all-reduce"), is_main=True),
    _row("up-fixed-rate", "a batch of `dpsgd` with `--no-scale-lr`", measure=_up(f"{_DPSGD} --no-scale-lr")),
    _row("up-optimizers", "a batch of `up` with Muon and AdamW", measure=_up("--peers 2", optimizer=_MUON)),
    _row("up-copies", "a batch of `dpsgd` with master weights", measure=_up(_DPSGD, optimizer=_MASTER)),
    _row("up-table", "a batch of `up` with an embedding table", measure=_up("--peers 2", model="table")),
    _row(
        "up-small-tensors",
        "a batch of `up` with BatchNorm and layers of 30 units",
        measure=_up("--peers 2", model="small tensors", steps=100),
        size=30_000,
    ),
    _row("up-tiny", "a batch of `up` with a tiny model", measure=_up("--peers 2", steps=1000), size=10_000),
    Row(
        "up-checkpoints",
        "a batch of `up` with a checkpoint every 2 s",
        "plain loop with `torch.save`",
        _up("--peers 2 --checkpoint kept --checkpoint-every 2", loop("plain_with_checkpoints"), checkpoint_seconds=2),
    ),
    _row("peer-join", "a batch of `peer` and `join`", measure=_peer_and_join),
    _row("fit", "a batch of `fit`", measure=_step(lambda workload: [fit(workload)])),
    _row("gossip", "a batch of `Gossip`", measure=_sites("gossip")),
    _row("gossip-fixed-rate", "the same with `scale_lr=False`", measure=_sites("gossip", options={"scale_lr": False})),
    _row("gossip-batches", "the same with `batches`", measure=_sites("gossip_with_batches")),
    Row(
        "gossip-chunks",
        "the same with four `chunks`",
        "plain loop with accumulation",
        _sites("gossip_with_chunks", loop("plain_with_chunks")),
    ),
    _row("gossip-optimizers", "the same with Muon and AdamW", measure=_sites("gossip", optimizer=_MUON)),
    _row("gossip-copies", "the same with master weights", measure=_sites("gossip", optimizer=_MASTER)),
    _row("gossip-table", "the same with an embedding table", measure=_sites("gossip", model="table")),
    Row(
        "trainer",
        "a batch of a `Trainer` with the callback",
        "`Trainer` alone",
        _step(lambda _: 2 * [f"{TRAINER} {free_address()}"], TRAINER),
    ),
    _row("run", "a step of `run --local 2`, which shares the batch", measure=_script("")),
    _row("run-dpsgd", "a batch of `run --local 2` with `dpsgd`", measure=_script("--algorithm dpsgd")),
    _row("join-function", "a step of `grapevine.join`", measure=_step(lambda _: 2 * [loop("joined", free_address())])),
]
