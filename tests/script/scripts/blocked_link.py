"""Runs the command with an infinitely slow link between peers 0 and 1: its control messages arrive, but its vectors do not."""

import asyncio
import runpy

from grapevine.transport import base


class BlockedLink(base.Link):
    async def _write_frames(self):
        if {self._listener.peer, self.peer} == {0, 1}:
            await asyncio.Event().wait()
        await super()._write_frames()


base.Link = BlockedLink
runpy.run_module("grapevine", run_name="__main__")
