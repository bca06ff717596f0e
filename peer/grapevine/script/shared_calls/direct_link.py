"""Exchanges outputs and gradients with the other scripts of this host, without waking the daemon (protocols/shared_calls/direct.py)."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from grapevine.channel.board import REPORT_BYTES, VECTOR_BYTES, SharedBoard
from grapevine.protocols.shared_calls.direct import Participant
from grapevine.protocols.shared_calls.exchange import merge_unanimous
from grapevine.protocols.shared_calls.local_messages import BoardAddress
from grapevine.protocols.shared_calls.messages import LogEntry, Position, ShardReport


class DirectLink:
    """A script's connection to the board of its host. Raises OSError."""

    def __init__(self, address: BoardAddress, slot: int) -> None:
        self._board = SharedBoard(address.files)
        self._participant = Participant(self._board, address.peers, slot)
        self._position: Position = ()  # of the last report

    def can_carry(self, report: ShardReport, vector: Tensor | None) -> bool:
        """Return whether a report and its vector suit the board. A veto or a repeated report needs the leader."""
        fits = len(report.data) < REPORT_BYTES if vector is None else vector.nbytes <= VECTOR_BYTES
        return fits and bool(report.shard_sizes) and report.position > self._position

    def is_open(self) -> bool:
        return self._participant.can_exchange()

    def leave(self, position: Position) -> None:
        """Record that the report for this position goes to the daemon."""
        self._position = position
        self._participant.leave()

    def exchange(
        self, report: ShardReport, vector: Tensor | None, request_close: Callable[[], object]
    ) -> LogEntry | None:
        """Return the entry, and all-reduce the vector in place. After a failure, return None and leave the vector unchanged."""
        participant = self._participant
        if not participant.can_exchange():
            return None
        self._position = report.position
        index = participant.index
        if vector is not None:
            # The exchange before the last one used this memory. All scripts have read it, because they took part in the last one.
            self._vector_of(participant.rank, index, vector).copy_(vector)
        if (reports := participant.exchange(report, request_close)) is None:
            return None
        if vector is not None:
            first, *others = [
                self._vector_of(rank, index, vector) for rank, each in enumerate(reports.values()) if each.shards
            ]
            total = vector.copy_(first).float()
            for each in others:
                total.add_(each)
            if total is not vector:
                vector.copy_(total)
        return merge_unanimous(reports)

    def _vector_of(self, rank: int, index: int, like: Tensor) -> Tensor:
        offset = self._board.vector_offset(rank, index)
        return torch.frombuffer(self._board.memory, dtype=like.dtype, count=like.numel(), offset=offset)
