"""Probes the routes between the hosts, and opens ssh tunnels unless each host reaches all others."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from grapevine.scripts.launch.ssh.connection import Connection, Lost, Unusable
from grapevine.scripts.launch.ssh.job import Job
from grapevine.scripts.launch.ssh.messages import Probe, Probed, Ready
from grapevine.scripts.launch.ssh.network.routes import Routes
from grapevine.scripts.launch.ssh.network.tunnels import Tunnels, setting
from grapevine.system.address import Address


class Network:
    """Sets up the connectivity between the hosts.

    Attributes:
        hub: A host that all others reach, if there is one. It should begin the run.
    """

    def __init__(self, job: Job, notify: Callable[[str], object]) -> None:
        self.routes = Routes()
        self.hub: str | None = None
        self._job, self._notify, self._tunnels = job, notify, Tunnels(job, notify)
        self._has_tunnels = self._needs_tunnels = False

    async def survey(self, found: Mapping[str, tuple[Connection, Ready]], *, expects_more: bool) -> dict[str, str]:
        """Probe connectivity, open tunnels if needed, and choose a hub. Return the reason for each host that must be excluded.

        Args:
            expects_more: Whether other hosts may come later.
        """
        answers = await self._probe(found) if len(found) > 1 else {}
        for name, (_, ready) in found.items():
            self.routes.add_probes(name, ready, answers)
        # Open tunnels even if there is a hub, to keep the others connected if it fails. A late host may not reach any other directly.
        self._has_tunnels = expects_more or not self.routes.is_mesh
        reasons = await asyncio.gather(*(self._open_tunnel(name, *each) for name, each in found.items()))
        for name, (connection, _) in found.items():
            if connection.closed.done():  # its probes say nothing about the network
                self.routes.forget(name)
        self.hub, members = self.routes.choose_hub()
        self._needs_tunnels = self.hub is None and bool(members)
        if self._needs_tunnels:
            self._notify(
                f"no host is reachable from all others at port {self._job.port}, so they connect through ssh tunnels via the local host; "
                "opening that port on one host is usually faster"
            )
        why = dict(zip(found, reasons, strict=True))
        return {name: self._problem(name, why) for name in self.routes.callers if name not in members}

    async def add_late(self, name: str, connection: Connection, ready: Ready) -> None:
        """Prepare a host that has connected after the survey. Raise Lost."""
        if (reason := await self._open_tunnel(name, connection, ready)) and self._needs_tunnels:
            raise Lost(reason)

    def words(self, name: str, ready: Ready, addresses: Sequence[str]) -> list[str]:
        """Return the options of `grapevine run` for a host that joins at these addresses."""
        own, words = self.routes.endpoint(name, ready), [f"--join={each}" for each in addresses]
        if self._has_tunnels or own.public != own.listen:
            words += [f"--announce={own.public}", f"--listen={own.listen}"]
        if self._has_tunnels and "preset" not in self._job.options.given:  # a tunnel's address would select "local"
            words.append(f"--preset={'wan' if self._needs_tunnels else 'lan'}")
        return words

    async def close(self) -> None:
        await self._tunnels.close()

    async def _probe(self, found: Mapping[str, tuple[Connection, Ready]]) -> dict[str, dict[str, str]]:
        addresses = {name: list(ready.addresses) for name, (_, ready) in found.items()}
        for name, public in zip(
            found, await asyncio.gather(*(setting(each, "hostname") for each in found)), strict=True
        ):
            addresses[name] += [str(Address(public, self._job.port))] if public else []

        async def ask(name: str) -> dict[str, str]:
            others = list(dict.fromkeys(each for other in found if other != name for each in addresses[other]))
            with suppress(Lost, Unusable):
                return dict(zip(others, (await found[name][0].ask(Probe(others), Probed)).answers, strict=True))
            return {}

        return dict(zip(found, await asyncio.gather(*map(ask, found)), strict=True))

    async def _open_tunnel(self, name: str, connection: Connection, ready: Ready) -> str:
        """Open a tunnel if the run uses them. Return why that has failed, or ""."""
        if not self._has_tunnels:
            return ""
        self.routes.entrances.pop(name, None)
        if not (reason := await self._tunnels.open(name, connection)):
            self.routes.entrances[name] = ready.entrance
        return reason

    def _problem(self, name: str, reasons: Mapping[str, str]) -> str:
        target = "all other hosts" if self.hub is None else f"{self.hub} at {self.routes.endpoints[self.hub].public}"
        blocked = name if reasons[name] else next(each for each, reason in reasons.items() if reason)
        return (
            f"it can't reach {target}, and {blocked} has no ssh tunnel, because {reasons[blocked]}; change that, open port "
            f"{self._job.port} of one host to all others, or choose another with --port"
        )
