"""Checkpoints for `--split loader`. They need no replicated log, because a resumed script skips the earlier steps."""

import zlib
from pathlib import Path

from grapevine.channel.shared_memory import make_file, take_bytes
from grapevine.options.request import ClusterRequest
from grapevine.scripts.channel.shared_batches import CheckpointState
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.daemon.script_saving import ScriptSaver
from grapevine.shared_batch.messages import Origin
from grapevine.system.exit_codes import ConfigError


class LoopCheckpoints:
    """Reads and writes the checkpoints of one peer.

    Args:
        seed: The run's seed.
    """

    def __init__(self, request: ClusterRequest, seed: int) -> None:
        self.saver, self._seed = ScriptSaver(request), seed

    def read(self) -> tuple[Origin, Path] | None:
        """Return the id of the newest state and a temporary file with it, or None without checkpoints. Raises ConfigError."""
        if (found := self.saver.read_newest()) is None:
            return None
        try:
            (path := make_file(len(found.state))).write_bytes(found.state)
        except OSError as error:
            raise ConfigError(f"--checkpoint: can't load {found.path}: {error.strerror}") from None
        return Origin(found.header.position[0], zlib.crc32(found.state)), path

    def save(self, state: CheckpointState, step: int) -> None:
        """Write a state of the loop on a thread.

        Args:
            step: The number of the protocol's next step.
        """
        saver, data = self.saver, take_bytes(state.path) if state.path else None
        header = files.Header(
            (step, 0), (0, 0), state.steps, self._seed, saver.words, dict(state.sources), split="loader"
        )

        def write(_: files.Header | None) -> files.Header:
            assert data is not None
            files.write(saver.folder, header, None if state.is_final else b"", data.numpy().data)
            return header

        saver.save(header, None if data is None else write, state.seconds, is_final=state.is_final)
