"""Describes the faulty and the evicted peers for the user. The terminal, the web page and the report show the same sentences."""

from typing import Final, NamedTuple

from grapevine.members.records import Member, Members

#: The maximum length of a finding's text.
MAX_FINDING: Final = 600


class Finding(NamedTuple):
    """What is wrong with one peer.

    Attributes:
        verdict: "quarantined", "disputed", "outvoted" or "evicted".
    """

    peer: int
    verdict: str
    text: str


def name_of(member: Member) -> str:
    host = member.hostname.partition(".")[0]
    return f"peer {member.slot}" + (f" on {host}" if host and host.isprintable() else "")


def finding_of(member: Member) -> Finding | None:
    """Return the finding in a membership record, or None for a healthy peer."""
    anomaly = member.anomaly
    if anomaly is None and not member.is_evicted:
        return None
    name = name_of(member)
    if anomaly is None or member.is_evicted:
        return Finding(member.slot, "evicted", f"{name} was evicted by the operator")
    if anomaly.is_quarantined and anomaly.reason == "nonfinite":
        verdict, effect = "quarantined", "they are dropped"
    elif anomaly.is_quarantined:
        verdict, effect = "quarantined", "the cause may be a fault or unusual data, so its influence is limited"
    elif anomaly.is_outvoted:
        verdict, effect = "outvoted", "it trains with their settings"
    else:
        verdict, effect = "disputed", "no majority shows which side is right, so the model may be damaged"
    return Finding(member.slot, verdict, f"{name} is {verdict} since round {anomaly.since}: {anomaly.cause}; {effect}")


def findings(members: Members) -> list[Finding]:
    """Return the findings of a whole cluster, in the order of the peer ids."""
    return sorted(filter(None, (finding_of(held.member) for held in members.held.values())))
