"""Grapevine: peer-to-peer training for PyTorch, in which no machine waits for a slow one.

`grapevine.join` connects a training loop of the user to a cluster (peer/session/own_loop.py). `grapevine.part` returns this machine's part
of a batch that the loop makes itself (peer/session/batches.py).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if __name__ == "peer":  # a program has imported this folder, because the root of the repository is on its path
    from grapevine.former_names import keep

    keep(__name__)

__version__ = "0.1.0"
__all__ = ["__version__", "join", "part"]

if TYPE_CHECKING:
    from grapevine.session.batches import take_part as part
    from grapevine.session.own_loop import join as join


def __getattr__(name: str) -> Any:
    """Import `join` and `part` at their first use, because these imports load torch."""
    if name == "join":
        from grapevine.session.own_loop import join

        return join
    if name == "part":
        from grapevine.session.batches import take_part

        return take_part
    raise AttributeError(f"module 'grapevine' has no attribute {name!r}")
