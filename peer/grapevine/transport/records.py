"""Converts membership records (grapevine/members/records.py) to protobuf messages and back."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from grapevine.members.absence import Absence
from grapevine.members.anomaly import ALL_NORMAL, Anomaly, Screened
from grapevine.members.digest import MAX_AGE_SECONDS, NUMBERS, Digest
from grapevine.members.limits import NO_LIMITS, Limits
from grapevine.members.links import LinkStatus
from grapevine.members.loop_progress import NO_LOOP, LoopProgress
from grapevine.members.outcome import NO_OUTCOME, Outcome
from grapevine.members.records import MAX_IN_MESSAGE, Checkpoint, Member, Proposal, State, invalid_member_field
from grapevine.members.script_status import ScriptStatus
from grapevine.members.validation import Best, Validation
from grapevine.wire import gossip_pb2 as wire

#: The fields that have the same name and type in `Member` and in its protobuf message.
_COMMON = (
    "slot",
    "incarnation",
    "version",
    "site_samples",
    "process",
    "address",
    "round",
    "start_clock",
    "age_seconds",
    "hostname",
    "revision",
    "watch",
    "gives_from",
    "is_validating",
    "is_unfit",
    "progress",
)
_REASONS = tuple(wire.ClosedRounds.DESCRIPTOR.fields_by_name)
_STATES = {int(state): state for state in State}


class _Converted(NamedTuple):
    """A record and its serialized message, both with an age of 0.

    Attributes:
        valid_for: The number of peers for which the record was validated, if it was received.
    """

    member: Member
    data: bytes
    valid_for: int | None = None


#: The last conversion for each slot. A flooded record arrives and leaves on several links, and converting it costs more than sending it.
_converted: dict[int, _Converted] = {}


def to_wire(members: Iterable[Member]) -> wire.Members:
    message = wire.Members()
    for member in members:
        last, ageless = _converted.get(member.slot), member.with_age(0.0)
        if last is None or last.member != ageless:
            last = _converted[member.slot] = _Converted(ageless, _encode(ageless).SerializeToString())
        message.members.add(age_seconds=member.age_seconds).MergeFromString(last.data)
    return message


def from_wire(message: wire.Members, num_peers: int) -> list[Member]:
    """Return the valid records in a received message. Return none if it has more than MAX_IN_MESSAGE."""
    return valid_members(message.members, num_peers) if len(message.members) <= MAX_IN_MESSAGE else []


def valid_members(messages: Iterable[wire.Member], num_peers: int) -> list[Member]:
    valid = []
    for message in messages:
        age, message.age_seconds = message.age_seconds, 0.0
        member = _validated(message, num_peers)
        message.age_seconds = age
        if member is not None and 0 <= age <= MAX_AGE_SECONDS:
            valid.append(member.with_age(age))
    return valid


def _validated(message: wire.Member, num_peers: int) -> Member | None:
    """Return the record in a message, or None if it is invalid."""
    message.DiscardUnknownFields()  # their size has no limit, so they must not be stored or forwarded
    last, data = _converted.get(message.slot), message.SerializeToString(deterministic=True)
    if last is not None and last.valid_for == num_peers and last.data == data:
        return last.member
    if message.state not in _STATES or invalid_member_field(member := _decode(message), num_peers):
        return None
    _converted[member.slot] = _Converted(member, data, num_peers)
    return member


def _encode(member: Member) -> wire.Member:
    return wire.Member(
        **{name: getattr(member, name) for name in _COMMON},
        state=wire.State.ValueType(member.state),
        broken_links=member.broken_links,
        extra_links=member.extra_links,
        checkpoints=[wire.Checkpoint(round=round, samples_clock=clock) for round, clock in member.checkpoints],
        is_copying=member.is_copying,
        is_complete=member.is_complete,
        stalled_edges=member.stalled_edges,
        anomaly=None if member.anomaly is None else _encode_anomaly(member.anomaly),
        screened=None if member.screened == ALL_NORMAL else wire.Screened(**member.screened._asdict()),
        update_sizes=member.update_sizes,
        log_head=member.log_head,
        reading=member.reading,
        sources=member.sources,
        proposal=wire.Proposal(**member.proposal._asdict()),
        loop=None if member.loop == NO_LOOP else wire.LoopProgress(**member.loop._asdict()),
        limits=() if member.limits == NO_LIMITS else member.limits,
        outcome=None if member.outcome == NO_OUTCOME else _encode_outcome(member.outcome),
        validation=None if member.validation is None else _encode_validation(member.validation),
        best=None if member.best is None else wire.Best(**member.best._asdict()),
        kept=None if member.kept is None else wire.Best(**member.kept._asdict()),
        checksums=member.checksums,
        digest=_encode_digest(member.digest),
    )


def _encode_digest(digest: Digest) -> wire.Digest:
    known = {reason: count for reason, count in digest.closed_rounds.items() if reason in _REASONS}
    return wire.Digest(
        **{name: getattr(digest, name) for name in NUMBERS},
        closed_rounds=wire.ClosedRounds(**known),
        waited_for=_shares(digest.waited_for),
        closed_by=_shares(digest.closed_by),
        waits_for=digest.waits_for,
        further=digest.further,
        problems=digest.problems,
        history=digest.history,
        script=encode_script(digest.script),
        links=[wire.Digest.Link(**link._asdict()) for link in digest.links],
    )


def _decode(member: wire.Member) -> Member:
    return Member(
        **{name: getattr(member, name) for name in _COMMON},
        state=_STATES[member.state],
        broken_links=tuple(member.broken_links),
        extra_links=tuple(member.extra_links),
        checkpoints=tuple(Checkpoint(own.round, own.samples_clock) for own in member.checkpoints),
        is_copying=member.is_copying,
        is_complete=member.is_complete,
        stalled_edges=tuple(member.stalled_edges),
        anomaly=_decode_anomaly(member.slot, member.anomaly) if member.HasField("anomaly") else None,
        screened=_decode_screened(member.screened) if member.HasField("screened") else ALL_NORMAL,
        update_sizes=tuple(member.update_sizes),
        log_head=tuple(member.log_head),
        reading=tuple(member.reading),
        sources=tuple(member.sources),
        proposal=Proposal(**{name: getattr(member.proposal, name) for name in Proposal._fields}),
        loop=_decode_loop(member.loop) if member.HasField("loop") else NO_LOOP,
        limits=Limits(*member.limits[: len(NO_LIMITS)]),
        outcome=_decode_outcome(member.outcome) if member.HasField("outcome") else NO_OUTCOME,
        validation=_decode_validation(member.validation) if member.HasField("validation") else None,
        best=_decode_best(member.best) if member.HasField("best") else None,
        kept=_decode_best(member.kept) if member.HasField("kept") else None,
        checksums=tuple(member.checksums),
        digest=_decode_digest(member.digest),
    )


def _encode_anomaly(anomaly: Anomaly) -> wire.Anomaly:
    return wire.Anomaly(
        reason=anomaly.reason,
        ratio=anomaly.ratio,
        since=anomaly.since,
        opponents=anomaly.opponents,
        is_outvoted=anomaly.is_outvoted,
    )


def _decode_anomaly(peer: int, message: wire.Anomaly) -> Anomaly:
    return Anomaly(peer, message.reason, message.ratio, message.since, tuple(message.opponents), message.is_outvoted)


def _decode_screened(message: wire.Screened) -> Screened:
    return Screened(*(getattr(message, name) for name in Screened._fields))


def _encode_outcome(outcome: Outcome) -> wire.Outcome:
    fields = outcome._asdict()
    fields["missing"] = [wire.Absence(**each._asdict()) for each in outcome.missing]
    return wire.Outcome(**fields)


def _decode_outcome(message: wire.Outcome) -> Outcome:
    missing = tuple(Absence(*(getattr(each, name) for name in Absence._fields)) for each in message.missing)
    return Outcome(*(getattr(message, name) for name in Outcome._fields))._replace(missing=missing)


def _encode_validation(validation: Validation) -> wire.Validation:
    fields = validation._asdict()
    metrics = dict(fields.pop("metrics"))
    return wire.Validation(**fields, names=metrics, values=metrics.values())


def _decode_validation(message: wire.Validation) -> Validation:
    fields = {name: getattr(message, name) for name in Validation._fields if name != "metrics"}
    fields["accuracy"] = message.accuracy if message.HasField("accuracy") else None
    return Validation(**fields, metrics=tuple(zip(message.names, message.values, strict=False)))


def _decode_best(message: wire.Best) -> Best:
    return Best(*(getattr(message, name) for name in Best._fields))


def _decode_loop(message: wire.LoopProgress) -> LoopProgress:
    loop = LoopProgress(*(getattr(message, name) for name in LoopProgress._fields))
    return loop._replace(rates=tuple(loop.rates), base_rates=tuple(loop.base_rates))


def _decode_digest(digest: wire.Digest) -> Digest:
    reasons = {name: getattr(digest.closed_rounds, name) for name in _REASONS}
    return Digest(
        **{name: getattr(digest, name) for name in NUMBERS},
        closed_rounds={reason: count for reason, count in reasons.items() if count},
        waited_for={share.peer: share.share for share in digest.waited_for},
        closed_by={share.peer: share.share for share in digest.closed_by},
        waits_for=tuple(digest.waits_for),
        further=dict(digest.further),
        problems=dict(digest.problems),
        history=tuple(digest.history),
        script=decode_script(digest),
        links=tuple(map(decode_link, digest.links)),
    )


def decode_link(link: wire.Digest.Link | wire.Neighbor) -> LinkStatus:
    return LinkStatus(*(getattr(link, name) for name in LinkStatus._fields))


def encode_script(script: ScriptStatus | None) -> wire.ScriptStatus | None:
    if script is None:
        return None
    fields = script._asdict()
    fields["missing"] = [wire.Absence(**each._asdict()) for each in script.missing]
    return wire.ScriptStatus(**fields)


def decode_script(message: wire.Digest | wire.StatusReply) -> ScriptStatus | None:
    """Return the status of the script in a message, or None if its peer runs a task."""
    if not message.HasField("script"):
        return None
    script = ScriptStatus(*(getattr(message.script, name) for name in ScriptStatus._fields))
    missing = tuple(Absence(*(getattr(each, name) for name in Absence._fields)) for each in script.missing)
    return script._replace(recomputed=dict(script.recomputed), time_parts=dict(script.time_parts), missing=missing)


def _shares(shares: Mapping[int, float]) -> list[wire.Share]:
    return [wire.Share(peer=peer, share=share) for peer, share in shares.items()]


def state_name(state: int) -> str:
    """Return for instance "training" for STATE_TRAINING, or "unknown" for a number that only a newer version defines."""
    known = state in wire.State.values() and state != wire.STATE_UNSPECIFIED
    return wire.State.Name(wire.State.ValueType(state)).removeprefix("STATE_").lower() if known else "unknown"
