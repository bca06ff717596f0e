"""Decides from the results of the probes which hosts can train together, and at which addresses each one joins the run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from grapevine.scripts.launch.ssh.messages import Ready


class Endpoint(NamedTuple):
    """The addresses at which a host accepts connections.

    Attributes:
        public: The address that other hosts dial.
        listen: The local bind address for these connections.
    """

    public: str
    listen: str


class Joining(NamedTuple):
    """Describes how a host joins the run.

    Attributes:
        addresses: The values of `--join`.
        awaited: The addresses of the running hosts, if this one must wait until they connect to it.
    """

    addresses: list[str]
    awaited: Sequence[str] = ()


@dataclass
class Routes:
    """The network routes between the hosts, by their names.

    Attributes:
        callers: For each probed host, the hosts that reach it, including itself.
        entrances: For each host with an ssh tunnel, the address at which it reaches the launcher's forwarder.
    """

    endpoints: dict[str, Endpoint] = field(default_factory=dict)
    callers: dict[str, set[str]] = field(default_factory=dict)
    entrances: dict[str, str] = field(default_factory=dict)

    def add_probes(self, name: str, ready: Ready, answers: Mapping[str, Mapping[str, str]]) -> None:
        """Choose the address at which most others reach a host.

        Args:
            answers: What each host has received from each address.
        """
        callers = {Endpoint(each, each): {name} for each in ready.addresses}
        for caller, received in answers.items():
            for address, answer in received.items():
                token, _, listen = answer.partition(" ")
                if token == ready.token and listen in ready.addresses:
                    callers.setdefault(Endpoint(address, listen), {name}).add(caller)
        self.endpoints[name], self.callers[name] = max(callers.items(), key=lambda item: len(item[1]))

    def forget(self, name: str) -> None:
        """Remove a lost host from the results, so that it does not count in the choice of the hub."""
        del self.callers[name]
        self.entrances.pop(name, None)
        for callers in self.callers.values():
            callers.discard(name)

    def endpoint(self, name: str, ready: Ready) -> Endpoint:
        """Return the endpoint of a host, which may be late or have a new address."""
        if name not in self.endpoints or self.endpoints[name].listen not in ready.addresses:
            self.endpoints[name] = Endpoint(ready.addresses[0], ready.addresses[0])
        return self.endpoints[name]

    @property
    def is_mesh(self) -> bool:
        return all(each >= self.callers.keys() for each in self.callers.values())

    def choose_hub(self) -> tuple[str | None, set[str]]:
        """Return the host that most hosts can reach, and the set of those hosts. The hub is None if more can reach the launcher."""
        choices: list[tuple[str | None, set[str]]] = [*self.callers.items(), (None, set(self.entrances))]
        return max(choices, key=lambda item: len(item[1]))

    def joining(self, name: str, running: Sequence[str], members: Sequence[str], hub: str | None) -> Joining:
        """Return where a host finds the run. Only a host whose own address comes first can begin one."""
        own, tunnel = self.endpoints[name].public, [self.entrances[name]] if name in self.entrances else []
        if not running:
            others = [] if hub is None or hub == name or self.is_mesh else [hub]
            return Joining([own, *tunnel, *self._reached(name, others)])
        direct = self._reached(name, [*running, *members])
        has_way = self._reached(name, running) or (tunnel and self.entrances.keys() & running)
        if name == hub and not has_way:
            return Joining([own, *tunnel], [self.endpoints[each].public for each in running])
        return Joining([*tunnel, *direct])

    def _reached(self, name: str, others: Sequence[str]) -> list[str]:
        """Return the addresses of the other hosts, except those that the probes have ruled out."""
        found = (each for each in others if name not in self.callers or name in self.callers.get(each, {name}))
        addresses = dict.fromkeys(self.endpoints[each].public for each in found)
        return [each for each in addresses if each != self.endpoints[name].public]
