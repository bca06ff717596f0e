"""The time before the first step and after the last one, and that of the commands that do not train."""

import shlex
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from costing.recording import GRAPEVINE, LOOP, PYTHON, TASK, Recording, fit, loop, record, up
from costing.row import Amount, Cost, Row
from costing.step_rows import open_run
from costing.workload import Workload
from grapevine.launch.addresses import free_address

CHECKPOINTED: Final = "--peers 2 --checkpoint kept"
CONVERT: Final = "import torch, safetensors.torch as s; s.save_file(torch.load('plain.pt', mmap=True)[0], 'a')"
type Commands = Callable[[Workload], list[str]]


def _until_step(recording: Recording) -> Amount:
    """Return the time until the only step of a run. Its pass is the last one, because the earlier ones are checks."""
    return recording.between(recording.began, recording.marks()[-1].wall)


def _after_model(recording: Recording) -> Amount:
    return recording.between(recording.marks("model")[0].wall, recording.marks()[-1].wall)


def _after_steps(recording: Recording) -> Amount:
    """Return the time until the exit. For a Python program, it ends with its last line, because Python needs a second to unload torch."""
    return recording.between(
        recording.marks()[-1].wall, next((each.wall for each in recording.marks("saved")), recording.ended)
    )


def _whole(recording: Recording) -> Amount:
    return recording.between(recording.began, recording.ended)


def _compare(part: Callable[[Recording], Amount], commands: Commands, plain: str, steps: int, parameters: int) -> Cost:
    workload = Workload(parameters, steps=steps)
    return part(record(workload, *commands(workload))), part(record(workload, loop(plain)))


def _start(commands: Commands, part: Callable[[Recording], Amount] = _until_step) -> Callable[[int], Cost]:
    return partial(_compare, part, commands, "plain", 1)


def _end(commands: Commands) -> Callable[[int], Cost]:
    return partial(_compare, _after_steps, commands, "plain_with_result", 20)


def _up(options: str) -> Commands:
    return lambda workload: [up(workload, options)]


def _join(parameters: int) -> Cost:
    workload = Workload(parameters)
    with Recording(workload) as recording:
        command = open_run(recording, task="--task costing.task:WithSteps")
        recording.wait(lambda: recording.marks("step"))
        began, pid = time.monotonic(), recording.start(command)
        recording.wait(lambda: recording.marks("step", pid))
    first = recording.marks("step", pid)[0]
    return Amount(first.wall - began, first.cpu), _until_step(record(workload, loop("plain")))


def _from_checkpoint(ours: str, plain: str, part: Callable[[Recording], Amount], parameters: int) -> Cost:
    """Time two commands in a folder with the checkpoints of `up` and of the plain loop after one step."""
    workload = Workload(parameters, steps=1)
    with tempfile.TemporaryDirectory() as folder:
        record(workload, up(workload, CHECKPOINTED), loop("plain_with_checkpoints"), folder=folder)
        return part(record(workload, ours, folder=folder)), part(record(workload, plain, folder=folder))


def _plan(peers: int) -> Cost:
    ours = record(Workload(), f"{GRAPEVINE} plan --topology random-regular --peers {max(peers, 6)} --json")
    return _whole(ours), _whole(record(Workload(), f"{PYTHON} -c 'import torch'"))


_RESULT: Final = "one evaluation of 2 x 2,000 samples, and one save"
_RESUME: Final = up(Workload(steps=2), CHECKPOINTED), loop("plain_with_checkpoints"), _until_step
_EXPORT: Final = f"{GRAPEVINE} export kept {TASK} --save b.safetensors", f"{PYTHON} -c {shlex.quote(CONVERT)}", _whole
ROWS: Final = [
    Row("up-start", "from `up` to the first step", "plain loop", _start(_up("--peers 2")), is_main=True),
    Row("up-end", "from the last step to the exit", _RESULT, _end(_up("--peers 2")), is_main=True),
    Row("up-checks", "from `model()` to the first step", "plain loop", _start(_up("--peers 2"), _after_model)),
    Row("dpsgd-end", "the end of `up` with `dpsgd`", _RESULT, _end(_up("--peers 2 --algorithm dpsgd"))),
    Row("fit-start", "from `fit` to the first step", "plain loop", _start(lambda workload: [fit(workload)])),
    Row("fit-end", "the end of `fit`", _RESULT, _end(lambda workload: [fit(workload)])),
    Row("join-start", "from `join` to its first step", "plain loop", _join),
    Row("gossip-start", "the start of `Gossip`", "plain loop", _start(lambda _: 2 * [loop("gossip", free_address())])),
    Row("run-start", "the start of `run`", "plain loop", _start(lambda _: [f"{GRAPEVINE} run --local 2 {LOOP} plain"])),
    Row("resume", "a resume of `up`", "plain loop with `torch.load`", partial(_from_checkpoint, *_RESUME)),
    Row("export", "`export`", "a program that converts a checkpoint", partial(_from_checkpoint, *_EXPORT)),
    Row("plan", "`plan` of MATCHA", "`import torch`", _plan, size=100, counts="peers"),
]
