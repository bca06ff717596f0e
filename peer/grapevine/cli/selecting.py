"""Complete the selection of a task's algorithm and graph with the settings in its checkpoints."""

import os
from collections.abc import Mapping
from pathlib import Path

from grapevine.options.config import Config
from grapevine.options.request import SHARED_BATCH
from grapevine.options.selection import Selection, is_selected_by_graph


def select(config: Config) -> Selection:
    """Return the algorithm of a command. A resumed run keeps the one that its graph selected up to 0.7, unless its optimizer changes."""
    if is_selected_by_graph(config.model_dump(exclude_unset=True)):
        saved = _resumed_settings(config)
        algorithm = SHARED_BATCH if config.topology == "complete" else "relay"
        if saved.get("algorithm") == algorithm and saved.get("optimizer", config.optimizer) == config.optimizer:
            return Selection(algorithm, "the run resumes from a checkpoint of this algorithm")
    return Selection(config.algorithm, config.origins.selection)


def kept_graph(config: Config) -> str | None:
    """Return the graph that a resumed run keeps instead of the default, or None."""
    if not (config.has_default_graph and (saved := _resumed_settings(config))):
        return None
    from grapevine.checkpoints.resumed import resumed_graph  # it imports torch

    return resumed_graph(config, saved)


def _resumed_settings(config: Config) -> Mapping[str, object]:
    """Return the settings in the newest readable checkpoint from which this host would resume."""
    if config.resume in ("auto", "never") and not (config.checkpoint and os.path.isdir(config.checkpoint)):
        return {}
    from grapevine.checkpoints.resumed import newest_settings
    from grapevine.launch.slots.restarts import Restarts

    is_own = config.resume == "auto" or Restarts(config, config.peer or 0).continues
    path = config.checkpoint if is_own else None if config.resume == "never" else Path(config.resume)
    return {} if path is None else newest_settings(path, config, config.run if is_own else None)
