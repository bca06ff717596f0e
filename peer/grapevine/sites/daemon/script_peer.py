"""What the peers of all engines do because their trainer is a script in another process."""

from abc import abstractmethod
from collections.abc import Callable

from grapevine.daemon.base_peer import BasePeer
from grapevine.members.records import Member, State

#: Gets a peer, and the address and run name of another one that trains and has introduced itself.
OnCaller = Callable[[BasePeer, str, str], object]


class ScriptPeer(BasePeer):
    prints_notices = True
    _on_caller: OnCaller

    @abstractmethod
    def _script_work(self) -> int | None:
        """Return a number that changes while the script makes progress, or None while it waits."""

    def on_caller(self, member: Member, run: str) -> None:
        if member.state is State.TRAINING:
            self._on_caller(self, member.address, run)

    def _is_script_in(self, *states: str) -> bool:
        return (script := self.script_status()) is not None and script.state in states

    def _watch_script(self) -> None:
        """Report if the script hangs while it takes part in the training."""
        states = "training", "resting", "fast_forwarding", "cut_off"
        self.health.watch("script", lambda: self._script_work() if self._is_script_in(*states) else None)

    def _rounds_to_save(self) -> int | None:
        return self.totals.rounds if self._is_script_in("training", "cut_off") else None
