"""The value of the option `--wire-dtype`. Unlike compression.py, it does not import torch, so that the command line starts quickly."""

import math
from dataclasses import dataclass

from grapevine_topology.suggestion import suggest

KINDS = ("fp32", "bf16", "fp16", "int8", "top-k")


@dataclass(frozen=True, slots=True)
class WireDtype:
    """A parsed value of `--wire-dtype`.

    Attributes:
        kind: One of KINDS.
        fraction: The fraction of a vector's elements that top-k sends, in (0, 1].
    """

    kind: str
    fraction: float = 1.0

    def __str__(self) -> str:
        return f"{self.kind}:{self.fraction:g}" if self.kind == "top-k" else self.kind

    @property
    def keeps_replicas(self) -> bool:
        """Whether gossip sends deltas (gossip/mixing/replicas.py), because this format is too lossy for a whole model."""
        return self.kind in ("int8", "top-k")

    @classmethod
    def parse(cls, text: str) -> WireDtype:
        """Return the format that a text such as `top-k:0.1` describes. Raises ValueError with a message for the user."""
        kind, colon, fraction = text.strip().partition(":")
        if kind not in KINDS:
            raise ValueError(f"unknown format {text!r}; {suggest(kind, KINDS)}")
        if kind != "top-k":
            if colon:
                raise ValueError(f"{kind} takes no fraction, but {text!r} has one")
            return cls(kind)
        try:
            kept = float(fraction)
        except ValueError:
            kept = math.nan
        if not 0 < kept <= 1:
            raise ValueError(f"top-k:R needs a fraction R in (0, 1], for instance top-k:0.1, not {text!r}")
        return cls(kind, kept)
