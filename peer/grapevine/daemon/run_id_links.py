"""Spreads the id of a run (members/run_id.py) over links that came up before it was set."""

from typing import Final

from google.protobuf.message import DecodeError

from grapevine.members.run_id import RunId, id_of
from grapevine.transport.base import Transport
from grapevine.wire import gossip_pb2 as wire

PREFIX: Final = b"\xffrun-id"


class RunIdLinks:
    """Sends the id before any later record, so that no peer without an id can join two runs with each other."""

    def __init__(self, transport: Transport, run_id: RunId) -> None:
        self._transport, self._run_id = transport, run_id
        self._run_id.on_set.append(self._send_to_all)

    def _send_to_all(self) -> None:
        for peer in list(self._transport.linked()):
            self.link_up(peer)

    def link_up(self, peer: int) -> None:
        if tokens := self._run_id.tokens:
            self._transport.send(peer, PREFIX + wire.RunId(tokens=tokens).SerializeToString())

    def receive(self, peer: int, data: bytes) -> str:
        """Handle a message with PREFIX. Return why the link must be closed, or ""."""
        try:
            tokens = id_of(wire.RunId.FromString(data.removeprefix(PREFIX)).tokens)
        except DecodeError:
            return "it sent an invalid id of its run"
        return "" if self._run_id.meet(tokens) else "it belongs to another run with the same name"
