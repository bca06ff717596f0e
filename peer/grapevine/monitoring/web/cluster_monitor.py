"""Collects the data that the web page of a peer shows: the records of all peers, the event log, and the loss curve. Returns them as JSON.

The training does not use this data. Everything runs on the event loop. Once a second, or less often in a large cluster, a peer publishes
new statistics in its own record. A small cluster floods these heartbeats. In a large one, `watch` requests them while a page is open.
"""

import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from grapevine.assembly.parts import in_effect
from grapevine.gossip.core.coordination import Coordination, Status
from grapevine.gossip.core.round import RoundReport
from grapevine.members.digest import MAX_PAGE, NUMBERS, Digest, publish_every
from grapevine.members.findings import finding_of
from grapevine.members.links import LinkStatus, Pair, by_pair
from grapevine.members.records import Held, NewRecord, State
from grapevine.members.script_status import ScriptStatus, recomputed_samples, representative
from grapevine.members.validation import History, Validation
from grapevine.members.watchers import EXPIRES_AFTER, RENEW_AFTER
from grapevine.monitoring.report.event_log import Event, EventLog
from grapevine.monitoring.report.loss_history import completed, own_history
from grapevine.monitoring.report.recent_rounds import LossCurve, Point, RecentRounds, loss_point, mean_loss
from grapevine.monitoring.terminal.numbers import value_text
from grapevine.monitoring.terminal.progress import may_end_early, patience_unit
from grapevine.monitoring.web.other_pages import page_link
from grapevine.options.config import SCRIPT, Config
from grapevine.options.run_names import name_of
from grapevine.wire.gossip_pb2 import Neighbor
from grapevine_topology import Schedule

#: The pause between two messages with records that are not urgent.
SEND_SECONDS = 0.25
#: How long the first request for the state of a large cluster waits for the statistics, and how often it checks.
FETCH_SECONDS = 3.0
CHECK_SECONDS = 0.05
#: The loss curve ignores a peer whose newest record is older than this number of publishing intervals. It also ignores peers that are lost
#: or have left.
FORGET_AFTER = 5.0
#: A peer counts as lost if its newest record is this many times as old as the usual interval between two records.
SILENT_INTERVALS = 6.0
#: Exchanges that were dropped for these reasons cause no event, because the log has other events about the peer.
KNOWN_REASONS = ("suspect", "left", "link_down")
#: The state contains at most this many peers: this peer, its neighbours, then the peers with the lowest ids.
MAX_PEERS = 256
#: The state contains the edges of the graph only if there are at most this many.
MAX_EDGES = 2048
#: How many events an update contains: the latest ones. If a browser misses several updates, its event log can have a gap.
RECENT_EVENTS = 20
#: How many of the latest points of the test loss an update contains.
RECENT_VALIDATIONS = 20
#: Peers publish their records at regular intervals. A record counts as old if it is older than this number of intervals.
OLD_AFTER = 3.0
#: The name of the loss that the page shows, in `Digest.further`.
RECENT_LOSS = "recent_loss"


class PeerEnd(NamedTuple):
    """How a peer's training ended.

    Attributes:
        how: "finished", "stopped" or "failed".
        reason: A message for the user.
    """

    how: str
    reason: str


class ClusterMonitor:
    """One peer's view of the whole cluster. `full_state` and `state_update` serialize it as JSON.

    Args:
        digest: Returns this peer's current statistics.
        links: Returns the status of its links.
        validation: Returns the latest validation of a task.
        parts: Returns each peer's fraction of the batch, if batches are sharded. Peers without a shard are idle.
        reason: Returns a description of the bottleneck, or "" if the run scales well.
        problems: Returns why this peer is unhealthy: descriptions by reason.
        end: Returns how this peer's training ended, or None while it runs.
        recent_loss: Returns its training loss with less smoothing than that of `digest`, or NaN.

    Attributes:
        every: Seconds between two records of a peer.
        about: The options of the run, and after `conclude` its files.
        progress: Returns the epoch, the time left and the best value of a task, as far as they are known.
        validations: Those of a task, with `seconds` as in the loss curve.
        page: Where this peer serves its page; see `Digest.page`.
        resumed: The round and the model with which this process continued; "" for a new run.
        scrape_by: A stopping peer waits for the last scrape of Prometheus at most until this time.
    """

    def __init__(
        self,
        peer: int,
        config: Config,
        schedule: Schedule,
        digest: Callable[[], Digest],
        links: Callable[[], Sequence[Neighbor]] = list,
        *,
        validation: Callable[[], Validation | None] = lambda: None,
        parts: Callable[[], Mapping[int, float]] = dict,
        reason: Callable[[], str] = str,
        problems: Callable[[], Mapping[str, str]] = dict,
        end: Callable[[], PeerEnd | None] = lambda: None,
        recent_loss: Callable[[], float] = lambda: math.nan,
    ) -> None:
        self.peer = peer
        self._first_peers = config.peers
        self.every = publish_every(config.peers)
        options = in_effect(config)
        self.about: Mapping[str, Any] = {
            "run": name_of(config.run),
            **{
                name: str(getattr(options, name)) for name in ("algorithm", "topology", "closing", "task", "wire_dtype")
            },
            "model": "",
            "monitor": config.monitor,
            "max_epochs": config.max_epochs,
            "may_end_early": may_end_early(config),
            "patience_unit": patience_unit(config),
        }
        self.progress: Callable[[], Mapping[str, float]] = dict
        self.validations = History()
        self._shares_batches = config.method.shares_batches
        self.recent_rounds = RecentRounds()
        self.links, self.validation, self.parts = links, validation, parts
        self.reason, self.problems, self.end = reason, problems, end
        self.scrape_by = math.inf
        self.page = self.resumed = ""
        self._digest, self._recent_loss = digest, recent_loss
        self._idle_peer = config.method.idle_peer
        self._schedule = schedule
        self._event_log = EventLog(shares_batches=self._shares_batches)
        self.events = self._event_log.events
        self._dropped: Counter[tuple[int, str]] = Counter()  # exchanges since the last check, by neighbour and reason
        self.curve = LossCurve()
        self._loop = asyncio.get_running_loop()
        self._coordination: Coordination | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._publish_at = 0.0
        self._watched_since = self._requested_at = -math.inf
        self._silent: set[int] = set()
        self._num_answered = 0  # requests of other peers for statistics
        self._partial_until = -math.inf  # up to this time of training, the curve may lack distant peers

    # start and stop

    @property
    def num_peers(self) -> int:
        return self._first_peers if self._coordination is None else self._coordination.members.num_slots

    @property
    def is_training(self) -> bool:
        return self._coordination is not None and self._coordination.members.own.state is State.TRAINING

    def start(self, coordination: Coordination) -> None:
        """Start to publish the statistics of this peer regularly."""
        self._coordination = coordination
        self._tick()

    def stop(self) -> None:
        """Publish the statistics of this peer for the last time, so that open web pages show them. Then stop."""
        if self._timer is not None:
            self._timer.cancel()
        if self._coordination is not None:
            self._publish(self._coordination, self.now())

    def now(self) -> float:
        return self._loop.time()

    # statistics on demand

    def watch(self) -> None:
        """Keep the statistics of all peers coming. Call this at least once per heartbeat interval while somebody looks."""
        now = self.now()
        if (
            self._coordination is not None
            and self._is_on_demand
            and now >= self._requested_at + RENEW_AFTER * self.every
        ):
            if not self._watched_seconds(now):
                self._watched_since = now
            self._requested_at = now
            self._coordination.request_statistics(now)

    async def refresh(self) -> None:
        """Call `watch`, and wait until all live peers have answered, at most FETCH_SECONDS."""
        self.watch()
        while self.now() < self._watched_since + FETCH_SECONDS and not all(map(self._has_answered, self.held)):  # noqa: ASYNC110
            await asyncio.sleep(CHECK_SECONDS)

    def _has_answered(self, peer: int) -> bool:
        member, published_at = self.held[peer]
        is_complete = bool(member.digest.history) or not math.isfinite(member.digest.train_loss)
        is_expected = peer != self.peer and self.membership(peer) == Status.ALIVE
        return not is_expected or (is_complete and published_at >= self._watched_since - self.every)

    @property
    def _is_on_demand(self) -> bool:
        return self._coordination is not None and self._coordination.dissemination.is_on_demand

    def _watched_seconds(self, now: float) -> float:
        """Return for how long the other peers have been sending their heartbeats to this one."""
        if not self._is_on_demand:
            return math.inf
        return now - self._watched_since if now < self._requested_at + EXPIRES_AFTER * self.every else 0.0

    def loss_curve(self) -> list[Point]:
        """Return the loss curve of all peers since this one began to train."""
        others = [held for peer, held in self.held.items() if peer != self.peer]
        return (
            completed(self._points(), self._partial_until, self.held[self.peer], others) if others else self._points()
        )

    def _points(self) -> list[Point]:
        return self.curve.points + ([self.curve.latest] if self.curve.latest is not None else [])

    # events of this peer

    def round(self, report: RoundReport) -> None:
        self._dropped.update(report.lost.items())

    def add_validation(self, seen: Validation, began: float) -> None:
        """Add a validation to the curve of the test loss. `began` is the time of the run at which this peer began to train."""
        if seen.seconds >= began and math.isfinite(seen.loss):
            self.validations.add(seen._replace(seconds=seen.seconds - began, metrics=()))

    def conclude(
        self, about: Mapping[str, Any], seen: Validation | None, best: Mapping[str, Any] | None, error: str | None
    ) -> None:
        """Show the result of the run: further fields of `about`, the validation of its model, and the report's `best` and `error`."""
        progress, validation = dict(self.progress()), seen or self.validation()
        if (epoch := about.get("epochs")) is not None:
            progress["epoch"] = epoch
        if best is not None:
            progress |= {"best_value": best["value"], "best_round": best["round"]}
        end = self.end() if error is None else PeerEnd("failed", error)
        self.about = {**self.about, **about, "is_evaluated": seen is not None}
        self.progress, self.validation, self.end = lambda: progress, lambda: validation, lambda: end

    def left(self, other: int) -> None:
        self.note("left", other, f"peer {other} left")

    def restarted(self, other: int) -> None:
        self.note("back", other, f"peer {other} rejoined after a restart")

    def refused(self, message: str) -> None:
        self.note("refused", None, f"refused: {message}")

    def changed(self, changes: Sequence[NewRecord]) -> None:
        """Add the changes in other peers' records to the event log, and answer new requests for statistics."""
        at = time.time()
        for _, member in changes:
            self._event_log.check_record(member, at, rests=self.rests(member.slot))
        if (own := self._coordination) is not None and self._num_answered < own.dissemination.watchers.num_begun:
            self._num_answered = own.dissemination.watchers.num_begun
            self._publish_digest(own, self.now())
            own.dissemination.send_own(self.now())

    def rests(self, peer: int) -> bool:
        """Return whether a peer is idle because steps are faster without it."""
        if (held := self.held.get(peer)) is not None and (script := held.member.digest.script) is not None:
            return script.state == "resting"
        parts = self.parts()
        return bool(parts) and peer not in parts

    # data of the web page

    @property
    def held(self) -> Mapping[int, Held]:
        """The newest record of each member."""
        return self._coordination.members.held if self._coordination is not None else {}

    def slow_peers(self) -> Mapping[int, str]:
        return self._event_log.slow_peers()

    def edges(self) -> Sequence[tuple[int, int]]:
        return self._schedule.control_graph(self._coordination.round if self._coordination is not None else 0).edges

    def routes(self) -> dict[Pair, LinkStatus]:
        """Return the links that the peers have published."""
        return by_pair({peer: held.member.digest.links for peer, held in self.held.items()})

    def membership(self, peer: int) -> str:
        """Return how this peer sees another one: "alive", "suspect" (it does not answer), "left", or "absent" (it has not joined yet)."""
        return str(self._coordination.status(peer) if self._coordination is not None else Status.ABSENT)

    # publishing

    def _tick(self) -> None:
        assert self._coordination is not None
        self._timer = self._loop.call_later(self.every if self._is_on_demand else SEND_SECONDS, self._tick)
        now = self.now()
        if now >= self._publish_at or self._is_on_demand:
            self._publish_at = now + self.every
            self._publish(self._coordination, now)
        self._coordination.dissemination.send_unsent(now)

    def _publish_digest(self, coordination: Coordination, now: float) -> None:
        digest = self._digest()
        if is_watched := coordination.dissemination.watchers.exist(now):
            digest = digest._replace(history=own_history(self._points(), digest.seconds))
        if is_watched or not self._is_on_demand:  # only pages need these
            further = {**digest.further, RECENT_LOSS: self._own_loss(digest)}
            digest = digest._replace(further=further, page=self.page if len(self.page) <= MAX_PAGE else "")
        coordination.publish_digest(digest, now)

    def _own_loss(self, digest: Digest) -> float:
        return digest.train_loss if math.isnan(loss := self._recent_loss()) else loss

    def _publish(self, coordination: Coordination, now: float) -> None:
        at = time.time()
        self._publish_digest(coordination, now)
        own = coordination.members.own
        self._event_log.check_record(own, at, rests=self.rests(self.peer))
        self._check_connections(coordination, now, at)
        recent = [
            held.member
            for j, held in self.held.items()
            if now - held.published_at < FORGET_AFTER * self.every and self.membership(j) == Status.ALIVE
        ]
        if self._watched_seconds(now) < FETCH_SECONDS:
            self._partial_until = own.digest.seconds
        else:
            self._event_log.check_waiting(recent, at)
            self._event_log.check_speeds([m for m in recent if m.slot != self._idle_peer and not self.rests(m.slot)])
        own_loss = self._own_loss(own.digest)
        losses = [own_loss if member.slot == self.peer else _shown_loss(member.digest) for member in recent]
        if self._shares_batches:  # then all have the same model, and each loss is that of one peer's shards
            losses = [mean_loss(zip(losses, (member.digest.samples_per_second for member in recent), strict=True))]
        point = loss_point(own.digest.seconds, own_loss if math.isfinite(own_loss) else math.nan, losses)
        if point is not None and (self.curve.latest is None or point.seconds > self.curve.latest.seconds):
            self.curve.add(point)

    def _check_connections(self, coordination: Coordination, now: float, at: float) -> None:
        """Add lost peers, broken connections and dropped exchanges to the event log."""
        others = {j: held for j, held in self.held.items() if j != self.peer}
        left = {j for j in others if self.membership(j) == Status.LEFT}
        limit = SILENT_INTERVALS * self.every
        old = {j for j, held in others.items() if now - held.published_at > limit}
        # A distant peer is expected to send heartbeats only while this one watches.
        silent = old if self._watched_seconds(now) > limit else old & {*coordination.links, *self._silent}
        self._silent = silent
        lost = {j for j in others if self.membership(j) == Status.SUSPECT} | silent - left
        graph = self._schedule.control_graph(coordination.round)
        broken = {
            (min(i, j), max(i, j))
            for i, held in self.held.items()
            for j in held.member.broken_links
            if i < graph.num_peers and j in graph.neighbors(i)  # an added peer is not in this graph
        }
        alone = {j for j, held in self.held.items() if held.member.digest.is_alone}
        self._event_log.check_connections(lost, left, alone, broken, at)
        for (other, why), times in self._dropped.items():
            if other not in lost | left and why not in KNOWN_REASONS:
                text = f"an exchange with peer {other} was dropped: {why.replace('_', ' ')}"
                self._event_log.add("edge", other, text, at, times)
        self._dropped.clear()

    def note(self, kind: str, other: int | None, text: str) -> None:
        self._event_log.add(kind, other, text, time.time())


def _shown_loss(digest: Digest) -> float:
    return digest.further.get(RECENT_LOSS, digest.train_loss)


def full_state(monitor: ClusterMonitor) -> str:
    """Return the complete state of the cluster as JSON. `/state` returns it, and each event stream begins with it."""
    about = {
        **monitor.about,
        "peer": monitor.peer,
        "num_peers": monitor.num_peers,
        "old_after": OLD_AFTER * monitor.every,
    }
    curve = monitor.loss_curve()
    current = _current(monitor, monitor.events, monitor.validations)
    return _to_json({"about": about, **current, "curve": [list(map(_number, point)) for point in curve]})


def state_update(monitor: ClusterMonitor) -> str:
    """Return an update of the state as JSON: the state without the options of the run, old events and the old parts of the loss curves.

    An update does not depend on the update before it, so a browser can miss some.
    """
    events = list(monitor.events)[-RECENT_EVENTS:]
    latest = monitor.curve.latest
    current = _current(monitor, events, monitor.validations[-RECENT_VALIDATIONS:])
    return _to_json({**current, "point": None if latest is None else list(map(_number, latest))})


def _current(monitor: ClusterMonitor, events: Iterable[Event], validations: Iterable[Validation]) -> dict[str, Any]:
    """Return the values that are both in the complete state and in an update."""
    now, held, seen = monitor.now(), monitor.held, monitor.validation()
    routes = monitor.routes()
    edges = sorted(
        {*monitor.edges(), *(pair for pair, link in routes.items() if link.route in ("forwarded", "missing"))}
    )
    shown, parts, end, slow = _shown(monitor, edges), monitor.parts(), monitor.end(), monitor.slow_peers()
    edges = [edge for edge in edges if edge[0] in shown and edge[1] in shown] if len(edges) <= MAX_EDGES else []
    values, progress = seen.values() if seen else {}, monitor.progress()
    reasons: Counter[str] = Counter()
    for member, _ in held.values():
        reasons.update(member.digest.closed_rounds)
    return {
        "at": round(time.time(), 3),
        "end": None if end is None else end._asdict(),
        "peers": [
            _row(monitor, held[i], now, parts.get(i), slow.get(i, "")) if i in held else _unknown_row(monitor, i)
            for i in shown
        ],
        "findings": [each._asdict() for i in sorted(held) if (each := finding_of(held[i].member))],
        "edges": edges,
        "routes": [{"peers": edge, **_route(routes[edge])} for edge in edges if edge in routes],
        "links": [_link(link) for link in monitor.links()],
        "evaluation": {name: _number(value) for name, value in values.items()},
        "evaluation_texts": [[name, value_text(name, value)] for name, value in values.items()],
        "evaluated": seen and {"model": seen.model, "peer": seen.peer, "round": seen.round},
        "test_curve": [[_number(each.seconds), _number(each.loss)] for each in validations],
        "progress": {name: _number(value) for name, value in progress.items()},
        "best_text": value_text(monitor.about["monitor"], progress["best_value"]) if "best_value" in progress else "",
        "resumed": monitor.resumed,
        "reasons": dict(reasons),
        "gain_reason": monitor.reason(),
        **(_of_scripts(monitor, now) if monitor.about["task"] == SCRIPT else {}),
        "events": [
            {"id": e.id, "number": e.number, "at": round(e.at, 3), "kind": e.kind, "text": e.text, "times": e.times}
            for e in events
        ],
    }


def _of_scripts(monitor: ClusterMonitor, now: float) -> dict[str, Any]:
    """Return the script status that represents the run, and how many samples of each peer were recomputed by others."""
    scripts = {j: script for j, held in monitor.held.items() if (script := held.member.digest.script) is not None}
    chosen = representative(
        (held.member.digest.seconds, scripts[j])
        for j, held in monitor.held.items()
        if j in scripts and (j == monitor.peer or now - held.published_at < FORGET_AFTER * monitor.every)
    )
    return {"script": chosen and _script(chosen), "computed_again": recomputed_samples(scripts.values())}


def _script(script: ScriptStatus) -> dict[str, Any]:
    numbers = {name: _number(value) for name, value in script._asdict().items() if isinstance(value, float)}
    tables = {"recomputed": dict(script.recomputed), "time_parts": dict(script.time_parts)}
    missing = [{**each._asdict(), "text": each.message(has_ended=script.state == "ended")} for each in script.missing]
    return {**script._asdict(), **numbers, **tables, "missing": missing}


def _shown(monitor: ClusterMonitor, edges: Sequence[tuple[int, int]]) -> dict[int, None]:
    """Choose the peers that the state contains, at most MAX_PEERS. Return their ids in ascending order, as the keys of a dict.

    A script run is elastic, so it has no missing peers."""
    if monitor.about["task"] == SCRIPT and len(monitor.held) <= MAX_PEERS:
        return dict.fromkeys(sorted(monitor.held))
    if monitor.num_peers <= MAX_PEERS:
        return dict.fromkeys(range(monitor.num_peers))
    near = {monitor.peer, *(i + j - monitor.peer for i, j in edges if monitor.peer in (i, j))}
    rest = (i for i in range(monitor.num_peers) if i not in near)
    chosen = [*sorted(near), *(i for i, _ in zip(rest, range(MAX_PEERS), strict=False))][:MAX_PEERS]
    return dict.fromkeys(sorted(chosen))


def _unknown_row(monitor: ClusterMonitor, peer: int) -> dict[str, Any]:
    return {"peer": peer, "age": None, "membership": monitor.membership(peer)}


def _row(monitor: ClusterMonitor, held: Held, now: float, part: float | None, slow: str) -> dict[str, Any]:
    member, age = held.member, max(now - held.published_at, 0.0)
    digest, link = member.digest, page_link(member, monitor.held[monitor.peer].member)
    if member.slot == monitor.peer:  # this peer's own data are always current
        if digest.waits_for:
            digest = digest._replace(waits_seconds=digest.waits_seconds + age)
        age = 0.0
    return {
        **{name: _number(value) for name, value in digest.further.items()},
        "peer": member.slot,
        "age": _number(age),
        "membership": monitor.membership(member.slot),
        "state": member.state.name.lower(),
        "round": member.round,
        "part": None if part is None else _number(part),
        **{name: _number(getattr(digest, name)) for name in NUMBERS},
        RECENT_LOSS: _number(_shown_loss(digest)),
        "slow": slow,
        "page": link and link._asdict(),
        "closed_rounds": dict(digest.closed_rounds),
        "broken_links": list(member.broken_links),
        "waited_for": _pairs(digest.waited_for),
        "closed_by": _pairs(digest.closed_by),
        "waits_for": list(digest.waits_for),
        "problems": dict(digest.problems),
        **({} if digest.script is None else {"script": _script(digest.script)}),
    }


def _route(link: Neighbor | LinkStatus) -> dict[str, Any]:
    return {
        "route": link.route,
        "forwarder": link.forwarder,
        "round_trip": _number(link.round_trip_seconds),
        "exchange_rate": _number(link.exchanges_per_second),
        "staleness": _number(link.staleness_rounds),
    }


def _link(link: Neighbor) -> dict[str, Any]:
    return {
        "peer": link.peer,
        **_route(link),
        "sent": link.bytes_sent,
        "received": link.bytes_received,
        "behind": link.messages_behind if link.HasField("messages_behind") else None,
    }


def _pairs(shares: Mapping[int, float]) -> list[list[float | None]]:
    return [[peer, _number(share)] for peer, share in shares.items()]


def _number(value: float) -> float | None:
    """Return a number with six digits. Return None for NaN and infinity, because JSON has no such numbers."""
    if isinstance(value, int):
        return value
    return float(f"{value:.6g}") if math.isfinite(value) else None


def _to_json(state: Mapping[str, Any]) -> str:
    return json.dumps(state, separators=(",", ":"), allow_nan=False)
