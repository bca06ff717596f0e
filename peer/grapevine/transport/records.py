"""Converts membership records and CLOSED messages (grapevine/members/records.py) to protobuf messages and back."""

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from grapevine.members.absence import Absence
from grapevine.members.anomaly import ALL_NORMAL, Anomaly, Screened
from grapevine.members.digest import MAX_AGE_SECONDS, Digest
from grapevine.members.limits import NO_LIMITS, Limits
from grapevine.members.links import LinkStatus
from grapevine.members.loop_progress import NO_LOOP, LoopProgress
from grapevine.members.offer import NO_OFFER, Offer
from grapevine.members.outcome import NO_OUTCOME, Outcome
from grapevine.members.records import MAX_IN_MESSAGE, Checkpoint, Closed, Member, Proposal, State, invalid_member_field
from grapevine.members.script_status import ScriptStatus
from grapevine.members.validation import Best, Validation
from grapevine.wire import gossip_pb2 as wire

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


def _to_dict(record: Any, **converted: object) -> dict[str, Any]:
    """Return a named tuple as the arguments of its message, which has the same field names. `converted` replaces some of them."""
    return {**record._asdict(), **converted}


def _to_tuple[T](kind: type[T], message: object, **converted: object) -> T:
    """Return a message as a named tuple. `converted` has the fields that are neither scalars nor repeated scalars."""
    for name in kind._fields:  # type: ignore[attr-defined]
        if name not in converted:
            value = getattr(message, name)
            converted[name] = value if isinstance(value, (int, float, str)) else tuple(value)
    return kind(**converted)


def _encode(member: Member) -> wire.Member:
    fields = _to_dict(
        member,
        checkpoints=[*map(_to_dict, member.checkpoints)],
        anomaly=member.anomaly and _encode_anomaly(member.anomaly),
        screened=None if member.screened == ALL_NORMAL else _to_dict(member.screened),
        proposal=_to_dict(member.proposal),
        loop=None if member.loop == NO_LOOP else _to_dict(member.loop),
        limits=() if member.limits == NO_LIMITS else member.limits,
        outcome=None if member.outcome == NO_OUTCOME else _encode_outcome(member.outcome),
        validation=member.validation and _encode_validation(member.validation),
        best=member.best and _to_dict(member.best),
        kept=member.kept and _to_dict(member.kept),
        offer=None if member.offer == NO_OFFER else _to_dict(member.offer),
        digest=_encode_digest(member.digest),
    )
    return wire.Member(**fields)


def _decode(member: wire.Member) -> Member:
    return _to_tuple(
        Member,
        member,
        state=_STATES[member.state],
        checkpoints=tuple(_to_tuple(Checkpoint, each) for each in member.checkpoints),
        anomaly=_to_tuple(Anomaly, member.anomaly, peer=member.slot) if member.HasField("anomaly") else None,
        screened=_to_tuple(Screened, member.screened) if member.HasField("screened") else ALL_NORMAL,
        proposal=_to_tuple(Proposal, member.proposal),
        loop=_to_tuple(LoopProgress, member.loop) if member.HasField("loop") else NO_LOOP,
        limits=Limits(*member.limits[: len(NO_LIMITS)]),
        outcome=_decode_outcome(member.outcome) if member.HasField("outcome") else NO_OUTCOME,
        validation=_decode_validation(member.validation) if member.HasField("validation") else None,
        best=_to_tuple(Best, member.best) if member.HasField("best") else None,
        kept=_to_tuple(Best, member.kept) if member.HasField("kept") else None,
        offer=_to_tuple(Offer, member.offer) if member.HasField("offer") else NO_OFFER,
        digest=_decode_digest(member.digest),
    )


def _encode_anomaly(anomaly: Anomaly) -> dict[str, Any]:
    return {name: value for name, value in anomaly._asdict().items() if name != "peer"}  # that is the record's slot


def _encode_outcome(outcome: Outcome) -> dict[str, Any]:
    return _to_dict(outcome, missing=[*map(_to_dict, outcome.missing)])


def _decode_outcome(message: wire.Outcome) -> Outcome:
    return _to_tuple(Outcome, message, missing=tuple(_to_tuple(Absence, each) for each in message.missing))


def _encode_validation(validation: Validation) -> wire.Validation:
    fields = validation._asdict()
    metrics = dict(fields.pop("metrics"))
    return wire.Validation(**fields, names=metrics, values=metrics.values())


def _decode_validation(message: wire.Validation) -> Validation:
    accuracy = message.accuracy if message.HasField("accuracy") else None
    metrics = tuple(zip(message.names, message.values, strict=False))
    return _to_tuple(Validation, message, accuracy=accuracy, metrics=metrics)


def _encode_digest(digest: Digest) -> dict[str, Any]:
    return _to_dict(
        digest,
        closed_rounds={reason: count for reason, count in digest.closed_rounds.items() if reason in _REASONS},
        waited_for=_shares(digest.waited_for),
        closed_by=_shares(digest.closed_by),
        script=encode_script(digest.script),
        links=[*map(_to_dict, digest.links)],
    )


def _decode_digest(digest: wire.Digest) -> Digest:
    return _to_tuple(
        Digest,
        digest,
        closed_rounds={field.name: count for field, count in digest.closed_rounds.ListFields()},
        waited_for={share.peer: share.share for share in digest.waited_for},
        closed_by={share.peer: share.share for share in digest.closed_by},
        further=dict(digest.further),
        problems=dict(digest.problems),
        script=decode_script(digest),
        links=tuple(map(decode_link, digest.links)),
    )


def decode_link(link: wire.Digest.Link | wire.Neighbor) -> LinkStatus:
    return _to_tuple(LinkStatus, link)


def encode_script(script: ScriptStatus | None) -> wire.ScriptStatus | None:
    return None if script is None else wire.ScriptStatus(**_to_dict(script, missing=[*map(_to_dict, script.missing)]))


def decode_script(message: wire.Digest | wire.StatusReply) -> ScriptStatus | None:
    """Return the status of the script in a message, or None if its peer runs a task."""
    if not message.HasField("script"):
        return None
    script = message.script
    recomputed, time_parts = dict(script.recomputed), dict(script.time_parts)
    missing = tuple(_to_tuple(Absence, each) for each in script.missing)
    return _to_tuple(ScriptStatus, script, recomputed=recomputed, time_parts=time_parts, missing=missing)


def encode_closed(closed: Closed) -> wire.Closed:
    bits = sum(1 << peer for peer in closed.others)
    others = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
    return wire.Closed(peer=closed.peer, round=closed.round, seconds=closed.seconds, others=others)


def decode_closed(message: wire.Closed, num_peers: int) -> Closed | None:
    """Return a received CLOSED message, or None if it is invalid."""
    bits = int.from_bytes(message.others, "little")
    if message.peer >= num_peers or bits.bit_length() > num_peers or not 0 <= message.seconds < math.inf:
        return None
    others = tuple(peer for peer in range(bits.bit_length()) if bits >> peer & 1)
    return Closed(message.peer, message.round, message.seconds, others)


def _shares(shares: Mapping[int, float]) -> list[wire.Share]:
    return [wire.Share(peer=peer, share=share) for peer, share in shares.items()]


def state_name(state: int) -> str:
    """Return for instance "training" for STATE_TRAINING, or "unknown" for a number that only a newer version defines."""
    known = state in wire.State.values() and state != wire.STATE_UNSPECIFIED
    return wire.State.Name(wire.State.ValueType(state)).removeprefix("STATE_").lower() if known else "unknown"
