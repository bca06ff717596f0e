"""Tells the user why a peer has not begun to train: which peers are absent, and whether clients without the secret try to connect."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Final

from grapevine.daemon.control_links import ControlLinks
from grapevine.members.deadlines import notice_pauses
from grapevine.members.records import State
from grapevine.options.config import Config
from grapevine.security.keyring import is_local
from grapevine.system.logs import event
from grapevine.system.own_process import print_notice

log = logging.getLogger("grapevine.peer")

#: A message names at most this many peers.
MAX_NAMED: Final = 5
#: The pause between two checks for unauthenticated connections.
CHECK_SECONDS: Final = 2.0
#: An older refusal no longer explains an absence, because that process has probably ended.
RECENT_SECONDS: Final = 60.0


class Waiting:
    """Reports on the absent peers, with pauses that grow. `prints` is whether to also print the reports, because the log is hidden."""

    def __init__(self, config: Config, control: ControlLinks, *, prints: bool) -> None:
        self._config, self._control, self._prints = config, control, prints
        self._now = asyncio.get_running_loop().time

    def absent(self) -> list[int]:
        """Return the ids of the run's initial peers that are not running."""
        own = self._control.coordination
        return [j for j in range(self._config.peers) if j != own.peer and not own.is_alive(j)]

    def names(self, peers: list[int]) -> str:
        """Return a list of peers with their addresses."""
        addresses = self._control.neighbors.addresses
        names = ", ".join(f"peer {j} ({addresses.get(j, 'no known address')})" for j in peers[:MAX_NAMED])
        return names + " and others" * (len(peers) > MAX_NAMED)

    def hint(self) -> str:
        """Return the end of a message for a peer that has trained before and finds no other, or ""."""
        has_trained = self._control.coordination.members.own.checkpoints
        is_alone = len(self.absent()) == self._config.peers - 1
        return "; the run may have ended while this peer was down" if has_trained and is_alone else ""

    async def keep_naming_absent(self) -> None:
        """Log for whom this peer waits, until this is cancelled."""
        began = self._now()
        for pause in notice_pauses():
            await asyncio.sleep(pause)
            if (absent := self.absent()) and not self._control.coordination.has_begun:
                waited = f"peer {self._control.peer} has waited {self._now() - began:.0f} s"
                text = f"{waited} for {self.names(absent)}: {'; '.join(self._reasons(absent))}{self.hint()}"
                log.warning("%s", text, extra=event("waits-for-peers", members=absent))
                if self._prints:
                    print_notice(text)

    def _reasons(self, absent: list[int]) -> Iterator[str]:
        refusals, addresses = self._control.refusals, self._control.neighbors.addresses
        refusals = {j: each for j, each in refusals.items() if self._now() < each.time + RECENT_SECONDS}
        if refused := next((refusals[j] for j in absent if j in refusals), None):
            yield f"{self._now() - refused.time:.0f} s ago, {refused.message}"
        others = [j for j in absent if j not in refusals]
        if any(j in addresses for j in others):
            yield "no answer yet; check the address, the firewall, and that Grapevine runs there"
        if any(j not in addresses for j in others):
            yield "a peer without an address must connect by itself"

    async def keep_reporting_strangers(self) -> None:
        """Log connections that fail to authenticate while a peer is absent or the run is open, until this is cancelled.

        A client with another secret ends the TLS handshake, so the server gets no reason and no address."""
        control, num_seen, num_new, due_at, pauses = self._control, 0, 0, 0.0, notice_pauses()
        is_host = self._config.is_open and not control.peer
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            before, num_seen = num_seen, control.transport.num_unauthenticated()
            num_new = num_new + num_seen - before if num_seen and (is_host or self.absent()) else 0
            if not num_new or self._now() < due_at:
                continue
            text = (
                f"peer {control.peer} refused {num_new} connection{'s' * (num_new > 1)} without the secret of this cluster; "
                "if another host is trying to join, give it the same secret or certificates"
            )
            log.warning("%s", text, extra=event("unauthenticated", connections=num_new))
            # Peers that search for their run probe the ports of their own host, so this is printed only in a wait for other hosts.
            is_waiting = control.coordination.members.own.state < State.TRAINING
            if self._prints and is_waiting and not is_local(self._config.listen):
                print_notice(text)
            num_new, due_at = 0, self._now() + next(pauses)
