"""Connects the file layer (file_access/) with a script's engine."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from grapevine.scripts.channel.journal_place import load_place
from grapevine.scripts.checkpoints.script_checkpoints import has_checkpoints
from grapevine.scripts.runtime.engine import Engine, ScriptContext
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.runtime.file_access.runs import Run
from grapevine.scripts.runtime.global_hooks import AFTER_STEP, hooked

#: The key under which the peers agree on the id of a run with checkpoints.
RUN_ID: Final = 1 << 33


@contextmanager
def following(context: ScriptContext, engine: Engine) -> Iterator[None]:
    """Let the file layer follow an engine inside a `with` block. Activate the engine first, so that its step hook runs first."""
    files = context.files
    files.position, files.before_save = lambda: engine.position, engine.before_save
    files.on_stale_read, files.has_own_results = engine.see_stale_read, context.request.has_own_data
    with hooked(AFTER_STEP, lambda *_: files.update()):
        yield


def begin_files(context: ScriptContext, agree: Callable[[int, bytes], bytes] | None) -> None:
    """Identify the run for the file layer, if a peer can restart. Only the default engine passes `agree`. Raises ClusterError."""
    if context.folder is None or (place := load_place(context.folder)) is None:
        return
    request = context.request
    with paused():
        has_checkpoint = request.checkpoint is not None and has_checkpoints(Path(request.checkpoint))
    is_resumed: bool | None = True
    if request.is_gossip or (request.splits_loader and request.checkpoint is not None):
        # These runs have no id. Without a checkpoint, this peer may still find others that are running.
        has_found_others = request.is_gossip and bool(request.reloads)
        name, is_resumed = "run", has_checkpoint or has_found_others or (None if request.seed is None else False)
    elif request.checkpoint is None or agree is None:
        name = f"{context.seed:08x}"
    else:  # all runs with this folder have the same seed
        name = agree(RUN_ID, os.urandom(8)).hex()
    context.files.begin(Run(place, name, is_resumed, has_checkpoint))
