"""The random id of a run, which tells it from other runs with the same name and secret.

Each process draws a token. The id is the set of the tokens of the peers that began the run, and two ids are of one run if they share a
token. So peers that begin with different views of each other need no agreement.

Only a majority of the run's first peers makes an id. Two majorities overlap, so their ids differ only if a peer has begun anew, without its
state and without meeting a peer that has it. A peer without an id takes that of the first peer that it meets. This covers restarts without
state, checkpoints of earlier releases, and minorities that train before they meet the others.
"""

import secrets
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:  # a user's loop imports this module, and must not import `statistics` with it (balancing/medians.py)
    from grapevine.members.records import Member

Tokens = frozenset[int]

NO_ID: Final[Tokens] = frozenset()
#: An id keeps this many tokens, the smallest ones.
MAX_TOKENS: Final = 32
#: The field of a refusal for another id.
OTHER_RUN: Final = "run_id"
#: How to start a peer without an id.
REMEDY: Final = "without its checkpoints, or with another --checkpoint folder"


def id_of(tokens: object) -> Tokens:
    """Return the id in a list of tokens from a file or a message. Invalid values are left out."""
    values = tokens if isinstance(tokens, Iterable) else ()
    return frozenset(sorted(each for each in values if type(each) is int and 0 < each < 1 << 64)[:MAX_TOKENS])


def is_same_run(one: Tokens, other: Tokens) -> bool:
    return not (one and other and one.isdisjoint(other))


class RunId:
    """The id of the run of one process. It never changes once it is set.

    Attributes:
        tokens: The id, or NO_ID.
        sleepers: The processes that have missed the end of an earlier run on this host. They are refused even without an id.
        min_founders: If not 0, any this many peers make an id, because the run has no fixed size.
        on_set: Functions to call when the id is set.
    """

    def __init__(self, tokens: Tokens = NO_ID) -> None:
        self.tokens = tokens
        self.sleepers: Collection[int] = ()
        self.min_founders = 0
        self.on_set: list[Callable[[], object]] = []
        self._own = 1 + secrets.randbits(63)

    @property
    def token(self) -> int:
        """The token of this process, or 0 once it has an id."""
        return 0 if self.tokens else self._own

    def admits(self, tokens: Tokens, process: int) -> bool:
        """Return whether a process with this id can belong to the run."""
        return is_same_run(self.tokens, tokens) and process not in self.sleepers

    def meet(self, tokens: Tokens) -> bool:
        """Take this id if there is none yet. Return whether it is of the same run."""
        if tokens and not self.tokens:
            self.tokens = tokens
            for notify in self.on_set:
                notify()
        return is_same_run(self.tokens, tokens)

    def begin(self, records: Collection[Member], reachable: Collection[int], num_peers: int) -> None:
        """Make an id if enough peers are ready or train, and no running peer has one.

        Args:
            records: Those of all known peers, including this one.
        """
        if self.tokens or any(not (each.token or each.has_left) for each in records):
            return
        ready = [each for each in records if each.slot in reachable and each.is_ready_or_training]
        has_majority = 2 * sum(each.slot < num_peers for each in ready) > num_peers
        if len(ready) >= self.min_founders if self.min_founders else has_majority:
            self.meet(id_of(each.token for each in ready))
