"""Creates member records for tests. A member record contains what a peer publishes about itself."""

from typing import Any

from grapevine.members.digest import NO_DIGEST, Digest
from grapevine.members.records import Member, State


def record(slot: int, digest: Digest = NO_DIGEST, **values: Any) -> Member:
    """Return the member record of a peer that trains.

    slot: the number of the peer. values: fields of the record (`Member`) or of the statistics in it (`Digest`)."""
    own = {name: values.pop(name) for name in Member._fields if name in values}
    return Member(slot, version=1, state=State.TRAINING, digest=digest._replace(**values))._replace(**own)
