"""Fast-forwards a late or restarted script through the completed phases of its run, using their final models."""

import mmap
import os
import weakref
from contextlib import suppress
from typing import Final

import torch
from torch import Tensor

from grapevine.gossip.core.algorithm import is_finite
from grapevine.launch.slots.start import Slot
from grapevine.members.site_lengths import Lengths, SitePlan
from grapevine.sites.channel.gossip import LATER_PHASE, LoopEnded, MeanReport, MixedModel, StepsReport
from grapevine.sites.channel.messages import LeftCluster
from grapevine.sites.daemon.script_connection import ScriptConnection
from grapevine.sites.daemon.script_requests import REQUESTS, SendPhase
from grapevine.system.exit_codes import ExitCode, Fatal
from grapevine.transport.client import PeerClient, PeerUnreachable
from grapevine.transport.forwarding.tunnel import route_to

STEPS_BYTES: Final = 4


class ModelFile:
    """Keeps a phase's model file open after it is unlinked. It is memory-mapped only while another host downloads it."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_APPEND)
        weakref.finalize(self, os.close, self._descriptor)

    def append_steps(self, steps: int) -> None:
        os.write(self._descriptor, steps.to_bytes(STEPS_BYTES))

    def as_bytes(self) -> Tensor:
        return torch.frombuffer(mmap.mmap(self._descriptor, 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)


async def fetch_phase(slot: Slot, request: SendPhase, vector: Tensor) -> int:
    """Copy the final model of a phase into the vector [d], from any peer, and return its number of steps. Raises Fatal."""
    size = vector.nbytes + STEPS_BYTES
    others = {peer: each for peer, each in slot.addresses.items() if peer != slot.number}
    for address in (*others.values(), *(route_to(peer, each) for each in slot.forwarders for peer in others)):
        with suppress(PeerUnreachable):
            async with PeerClient(address, slot.keyring.credentials()) as client:
                data = await client.ask_script(REQUESTS.encode(request), size, slot.config.round_timeout)
            if len(data) == size and is_finite(model := torch.frombuffer(data, dtype=vector.dtype, count=len(vector))):
                vector.copy_(model)
                return int.from_bytes(data[-STEPS_BYTES:])
    problem = f"the run already finished phase {request.phase}, and no peer sent a matching model from that phase"
    raise Fatal(ExitCode.LOST, f"{problem}; start the same script on all hosts")


async def skip_phase(script: ScriptConnection, steps: int) -> LeftCluster:
    """Fast-forward the script to the end of a phase whose final model is already in its vector. Return the final reply."""
    ends: list[LoopEnded] = []
    script.on_ended = ends.append
    while isinstance(report := await script.request(), StepsReport | Lengths):
        if isinstance(report, Lengths):
            script.send(SitePlan(report))
            continue
        has_model, averaged = report.leaves or not report.steps, MeanReport(is_premature=True, began=steps)
        script.send(MixedModel(has_model=has_model, position=LATER_PHASE, averaged=averaged))
    return LeftCluster(goes_on=any(each.goes_on for each in ends))
