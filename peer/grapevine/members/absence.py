"""Describes how long federated training continued without the data of one site. sites/protocol/missing_sites.py measures this."""

from typing import Final, NamedTuple

#: Why the data of a site can be missing, each with its user-facing text.
CAUSES: Final = {
    "absent": "it never joined",
    "lost": "it failed or is unreachable",
    "skipping": "it has not caught up with the others",
    "ended": "its training ended early",
    "stalled": "its training stalled",
}
#: A model has probably forgotten a site after this many steps without it.
FORGETTING_STEPS: Final = 10


class Absence(NamedTuple):
    """How long, and why, the data of one site were missing.

    proto/grapevine/v1/gossip.proto explains all fields.
    """

    site: int
    seconds: float = 0.0
    steps: int = 0
    cause: str = ""
    last_seconds: float = 0.0
    last_steps: int = 0
    steps_since: int = 0
    host: str = ""

    def is_valid(self, num_slots: int) -> bool:
        numbers = self.seconds, self.steps, self.last_seconds, self.last_steps, self.steps_since
        has_texts = self.cause in ("", *CAUSES) and len(self.host) <= 255
        return has_texts and 0 <= self.site < num_slots and all(0 <= each < 1 << 53 for each in numbers)

    def message(self, *, has_ended: bool) -> str:
        """Return the text for the summary and the page.

        Args:
            has_ended: Whether the training is over.
        """
        data = f"the data of peer {self.site}{self.host and f' on {self.host}'}"
        total, last = _span(self.seconds, self.steps), _span(self.last_seconds, self.last_steps)
        if not self.cause:
            return f"{data} were missing for {total}; it took part in the last {_steps(self.steps_since)}"
        why = f"{f' ({total} in all)' if self.steps > self.last_steps else ''}, because {CAUSES[self.cause]}"
        if not has_ended:
            return f"{data} have been missing for {last}{why}"
        result = "; the model has probably forgotten them" if self.last_steps >= FORGETTING_STEPS else ""
        return f"{data} were missing at the END of the training, for the last {last}{why}{result}"


def _steps(count: int) -> str:
    return f"{count} step{'s' * (count != 1)}"


def _span(seconds: float, steps: int) -> str:
    return f"{seconds:.{int(seconds < 10)}f} s and {_steps(steps)}"
