"""Creates the secret seeds of a task's peer that has private data. They are in no message, checkpoint or report."""

import hashlib
import secrets

from grapevine.options.config import Config
from grapevine.security.secret import SEEDS, create_secret
from grapevine.system.exit_codes import ConfigError
from grapevine.training.data.sampling import PrivateSeeds


def private_seeds(config: Config, peer: int) -> PrivateSeeds | None:
    """Return the seeds for one start of a peer, or None if its random numbers derive from `--seed`. Raises ConfigError."""
    if not config.has_private_randomness:
        return None
    if config.checkpoint is None:
        return PrivateSeeds(order=secrets.randbits(256), draws=secrets.randbits(256))
    path = config.checkpoint / SEEDS / f"task-{peer}"
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        create_secret(path)
        secret = path.read_bytes().strip()
    except OSError as error:
        raise ConfigError(f"--checkpoint: can't keep the secret seed in {path}: {error.strerror}") from None
    if not secret:
        raise ConfigError(f"--checkpoint: {path} is empty; delete it to get a new seed")
    return PrivateSeeds(order=int.from_bytes(hashlib.sha256(secret).digest()), draws=secrets.randbits(256))
