"""`--checkpoint` with `--split loader`: passes the state of the loop to the daemon, which writes it to the disk."""

import time
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from grapevine.checkpoints.snapshot import BadSnapshot, pack_tree
from grapevine.scripts.channel.shared_batches import CheckpointState
from grapevine.scripts.runtime.engine_connection import EngineConnection
from grapevine.scripts.runtime.state.weights import named_weights, names_in, plain_tensors
from grapevine.scripts.runtime.step_gradients.hooks import Gradients
from grapevine.sites.core.optimizers import StateError, parameters_of


class CheckpointSender:
    """Sends checkpoints to the daemon, with the parameter names that `grapevine export` needs.

    Args:
        sources: Returns the digest of each of the script's files.
    """

    def __init__(
        self, daemon: EngineConnection, gradients: Gradients, sources: Callable[[], Mapping[str, str]]
    ) -> None:
        self._daemon, self._gradients, self._sources = daemon, gradients, sources
        self._weights: dict[str, Tensor] = {}

    def describe(self) -> list[tuple[str, str]]:
        """Record the names of the weights, and return the digests of the script's files.

        Call this at the first step too: the user may edit the files later, and the model may be gone when the script has ended."""
        trained = [each for optimizer in self._gradients.optimizers for each in parameters_of(optimizer)]
        found = named_weights(trained)
        if {*map(id, found.values())} >= {*map(id, trained)} & {*map(id, self._weights.values())}:
            self._weights = found
        return [*self._sources().items()]

    def send(self, read_state: Callable[[], dict[str, Any]], steps: int) -> None:
        """Send a state from which the script can continue."""
        self._send(read_state, steps, is_final=False)

    def send_final(self, steps: int) -> None:
        """Send the weights at the end of the script."""
        self._send(lambda: {"groups": plain_tensors(self._weights), "steps": steps}, steps, is_final=True)

    def _send(self, read_state: Callable[[], dict[str, Any]], steps: int, *, is_final: bool) -> None:
        began, sources = time.monotonic(), self.describe()
        try:
            state = read_state()
            packed = pack_tree(state | {"names": names_in(state["groups"], self._weights), "is_final": is_final})
        except StateError, BadSnapshot:
            packed = None
        self._daemon.send_checkpoint(CheckpointState(steps, sources, time.monotonic() - began, is_final), packed)
