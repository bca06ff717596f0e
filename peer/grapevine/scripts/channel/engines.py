"""What the default engine and loader sharding add to the messages between a training loop and its daemon."""

from typing import Final, NamedTuple

from grapevine.scripts.channel.shared_batches import BatchMessage
from grapevine.sites.channel.connection import SITE_MESSAGES, Message
from grapevine.wire.encoding import Encoding

#: A script adds this offset to `RegisterLoop.number` for a connection that carries no messages, and only shows that the daemon is alive.
LIVENESS_OFFSET: Final = 2000
#: The same offset for the default engine's connection (grapevine/scripts/forward/protocol).
DEFAULT_ENGINE_OFFSET: Final = 1000


class Export(NamedTuple):
    """`grapevine export` needs the loop's weights, as soon as they are up to date."""


class Exported(NamedTuple):
    """The reply to `Export`. `path` is the file with the weights, or empty if the loop could not write it."""

    path: str


#: The messages of a site come first. So they keep their encoding, and the daemon of a gossip script needs no others.
ENGINE_ENCODING: Final = Encoding[Message](SITE_MESSAGES | BatchMessage | Export | Exported)
