"""The size of an epoch with private data: the samples of all sites together."""

import asyncio

from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.joining import Joining
from grapevine.members.deadlines import LONGEST_WAIT_SECONDS
from grapevine.options.config import Config
from grapevine.system.exit_codes import ExitCode, Fatal


async def sum_of_sites(config: Config, control: ControlLinks, joining: Joining) -> int:
    """Wait until all sites have published their sizes, and return the sum. Raises Fatal.

    All peers must get the same number, so it has exactly the sites of `--peers`, even if the run may begin with fewer or can grow.
    """
    naming = asyncio.create_task(joining.waiting.keep_naming_absent())
    try:
        return await _wait_for_sizes(config, control, joining.timeout, LONGEST_WAIT_SECONDS * joining.rules.is_patient)
    finally:
        naming.cancel()


async def _wait_for_sizes(config: Config, control: ControlLinks, timeout: float, absent_seconds: float) -> int:
    """Wait `absent_seconds` for the last site to appear, and then `timeout` for its size."""
    loop, members = asyncio.get_running_loop(), control.coordination.members
    began = absent_at = loop.time()
    while True:
        sites = {j: members.get(j) for j in range(config.peers) if j != config.method.idle_peer}
        sizes = {j: 0 if site is None else site.site_samples for j, site in sites.items()}
        if all(sizes.values()):
            return sum(sizes.values())
        if None in sites.values() and loop.time() < began + absent_seconds:
            absent_at = loop.time()
        if loop.time() >= absent_at + timeout:
            missing = min(j for j, size in sizes.items() if not size)
            raise Fatal(
                ExitCode.ABSENT,
                f"peer {control.peer}: an epoch needs the size of each site's data, but peer {missing} has not sent it "
                f"within {loop.time() - began:.0f} s; start all sites, or count samples and steps instead of epochs",
            )
        await control.state_changed.next(1.0)
