"""Keeps the best model of a run (`--monitor`), and gives its file to the other hosts.

During the training, one other peer copies each new file in the background. If no reachable peer has the best file, the next best one
takes its place. At the end, each peer copies the file before it accepts the final model, so its sources still wait for it
(tasks/task_end.py).
"""

import asyncio
import logging
import math
import re
import threading
from functools import partial
from itertools import chain
from typing import Any, Final

import torch
from torch import Tensor

from grapevine.assembly.parts import has_sites
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.copying import copying_from
from grapevine.gossip.ending import is_hung
from grapevine.members.records import Member, State
from grapevine.members.validation import Best, Monitor, Validation, metric_name
from grapevine.monitoring.report.best_model import BestFile
from grapevine.monitoring.report.model_file import pack_model
from grapevine.options.config import Config
from grapevine.system.address import host_of
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.system.logs import event
from grapevine.system.stopping import detached
from grapevine.training.model.replica import Replica
from grapevine.training.task import overrides, suggest
from grapevine.transport.client import PeerUnreachable

log = logging.getLogger("grapevine.evaluation")

#: The request for a piece of the file. The round of the model and the offset of the piece follow.
QUESTION: Final = b"best model "
PIECE_BYTES: Final = 1 << 24
#: The pause after a failed copy. If a peer makes no copy for that long, the next one does.
RETRY_SECONDS: Final = 5.0
#: A copy tries this many peers.
MAX_SOURCES: Final = 3
#: Precedes each piece, so that the reply is never empty.
MARK: Final = b"+"
#: Limit the size of a file that another peer sends. `saved_state` may return several copies of the weights, in another dtype.
FILE_BYTES, FILE_BYTES_PER_ELEMENT = 1 << 30, 32


class BestModel:
    """What one peer knows of the best model, and its file on this host.

    Attributes:
        best: The best validation so far, by any peer. The patience counts from it.
        kept: The model in the file on this host.
        is_final: Whether the choice of the file is fixed, because its sources are about to exit.
        monitor: The rule that compares validations.
    """

    def __init__(self, config: Config, replica: Replica, control: ControlLinks) -> None:
        self.best: Best | None = None
        self.kept: Best | None = None
        self.is_final = False
        self._available: Best | None = None  # the best file of any reachable peer
        self._writing, self._choosing = threading.Lock(), threading.Lock()
        self._lagging: dict[int, tuple[Best | None, float]] = {}  # the older file of a peer, and since when it has that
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
        if (best := self._available or self.best) is None:
            return None
        path = str(self._file.path) if self._file.has(best) else None
        lost = None if self.best is None or self.best.is_same(best) else _fields(self.best)
        return {
            "monitor": self._config.monitor,
            "mode": self._config.monitor_mode,
            **_fields(best),
            "series": best.series,
            "values": self._file.values(best),
            "path": path,
            "lost": lost,
        }

    async def begin(self, *, continues: bool) -> None:
        """Find the best model that this peer has saved, if the run `continues`."""
        self.best = self.kept = await asyncio.to_thread(self._file.begin, continues=continues)
        self.read_records()
        if continues:
            await self._find(self.best)

    def read_records(self) -> None:
        """Take over what the other peers have found, and note which of their files are within reach."""
        held, choose = self._control.coordination.members.held, self.monitor.choose
        connected, known = self._control.coordination.connected(), self.best
        # A peer that is cut off postpones its patience. That must not delay the others, if its record still reaches them.
        found = (best for j, (m, _) in held.items() if (best := m.best) and (j in connected or not best.is_same(known)))
        self._file.recognize(*(each for m, _ in held.values() for each in (m.best, m.kept)))
        with self._choosing:
            self._choose(*found)
            if not self.is_final:
                self._available = choose(self.kept, *(held[j].member.kept for j in connected))

    def _choose(self, *found: Best) -> None:
        before, self.best = self.best, (best := self.monitor.choose(self.best, *found))
        if before is not None and best is not None and best.series > before.series:
            cause = (
                "further sites have joined, so a model with their data"
                if best.peer == before.peer
                else f"peer {best.peer} judges the run now. Its test set differs, so its best model"
            )
            log.warning(
                "%s replaces that of round %d, which had %s %.4g",
                *(cause, before.round, self._config.monitor, before.value),
                extra=event("best-model-replaced", member=best.peer, round=before.round),
            )

    def postpone(self, last: Validation | None, seen: Validation) -> None:
        """Exclude the training since the last validation from the patience."""
        with self._choosing:
            if self.best is not None and last is not None:
                self.best = self.best.postponed(last, seen)

    def monitored(self, seen: Validation) -> str:
        """Return the name that `--monitor` has in a validation. Raises Fatal."""
        values, wanted = seen.values(), str(self._config.monitor)
        if (name := metric_name(wanted, values)) is None:
            raise Fatal(
                ExitCode.CONFIG, f"--monitor: the validation has no metric {wanted!r}; {suggest(wanted, values)}"
            )
        if name in dict(seen.metrics) and (name == "loss" or (name == "accuracy" and seen.accuracy is not None)):
            raise Fatal(
                ExitCode.CONFIG, f"--monitor {name}: evaluate() returns a metric with this built-in name; rename it"
            )
        return name

    def keep_if_best(self, model: Tensor, seen: Validation) -> None:
        """Save an evaluated model [d] if it is the best one so far. This blocks. Raises Fatal."""
        values, name = seen.values(), self.monitored(seen)
        if not math.isfinite(values[name]) and not self._was_not_finite:
            self._was_not_finite = True
            message = "--monitor: %s is %s in round %d, so this model is not saved as the best one, and counts as no improvement"
            log.warning(message, name, values[name], seen.round, extra=event("monitor-not-finite"))
        with self._writing:
            if (written := self._file.written()) is not None:  # the record of its peer may not have arrived
                self._keep(written)
            best, value = self.best, values[name]
            series = 0 if best is None else best.series + (has_sites(self._config) and not seen.is_comparable(best))
            # If the best file is out of reach, a worse model may be the next best one.
            new = self.monitor.improved(best, seen, value, series) or self.monitor.improved(
                self._available, seen, value, series
            )
            if new is not None:
                self._file.write(new, values, partial(pack_model, self._config, self._replica, model, is_final=False))
                self._keep(new)

    def _keep(self, kept: Best) -> None:
        with self._choosing:
            self._choose(kept)
            if self._file.path is not None:
                self.kept, self._available = kept, self.monitor.choose(self._available, kept)

    async def _find(self, best: Best | None) -> bool:
        """Return whether this host has that model, in its file or in its checkpoint folder."""
        if best is None:
            return False
        written = await asyncio.to_thread(self._file.written)
        if written is not None and not best.is_same(self.monitor.choose(best, written)):
            self._keep(written)  # a peer that shares the folder has found a better one, perhaps while this one slept
            return True
        if not await asyncio.to_thread(self._file.restore, best):
            return False
        self._keep(best)
        return True

    async def check_file(self) -> None:
        """After the run, restore the file from the checkpoint folder if necessary, and warn if this peer's file is gone."""
        self._file.end_sending()
        self.is_final, kept = True, self.kept
        if self._file.path is None or await self._find(self.best) or await self._find(self._available):
            return
        if kept is not None and kept.is_same(self._available):
            lost = event("best-model-lost", path=str(self._file.path))
            log.warning("%s no longer has the best model, from round %d", self._file.path, kept.round, extra=lost)
            self.kept = self._available = None

    # copies between hosts

    @property
    def needs_backup(self) -> bool:
        """Whether this peer is the one that has to copy the best file now. A peer on another host than its source is preferred."""
        coordination, best = self._control.coordination, self._available
        if best is None or self._file.path is None or best.is_same(self.kept) or not (sources := self._sources(best)):
            return False
        held = coordination.members.held
        host = host_of(held[sources[0]].member.address)
        peers = (held[j].member for j in {self._control.peer, *coordination.connected()} - {sources[0]})
        able = (each for each in peers if each.state is State.TRAINING and not is_hung(each))
        for each in sorted(able, key=lambda each: (host_of(each.address) == host, each.slot)):
            if each.slot == self._control.peer or not self._has_failed_to_copy(each, best):
                return each.slot == self._control.peer
        return False

    def _has_failed_to_copy(self, peer: Member, best: Best) -> bool:
        """Return whether a peer has made no progress with its copies, as with a full disk or with `--save none`."""
        now = asyncio.get_running_loop().time()
        kept, since = self._lagging.pop(peer.slot, (peer.kept, now))
        if best.is_same(peer.kept) or peer.is_copying or kept != peer.kept:
            return False
        self._lagging[peer.slot] = kept, since
        return now >= since + RETRY_SECONDS

    async def copy(self, neighbor: int | None = None) -> bool:
        """Copy the best file within reach, preferably from `neighbor`. Return whether this host has it now."""
        if self._file.path is None or (best := self._available) is None:
            return False
        if await self._find(self.best) or await self._find(best):
            return True
        for source in sorted(self._sources(best), key=lambda j: j != neighbor)[:MAX_SOURCES]:
            if await self._fetch(best, source):
                return True
        return False

    def _sources(self, best: Best) -> list[int]:
        """Return the other peers that can send this model, first the one that has evaluated it."""
        control, held = self._control, self._control.coordination.members.held
        peers = () if self._is_file_private else control.coordination.connected() & control.neighbors.addresses.keys()
        return sorted((j for j in peers if best.is_same(held[j].member.kept)), key=lambda j: (j != best.peer, j))

    async def answer(self, question: bytes) -> Tensor | None:
        """Return the piece that another peer's `copy` requests, or None if this peer does not give the file."""
        numbers = re.fullmatch(rb"(\d{1,15}) (\d{1,15})", question.removeprefix(QUESTION))
        if self._is_file_private or numbers is None:
            return None
        piece = await asyncio.to_thread(self._file.read_piece, self.kept, int(numbers[1]), int(numbers[2]), PIECE_BYTES)
        return None if piece is None else torch.frombuffer(bytearray(MARK + piece), dtype=torch.uint8)

    async def _fetch(self, best: Best, source: int) -> bool:
        """Try to copy the file of `best` from a peer. Return whether that succeeded."""
        file, timeout = self._file, self._config.round_timeout
        try:
            async with copying_from(self._control, source) as donor:
                offset, size = 0, PIECE_BYTES
                while size == PIECE_BYTES:
                    question = QUESTION + b"%d %d" % (best.round, offset)
                    reply = await donor.ask_script(question, len(MARK) + PIECE_BYTES, timeout)
                    if offset + len(reply) - len(MARK) > self._max_file_bytes:
                        raise OSError(f"its file has more than {self._max_file_bytes:,} bytes")
                    await asyncio.to_thread(file.write_piece, offset, piece := memoryview(reply)[len(MARK) :])
                    offset, size = offset + len(piece), len(piece)
            await detached(self._accept, best)
        except (PeerUnreachable, OSError) as error:
            log.info("the best model was not copied from peer %d: %s", source, error)
            return False
        finally:
            file.drop_pieces()
        return True

    def _accept(self, best: Best) -> None:
        """Use the received file, unless this host has got a better one meanwhile. Raises OSError."""
        if not self._writing.acquire(timeout=self._config.round_timeout):  # the task's `saved_state` may hang
            raise OSError("this peer is still writing its own file")
        try:
            if best.is_same(self.monitor.choose(best, self._file.written())):
                self._file.accept_pieces(best)
                self._keep(best)
        finally:
            self._writing.release()


def _fields(best: Best) -> dict[str, float]:
    return {name: getattr(best, name) for name in ("value", "round", "samples", "peer")}
