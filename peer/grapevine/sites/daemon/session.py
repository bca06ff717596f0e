"""Connects the training loops of this host to a cluster. Each loop has its own peer."""

import asyncio
import logging
import os
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from grapevine.channel.variables import CLUSTER
from grapevine.daemon.base_peer import BasePeer, BoundPorts
from grapevine.daemon.step_driver import FINAL_SECONDS
from grapevine.launch.addresses import page_address, page_listen
from grapevine.launch.slots import known_peers
from grapevine.launch.slots.start import Slot, SlotSearch
from grapevine.members.deadlines import LONGEST_WAIT_SECONDS
from grapevine.options.plug_ins import PlugInFailed
from grapevine.options.request import SHARED_BATCH, SLOTS, ClusterRequest
from grapevine.options.run_names import run_id, seed_of
from grapevine.security.keyring import Keyring, find_keyring
from grapevine.sites.channel.messages import (
    DaemonFailed,
    Joined,
)
from grapevine.sites.daemon.listener import ScriptListener
from grapevine.sites.daemon.stop_requests import StopRequests
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal, OtherModel
from grapevine.system.own_process import print_notice

log = logging.getLogger("grapevine.peer")

#: The options with which the first host begins a run.
NEW_RUN: Final = {"peers": SLOTS, "algorithm": SHARED_BATCH}
#: How often the daemon checks whether the number of peers has changed, in seconds.
COUNT_SECONDS: Final = 0.25


class Session(ABC):
    """The base class of `SharingSession` and `GossipSession`.

    Args:
        stopped: Set when the user stops the loops, so that their exit does not count as a failure.
        keyring: The keys from an invitation, which replace those of the options.

    Attributes:
        joined: Indices of the loops that joined the cluster.
    """

    def __init__(
        self, request: ClusterRequest, stopped: asyncio.Event | None = None, keyring: Keyring | None = None
    ) -> None:
        self.joined: set[int] = set()
        self._request, self._keyring = request, keyring
        self._stopped = stopped or asyncio.Event()
        self._stops = StopRequests()
        self._first_listens = asyncio.Event()
        self._is_complete = False
        self._other_runs: set[str] = set()
        self._arrived = [asyncio.Event() for _ in range(request.num_loops)]  # a loop has joined, or never will

    @cached_property
    def search(self) -> SlotSearch:
        """The search for the slots of all loops. Raises ConfigError."""
        request = self._request
        certificates, secret_file = (
            None if path is None else Path(path) for path in (request.certificates, request.secret_file)
        )
        chosen = self._keyring or find_keyring(certificates, secret_file, os.environ)
        seed = next(each for each in (request.run_seed, request.seed, secrets.randbits(32)) if each is not None)
        new_run = {**NEW_RUN, "run": run_id(request.run, request.script, seed)}
        given = None if request.is_gossip else request.options.get("start_timeout")  # with gossip, the peer applies it
        return SlotSearch(
            request.addresses,
            chosen,
            print_notice,
            new_run=new_run,
            listen=request.listen,
            name=request.run,
            announce=request.announce,
            wait_seconds=LONGEST_WAIT_SECONDS if self._is_patient else given,
        )

    @property
    def _is_patient(self) -> bool:
        """Whether the user starts each host by hand. The hosts of `--hosts` also get `--join`, but they start together."""
        return self._request.is_patient and CLUSTER not in os.environ

    @abstractmethod
    def forget(self, number: int) -> None:
        """Handle the end of a loop's process. The first step no longer waits for it."""

    async def report_absence(self, number: int, code: int) -> None:  # noqa: B027
        """Hook for a loop that exited with `code` before it joined. Only gossip needs to act on it."""

    @abstractmethod
    async def connect(self, number: int, listener: ScriptListener) -> None:
        """Connect one loop to the cluster until it has ended. Errors are reported to the loop."""

    def _failure(self, error: Exception) -> DaemonFailed:
        if not isinstance(error, Fatal | ConfigError):
            log.error("a training loop lost the connection to its cluster", exc_info=error)
        code = error.code if isinstance(error, Fatal) else ExitCode.CONFIG
        is_refusal = isinstance(error, PlugInFailed) or code is ExitCode.EVICTED
        return DaemonFailed(str(error), int(code), is_refusal, has_other_model=isinstance(error, OtherModel))

    async def _run(self, number: int, slot: Slot, peer: BasePeer) -> None:
        """Run the peer of a loop until it stops. Raises Fatal, also if it has stopped before `_join`."""

        async def listening(bound: BoundPorts) -> Mapping[int, str]:
            self._first_listens.set()
            self._on_listening(slot, addresses := slot.address_book(bound.address))
            return addresses

        async with self._remembering(number, slot, peer):
            await peer.run(listening)
        if number not in self.joined:
            raise Fatal(ExitCode.ABSENT, f"peer {slot.number} stopped: {peer.stop_reason}")

    def _on_listening(self, slot: Slot, addresses: Mapping[int, str]) -> None:  # noqa: B027
        """Hook for a peer that has got its address."""

    def _join(self, number: int, slot: Slot, peer: BasePeer) -> Joined:
        """Record that a loop has joined the cluster, and return the message for it."""
        self.joined.add(number)
        self._arrived[number].set()
        port = peer.bound.metrics_port
        listen = page_listen(slot.config.listen, slot.config.metrics_port)
        page = page_address(listen, port, None) if port > 0 else ""
        first = self._request.addresses[0]
        address, entry = slot.address(peer.bound.address), first if first in slot.forwarders else ""
        return Joined(seed_of(slot.config.run), slot.number, peer.num_ready() - 1, address, page, entry=entry)

    async def _wait_for_other_loops(self, number: int) -> None:
        """Keep the first loop in the cluster until the others of this host have joined. Otherwise they would begin a new one."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FINAL_SECONDS):
                for arrived in () if number else self._arrived[1:]:
                    await arrived.wait()

    def _on_caller(self, slot: Slot, peer: BasePeer, address: str, run: str) -> None:
        """Handle an introduction from a peer that is training.

        If the first host is about to begin a run, it joins that peer's run instead.
        """
        if slot.begins and peer.state == "starting" and self.search.add_hint(address):
            peer.request_stop("an earlier run is still training")
        elif (
            peer.state == "training"
            and run != slot.config.run
            and run not in self._other_runs
            and len(self._other_runs) < SLOTS
        ):
            self._other_runs.add(run)
            print_notice(
                f"the peer at {address} is still training in an earlier run, which this peer could not reach; stop one of the two runs"
            )

    @asynccontextmanager
    async def _remembering(self, number: int, slot: Slot, peer: BasePeer) -> AsyncIterator[None]:
        """Persist the peers' addresses until training completes, so that a restarted host can rejoin. Local-only runs skip this."""
        if number or self._request.seed is not None:
            yield
            return
        first, has_ended = self._request.addresses[0], asyncio.Event()

        async def keep() -> None:
            stored = None
            while not has_ended.is_set():
                peers = known_peers.KnownPeers(peer.config.run, tuple(peer.control.neighbors.addresses.values()))
                if peer.state == "training" and peers != stored:
                    stored = peers
                    with suppress(OSError):  # the file is only a hint
                        await asyncio.to_thread(known_peers.remember, first, peers)
                with suppress(TimeoutError):
                    await asyncio.wait_for(has_ended.wait(), COUNT_SECONDS)

        keeping = asyncio.create_task(keep())
        try:
            yield
        finally:
            has_ended.set()
            await keeping
            if self._is_complete:
                known_peers.forget(first)
