"""`srun grapevine run SCRIPT`: runs the scripts of one Slurm task. launch/slots/slurm_step.py finds its cluster.

Each task is a peer of its own, because Slurm may bind it to its own cores and GPUs.
"""

import asyncio
import os
import signal
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from grapevine.channel.events import ClusterJoined, ClusterStarted, decode_events, read_lines
from grapevine.channel.variables import EVENTS
from grapevine.launch.slots.slurm_step import Step
from grapevine.options.request import ClusterRequest
from grapevine.scripts.launch.local.processes import launch
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice

WATCH_SECONDS: Final = 2.0


async def launch_task(
    step: Step, request: ClusterRequest, words: list[str], *, is_module: bool, log_dir: Path | None
) -> int:
    """Run the scripts of a task, as `launch` does. srun merges the outputs of all tasks, so the others print only their errors."""
    with ExitStack() as stack:
        if log_dir is not None:
            log_dir /= f"task-{step.task}"
        elif step.task:
            log_dir = Path(stack.enter_context(TemporaryDirectory(prefix="grapevine-")))
        running = launch(request, words, is_module=is_module, log_dir=log_dir, late_code=ExitCode.OK)
        if not step.task or log_dir is None:
            stack.callback(step.secret_file.unlink, missing_ok=True)
            return await running
        events = Path(stack.enter_context(TemporaryDirectory(prefix="grapevine-")), "events")
        os.environ[EVENTS] = str(events)
        watching = asyncio.create_task(_stop_if_too_late(step, events))
        stack.callback(watching.cancel)
        code = await running
        if watching.done() and watching.result():
            return ExitCode.OK
    if code == ExitCode.ABSENT and request.secret_file == str(step.secret_file):
        print_notice(f"the nodes must share {step.secret_file.parent}; if they do not, give all the same --secret-file")
    return code


async def _stop_if_too_late(step: Step, events: Path) -> bool:
    """Stop this task and return True if the first task exits before this one joins.

    Otherwise a script that fails early would hold its nodes for ten minutes.
    """
    while True:
        has_ended = not step.secret_file.exists()
        await asyncio.sleep(WATCH_SECONDS)
        if any(isinstance(each, ClusterStarted | ClusterJoined) for each in decode_events(read_lines(events))):
            return False
        if has_ended:
            print_notice(f"task {step.task} is exiting, because the first task ended before this one could join")
            signal.raise_signal(signal.SIGTERM)
            return True
