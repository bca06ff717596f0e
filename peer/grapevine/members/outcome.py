"""What the peer of a task publishes about the end of its run. proto/grapevine/v1/gossip.proto explains all fields."""

from typing import Final, NamedTuple

from grapevine.members.absence import Absence
from grapevine.members.digest import MAX_COUNT

#: An outcome names at most this many missing sites.
MAX_MISSING: Final = 16


class Outcome(NamedTuple):
    """Describes the final model of a run."""

    rounds: int = 0
    samples: int = 0
    num_peers: int = 0
    target_loss: float = 0.0
    seconds: float = 0.0
    batch_loss: float = 0.0
    missing: tuple[Absence, ...] = ()
    has_state: bool = False
    is_stopped_early: bool = False
    has_collapsed: bool = False

    @property
    def is_early(self) -> bool:
        """Whether the model has ended the run before its limit."""
        return self.target_loss > 0 or self.is_stopped_early

    def is_valid(self, num_slots: int) -> bool:
        has_sites = len(self.missing) <= MAX_MISSING and all(each.is_valid(num_slots) for each in self.missing)
        return has_sites and self.target_loss >= 0 and self.batch_loss >= 0 and 0 <= self.seconds <= MAX_COUNT


NO_OUTCOME: Final = Outcome()
