"""Name the interfaces that take options. An option has all of them, except those that a `Without` in its type names.

`grapevine join` gets most options from the run, so it has only those with PER_HOST or OWN_VALUE in their type.
"""

from typing import Annotated, Final, NamedTuple, TypeVar

UP, FIT, PEER, JOIN, SIMULATE, COMPARE = "up", "fit", "peer", "join", "simulate", "compare"
RUN, LOOP, GOSSIP = "run", "grapevine.join", "Gossip"
SCRIPTS: Final = (RUN, LOOP, GOSSIP)
INTERFACES: Final = (UP, FIT, PEER, JOIN, SIMULATE, COMPARE, *SCRIPTS)


class Without(NamedTuple):
    """The interfaces that lack an option, and the reason that their error message gives."""

    interfaces: tuple[str, ...]
    reason: str = "only tasks have this option"


#: Marks an option that belongs to a host, and is never sent to another one.
PER_HOST: Final = object()
#: Marks an option of the run for which a host that joins can set its own value.
OWN_VALUE: Final = object()
NOT_SIMULATED: Final = Without((SIMULATE, COMPARE))
ONLY_SCRIPTS: Final = Without((UP, FIT, PEER, SIMULATE, COMPARE))
ONLY_RUN: Final = Without((*ONLY_SCRIPTS.interfaces, LOOP, GOSSIP), "only `grapevine run` starts processes")
NO_SHARDS: Final = Without((GOSSIP,), "each site computes its own batches")

# Annotations with these aliases are read at run time, so they are not `type` statements.
T = TypeVar("T")
PerHost = Annotated[T, PER_HOST]
Real = Annotated[T, PER_HOST, NOT_SIMULATED]
OfPeer = Annotated[Real[T], Without((UP, FIT), "this is an option of `grapevine peer`")]
NoJoin = Annotated[T, Without((JOIN,))]
OfTask = Annotated[T, Without(SCRIPTS)]
Addressed = Annotated[NoJoin[OfPeer[T]], Without(SCRIPTS, "scripts find their cluster with --join")]
Chosen = Annotated[T, Without(SCRIPTS, "a script chooses this itself")]
Limit = Annotated[T, Without(SCRIPTS, "a script decides itself when its training ends")]
Evaluated = Annotated[T, Without(SCRIPTS, "a script evaluates its model itself")]
Validated = Annotated[T, NOT_SIMULATED, Without(SCRIPTS, "a script validates its model itself")]
Result = Annotated[T, PER_HOST, Without(SCRIPTS, "a script saves its results itself")]
Emulated = Annotated[T, PER_HOST, Without(SCRIPTS, "only a task can run on emulated devices")]
#: `compare` varies these options, or sets them for each of its runs.
Compared = Annotated[T, Without((COMPARE,))]
