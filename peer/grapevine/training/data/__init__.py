"""How a peer gets its samples: sampling.py and samplers.py order their indices, and reading.py reads them.

In a run that grows, dealing.py and ledger.py divide these orders further."""

from importlib import import_module
from typing import TYPE_CHECKING

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Return a name of sampling.py, which had the path of this package until version 0.6."""
        return getattr(import_module(f"{__name__}.sampling"), name)
