"""The rendezvous of a multi-host process group. Its keys are relayed in the leader's messages, so no TCPStore has to listen."""

import threading
from collections.abc import Sequence
from typing import Any, Final

import torch.distributed as dist

from grapevine.scripts.forward.protocol.messages import StoreItems

#: How long a backend may wait for a key. Keys arrive only once per step, and the training does not wait for them.
KEY_SECONDS: Final = 3600.0

_Store: Any = getattr(dist, "Store", object)  # some builds of torch lack it


class MessageStore(_Store):  # type: ignore[misc]
    """An in-memory `torch.distributed.Store`.

    Attributes:
        published: The items that this process set, to be sent to the other processes.
    """

    def __init__(self) -> None:
        super().__init__()
        self.published: StoreItems = ()
        self._values: dict[str, bytes] = {}
        self._changed = threading.Condition()
        self._is_closed = False

    def receive(self, items: StoreItems) -> None:
        """Add the items of other processes."""
        with self._changed:
            self._values.update((key, bytes.fromhex(value)) for key, value in items)
            self._changed.notify_all()

    def close(self) -> None:
        """Make all waits for missing keys fail."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def set(self, key: str, value: bytes) -> None:
        with self._changed:
            self.published += ((key, value.hex()),)
            self.receive(self.published[-1:])

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[key]

    def check(self, keys: Sequence[str]) -> bool:
        return all(key in self._values for key in keys)

    def wait(self, keys: Sequence[str], timeout: object = None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or self.check(keys), KEY_SECONDS)
        if not self.check(keys):
            raise RuntimeError("a peer did not send its address")
