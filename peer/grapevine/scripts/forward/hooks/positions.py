"""Assigns positions in the log.

Every peer runs the same script, so all peers number their events (forward passes and optimizer steps) identically. This number is the
event's position.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from zlib import crc32

from grapevine.scripts.forward.protocol.messages import Position

#: The index at which a forward pass's outputs are logged, after all its nested passes. All-reduces use the indices above it.
OUTPUTS_INDEX: Final = 1 << 40


class PositionCounter:
    """Numbers the script's events, and the log entries between them.

    Attributes:
        current: The position of the last event: the number of training forward passes, the number of events since the last of them,
            and one more index per level of nesting.
        num_all_reduces: The number of all-reduces since the last event.
        path: A checksum of the numbers of events between all training forward passes so far.
    """

    def __init__(self) -> None:
        self.current: Position = (0, 0)
        self.num_all_reduces = self.path = 0
        self._scopes: list[Position] = []  # the position of each running forward pass, plus the index of its last event

    @property
    def last_in_scope(self) -> Position:
        """The position of the last event at the current level of nesting."""
        return self._scopes[-1] if self._scopes else self.current[:2]

    def advance(self, *, is_training: bool) -> Position:
        """Advance to the next event, and return its position."""
        self.num_all_reduces = 0
        if self._scopes:
            scope = self._scopes[-1]
            self.current = (*scope[:-1], scope[-1] + 1)
            self._scopes[-1] = self.current
        elif is_training:
            self.path = crc32(b"%d " % self.current[1], self.path) if self.current[0] else 0
            self.current = (self.current[0] + 1, 0)
        else:
            self.current = (self.current[0], self.current[1] + 1)
        return self.current

    def next_all_reduce(self) -> Position:
        """Return the position of the next all-reduce.

        All-reduces are numbered separately from events, because a peer that replicated the forward pass has no all-reduce for it.
        """
        self.num_all_reduces += 1
        return *self.last_in_scope, OUTPUTS_INDEX + self.num_all_reduces

    @property
    def reads(self) -> Position:
        """The log position of the tensor reads since the last event. It follows the event's all-reduces and weight broadcast."""
        return *self.current[:2], 3 * OUTPUTS_INDEX

    @property
    def batches(self) -> Position:
        """The log position of the batches since the last event. It directly precedes the tensor reads."""
        return *self.current[:2], 3 * OUTPUTS_INDEX - 1

    @contextmanager
    def scope(self, position: Position) -> Iterator[None]:
        """Number the events inside a `with` block as nested in the forward pass at this position."""
        self._scopes.append((*position, 0))
        try:
            yield
        finally:
            self._scopes.pop()

    @property
    def is_nested(self) -> bool:
        """Whether a forward pass is running whose submodules have positions of their own."""
        return bool(self._scopes)
