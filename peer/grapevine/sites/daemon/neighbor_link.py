"""Connects a script that mixes gradients (neighbor_trainer.py) with the rounds of its peer. It sends `MixGradient` before each step."""

from functools import partial

from grapevine.sites.channel.connection import Message
from grapevine.sites.channel.gossip import MixGradient
from grapevine.sites.daemon.neighbor_trainer import NeighborTrainer
from grapevine.sites.daemon.script_link import ScriptLink


class NeighborLink(ScriptLink):
    _trainer: NeighborTrainer

    def _site_weight(self) -> float:
        """Return 1, because the mixed gradients are weighted already."""
        return 1.0

    def _with_samples(self, request: MixGradient) -> MixGradient:
        """Express the weight of a `grapevine.Gossip` site in the unit that all sites know."""
        if not (self.last.site.ranks and request.samples):
            return request
        return request._replace(samples=request.samples * self._batch_weight() * max(self._batch_sizes().values()))

    async def _request(self) -> Message | None:
        trainer, off_loop = self._trainer, self._peer.runner.off_loop
        while isinstance(request := await self._script.request(), MixGradient):
            self.has_ended = self._is_notified = False
            await off_loop(partial(trainer.hand_over, self._with_samples(request)))
            self._peer.control.state_changed.set()
            while trainer.waiting:
                await (off_loop(trainer.release) if self._is_over or self._is_stopped() else self._changed.next())
            self._script.send(request)
        return request
