"""The verdict on a peer whose contributions are outliers, and their statistics. The peer publishes both in its own membership record."""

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
#: A warning needs this many large updates, or one of this multiple of the usual size, whose damage may hide the next ones.
NOTABLE_COUNT: Final = 3
NOTABLE_RATIO: Final = 30.0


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
        return REASONS[self.reason].format(ratio=format_ratio(self.ratio), others=others)

    def is_valid(self, num_slots: int) -> bool:
        has_peers = len(self.opponents) <= MAX_OPPONENTS and all(0 <= peer < num_slots for peer in self.opponents)
        return has_peers and self.reason in REASONS and 0 <= self.ratio < float("inf")


class Screened(NamedTuple):
    """What the quarantine has done with the updates of one process. proto/grapevine/v1/gossip.proto documents each field."""

    withheld: float = 0.0
    num_limited: int = 0
    num_large: int = 0
    ratio: float = 0.0
    num_shortened: int = 0

    @property
    def is_notable(self) -> bool:
        """Whether the user gets a warning."""
        is_frequent = self.num_large >= NOTABLE_COUNT or (self.num_shortened >= NOTABLE_COUNT and self.ratio > 0)
        return self.num_limited > 0 or is_frequent or self.ratio >= NOTABLE_RATIO

    @property
    def is_valid(self) -> bool:
        return 0 <= self.withheld <= 1 and 0 <= self.ratio < float("inf")

    def describe(self, name: str) -> str:
        """Return a sentence about the peer with this name."""
        counts = {
            "capped or dropped": self.num_limited,
            "shortened to what the loss justified": self.num_shortened,
            "unusually large but used in full": self.num_large,
        }
        details = [f"{count:,} {'was' if count == 1 else 'were'} {what}" for what, count in counts.items() if count]
        if self.ratio:
            details.append(f"the largest was {format_ratio(self.ratio)} times the usual size")
        share = format_share(self.withheld) if self.withheld else "none"
        return f"the quarantine withheld {share} of the updates of {name}: {'; '.join(details)}"


ALL_NORMAL: Final = Screened()


def format_ratio(ratio: float) -> str:
    return f"{ratio:,.0f}" if 10 <= ratio < 1e6 else f"{ratio:.2g}"


def format_share(share: float) -> str:
    """Return a percentage, which is 0% or 100% only if that is exact."""
    return f"{min(max(share, 0.001), 0.999):.1%}" if 0 < share < 1 else f"{share:.0%}"
