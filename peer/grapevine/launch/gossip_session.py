"""Connects the training loops of this machine to a run of a gossip algorithm. Each one is the trainer of a peer.

A peer needs the size of its model, so it starts at the first step of its loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from torch import Tensor

from grapevine.assembly.parts import BAD_INPUT, make_schedule
from grapevine.daemon.gossip_peer import GossipPeer
from grapevine.daemon.script_connection import ScriptConnection
from grapevine.launch.addresses import page_port
from grapevine.launch.door import Door
from grapevine.launch.process import open_peer
from grapevine.launch.session import Session
from grapevine.launch.start import Slot
from grapevine.options.config import validated
from grapevine.options.request import ClusterRequest
from grapevine.sharing import channel
from grapevine.system.exit_codes import ConfigError, ExitCode, Fatal
from grapevine.system.own_process import print_notice

#: A loop waits at most so many seconds for the earlier loops of this machine. So each gets the same slot and checkpoints in each run.
ORDER_SECONDS: Final = 30.0
#: If the training has not begun after so many seconds, a line says why.
PATIENT_SECONDS: Final = 5.0


class GossipSession(Session):
    def __init__(self, request: ClusterRequest, stopped: asyncio.Event | None = None) -> None:
        # A run continues only from checkpoints with its own name.
        super().__init__(request if request.checkpoint is None else request._replace(run_seed=0), stopped)
        self._has_slot = [asyncio.Event() for _ in range(request.num_loops)]

    def forget(self, number: int) -> None:
        self._has_slot[number].set()
        self._first_listens.set()

    async def connect(self, number: int, door: Door) -> None:
        script = ScriptConnection(await door.loop(number))
        try:
            options = self._options(number)
            make_schedule(validated(options))
            if isinstance(model := await script.request(), channel.Model):
                vector = channel.take_vector(Path(model.path), model.num_elements)
                await self._wait_for_turn(number)
                if fatal := await self.search.run(options, partial(self._train, number, script, model, vector)):
                    raise fatal
        except Exception as error:
            script.send(self._failure(ConfigError(str(error)) if isinstance(error, BAD_INPUT) else error))
        finally:
            self.forget(number)
            self._arrived[number].set()
            await script.finish()

    def _options(self, number: int) -> Mapping[str, object]:
        own = {"metrics_port": page_port(self._request.metrics_port, number)}
        return {"log_level": "error", "partition": "iid", "seed": 0, **self._request.options, **own}

    async def _wait_for_turn(self, number: int) -> None:
        if number:  # the first loop of this machine may have to start the run
            await self._first_listens.wait()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_slot[number - 1].wait(), ORDER_SECONDS)

    async def _train(
        self, number: int, script: ScriptConnection, model: channel.Model, vector: Tensor, slot: Slot
    ) -> Fatal | None:
        """Run the peer until its loop has ended, and return its error. Raises one after which the search should try again."""
        self._has_slot[number].set()
        until = time.monotonic() + slot.config.start_timeout
        make = partial(GossipPeer, script=script, model=model, vector=vector, is_stopped=self._stopped.is_set)
        async with open_peer(slot._replace(begins=True), make) as host:

            def explain() -> None:
                if host.state in ("starting", "ready") and not (number or host.control.coordination.has_begun):
                    wanted = slot.config.min_peers or slot.config.peers
                    print_notice(f"waiting until {wanted} processes have reached their first step")

            host.on_start.append(lambda: script.send(self._join(number, slot, host)))
            host.before_leaving = partial(self._wait_for_other_loops, number)
            asyncio.get_running_loop().call_later(PATIENT_SECONDS, explain)
            try:
                await self._run(number, slot, host)
            except Fatal as fatal:
                if not (number in self.joined or script.is_closed) and time.monotonic() < until:
                    raise
                return fatal
            finally:
                self._is_complete |= host.is_complete and not number
        return None if host.is_complete else Fatal(ExitCode.LOST, host.stop_reason)
