"""The verdict on a peer whose contributions are outliers. The peer publishes it in its own membership record."""

from __future__ import annotations

from typing import Final, NamedTuple

#: The reasons for a verdict, each with its description.
REASONS: Final = {
    "gradient": "its gradients are {ratio} times as large as those of {others}",
    "update": "its updates are {ratio} times as large as those of {others}",
    "buffers": "its buffers, such as BatchNorm statistics, change {ratio} times as much as those of {others}",
    "learning_rate": "its learning rate is {ratio} times that of {others}",
    "settings": "its optimizer settings differ from those of {others}",
    "statistics": "the inputs of its normalization layers are {ratio} times as large as those of {others}",
    "nonfinite": "its updates are not finite",
}
MAX_OPPONENTS: Final = 8


class Anomaly(NamedTuple):
    """Why a peer is quarantined or disputed.

    Attributes:
        reason: A key of REASONS.
        ratio: The size of its contribution, divided by the usual size; 0 if it is not finite.
        since: The round of its first outlier.
        opponents: If no majority shows who is right, the peers from which it differs. It is then disputed, and still contributes.
        is_outvoted: Whether the opponents are a majority after all. It then contributes, but trains with their optimizer settings.
    """

    peer: int
    reason: str
    ratio: float
    since: int
    opponents: tuple[int, ...] = ()
    is_outvoted: bool = False

    @property
    def is_quarantined(self) -> bool:
        return not self.opponents

    @property
    def cause(self) -> str:
        """The reason as a clause, such as "its updates are 120 times as large as those of the other peers"."""
        others = " and ".join(f"peer {peer}" for peer in self.opponents) or "the other peers"
        if len(self.opponents) > 2:
            others = f"peers {', '.join(map(str, self.opponents[:-1]))} and {self.opponents[-1]}"
        ratio = f"{self.ratio:,.0f}" if 10 <= self.ratio < 1e6 else f"{self.ratio:.2g}"
        return REASONS[self.reason].format(ratio=ratio, others=others)

    def is_valid(self, num_slots: int) -> bool:
        has_peers = len(self.opponents) <= MAX_OPPONENTS and all(0 <= peer < num_slots for peer in self.opponents)
        return has_peers and self.reason in REASONS and 0 <= self.ratio < float("inf")
