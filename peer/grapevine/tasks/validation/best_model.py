"""Keeps the best model of a run (`--monitor`), and gives its file to every host at the end.

A peer copies the file before it accepts the final model, so the peers that have the file still wait for it (tasks/task_end.py).
"""

from __future__ import annotations

import asyncio
import logging
import math
from functools import partial
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.copying import copying_from
from grapevine.members.validation import Best, Monitor, Validation
from grapevine.monitoring.report.best_model import BestFile
from grapevine.monitoring.report.model_file import pack_model
from grapevine.options.config import Config
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.training.model.replica import Replica
from grapevine.training.task import overrides, suggest
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.evaluation")

#: The request for a piece of the file. The offset of the piece follows.
QUESTION: Final = b"best model "
PIECE_BYTES: Final = 1 << 24
#: Precedes each piece, so that the reply is never empty.
MARK: Final = b"+"
#: Limit the size of a file that another peer sends. `saved_state` may return several copies of the weights, in another dtype.
FILE_BYTES, FILE_BYTES_PER_ELEMENT = 1 << 30, 32


class BestModel:
    """What one peer knows of the best model, and its file on this host.

    Attributes:
        best: The best validation so far, by any peer.
        monitor: The rule that compares validations.
    """

    def __init__(self, config: Config, replica: Replica, control: ControlLinks) -> None:
        self.best: Best | None = None
        sign = 1 if config.monitor_mode == "min" else -1
        self.monitor = Monitor(sign, config.early_stopping_patience, config.early_stopping_threshold)
        self._config, self._replica, self._control = config, replica, control
        self._file = BestFile(config, control.peer, type(replica.task).__name__)
        own = chain(replica.module.parameters(), replica.module.buffers())
        self._max_file_bytes = FILE_BYTES + FILE_BYTES_PER_ELEMENT * sum(each.numel() for each in own)
        # With `saved_state`, the file may have more than the module's state, which alone may leave a site with private data.
        self._is_file_private = config.partition == "own" and overrides(replica.task, "saved_state")
        self._was_not_finite = False

    def described(self) -> dict[str, Any] | None:
        """Return the report's entry. Its `path` is None if this host does not have the file. This blocks."""
        if (best := self.best) is None:
            return None
        fields = {name: getattr(best, name) for name in ("value", "round", "samples", "peer")}
        path = str(self._file.path) if self._file.has(best) else None
        return {"monitor": self._config.monitor, "mode": self._config.monitor_mode, **fields, "path": path}

    async def begin(self, *, continues: bool) -> None:
        """Find the best model that this peer has saved, if the run `continues`."""
        self.best = await asyncio.to_thread(self._file.begin, continues=continues)

    def adopt(self, *others: Best | None) -> None:
        """Take over what other peers have found, if it is better."""
        self.best = self.monitor.choose(self.best, *others)

    def keep_if_best(self, model: Tensor, seen: Validation) -> None:
        """Save an evaluated model [d] if it is the best one so far. This blocks. Raises Fatal."""
        values, name = seen.values(), str(self._config.monitor)
        if name not in values:
            raise Fatal(ExitCode.CONFIG, f"--monitor: the validation has no metric {name!r}; {suggest(name, values)}")
        if name in dict(seen.metrics) and (name == "loss" or (name == "accuracy" and seen.accuracy is not None)):
            raise Fatal(
                ExitCode.CONFIG, f"--monitor {name}: evaluate() returns a metric with this built-in name; rename it"
            )
        if not math.isfinite(values[name]) and not self._was_not_finite:
            self._was_not_finite = True
            message = "--monitor: %s is %s in round %d, so this model is not saved as the best one, and counts as no improvement"
            log.warning(message, name, values[name], seen.round, extra=event("monitor-not-finite"))
        self.adopt(self._file.written())  # the record of its peer may not have arrived
        if (best := self.monitor.improved(self.best, seen, values[name])) is not None:
            self._file.write(best, partial(pack_model, self._config, self._replica, model, is_final=False))
            self.best = best

    async def check_file(self) -> None:
        """Restore the file from the checkpoint folder if necessary, and warn if the model that this peer has saved is lost."""
        if (best := self.best) is None or (path := self._file.path) is None:
            return
        if not await asyncio.to_thread(self._file.restore, best) and best.peer == self._control.peer:
            lost = event("best-model-lost", path=str(path))
            log.warning("%s no longer has the best model, from round %d", path, best.round, extra=lost)

    # copies between hosts

    async def copy(self, neighbor: int | None) -> None:
        """Copy the file if this host lacks it: from a `neighbor` that has the final model, else from its writer."""
        control, best = self._control, self.best
        if best is None or self._file.path is None or self._is_file_private:
            return
        for source in dict.fromkeys((neighbor, best.peer)):
            is_reachable = source is not None and source != control.peer and source in control.coordination.connected()
            if (
                is_reachable
                and source in control.neighbors.addresses
                and not await asyncio.to_thread(self._file.restore, best)
            ):
                await self._fetch(best, source)

    async def answer(self, question: bytes) -> Tensor | None:
        """Return the piece that another peer's `copy` requests, or None if this peer does not give the file."""
        offset = question.removeprefix(QUESTION)
        if self.best is None or self._is_file_private or not offset.isdigit() or len(offset) > 15:
            return None
        piece = await asyncio.to_thread(self._file.read_piece, self.best, int(offset), PIECE_BYTES)
        return None if piece is None else torch.frombuffer(bytearray(MARK + piece), dtype=torch.uint8)

    async def _fetch(self, best: Best, source: int) -> None:
        """Try to copy the file of `best` from a peer. If that fails, the report says that this host does not have it."""
        file, timeout = self._file, self._config.round_timeout
        try:
            async with copying_from(self._control, source) as donor:
                offset, size = 0, PIECE_BYTES
                while size == PIECE_BYTES:
                    reply = await donor.ask_script(QUESTION + b"%d" % offset, len(MARK) + PIECE_BYTES, timeout)
                    if offset + len(reply) - len(MARK) > self._max_file_bytes:
                        raise OSError(f"its file has more than {self._max_file_bytes:,} bytes")
                    await asyncio.to_thread(file.write_piece, offset, piece := memoryview(reply)[len(MARK) :])
                    offset, size = offset + len(piece), len(piece)
            await asyncio.to_thread(file.accept_pieces, best)
        except (PeerUnreachable, OSError) as error:
            log.info("the best model was not copied from peer %d: %s", source, error)
        finally:
            file.drop_pieces()
