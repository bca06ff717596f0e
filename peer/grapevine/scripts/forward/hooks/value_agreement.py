"""Agrees on values through the default engine's leader, without its hooks. Loader sharding needs this for directory listings."""

import os
import threading
from multiprocessing.connection import Connection

from grapevine.scripts.forward.hooks.link import DaemonLink
from grapevine.scripts.forward.protocol.local_messages import ScriptRequest
from grapevine.scripts.forward.protocol.messages import SharedValue
from grapevine.scripts.runtime.engine_connection import EngineConnection


class ValueAgreement:
    """Serves only the process and the thread that create it. All others keep their own values."""

    def __init__(self, daemon: EngineConnection, connection: Connection) -> None:
        self._link = DaemonLink(connection, daemon.raise_refusal)
        self._owner = os.getpid(), threading.get_ident()

    def agree(self, key: int, value: bytes) -> bytes:
        """Propose a value for this key, and return the first value that any peer proposed."""
        if (os.getpid(), threading.get_ident()) != self._owner:
            return value
        answers = self._link.ask(ScriptRequest(()), SharedValue(key, False, value))
        return next((each.data for each in answers if isinstance(each, SharedValue)), value)
