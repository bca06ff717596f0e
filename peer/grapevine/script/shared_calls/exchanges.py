"""The interface between a script and the protocol: where the script is, whether its weights are right, and four verbs. `lookup` reads the
log, `gather` exchanges the results of shards, `add_up` all-reduces a vector, and `open_stream` begins that before the vector is complete.

Each of them may answer that the cluster does not help. The script then computes the result itself."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from multiprocessing.connection import Connection
from typing import Final, Literal, NamedTuple

import torch
from torch import Tensor

from grapevine.protocols.shared_calls.fingerprints import Fingerprint
from grapevine.protocols.shared_calls.messages import (
    SMALL_BYTES,
    START,
    Ask,
    Compute,
    Division,
    Entry,
    Fact,
    GroupOffer,
    GroupPlan,
    Heal,
    Mark,
    Message,
    Notice,
    Position,
    Role,
    Shards,
    Whole,
    encode,
    join,
)
from grapevine.script.daemon_connection import ClusterError
from grapevine.script.shared_calls.drift import Drift, is_slight
from grapevine.script.shared_calls.link import REPORT_SECONDS, Link
from grapevine.script.shared_calls.profile.budget import TimeBudget
from grapevine.script.shared_calls.profile.gain import Gain
from grapevine.script.shared_calls.tensors.digests import number_of
from grapevine.system.exit_codes import ExitCode
from grapevine.system.own_process import print_notice
from grapevine.system.torch_internals import backward_pass_id

#: The results of a call that has calls inside are logged after all of these. Sums follow from the next number on.
LAST: Final = 1 << 40
#: A machine gives up after so many copies of the state that have not helped, unless so many training calls lie between two of them.
MAX_STRIKES: Final = 3
HEALED_CALLS: Final = 100
#: A machine that has no memory for a call waits so long for the result of another one.
OTHERS_SECONDS: Final = 30.0
#: Whole calls are compared with those of the other machines after so many seconds.
MARK_SECONDS: Final = 1.0
#: The name of a compressed sum ends with this text and the ratio.
RATIO: Final = " ratio "

UNLIKE_GPUS: Final = (
    "Different GPU models draw different random numbers from one seed; in that case draw them on the CPU"
)
OWN_CLOCK: Final = "If the script depends on elapsed time, read the time with grapevine.clock()"
OWN_CHECKPOINT: Final = (
    "If the script resumed from its own checkpoint, give this peer the files with which the run began, "
    "or restart all peers from the same checkpoint"
)
DIFFERENT: Final = {
    "settings": "different optimizer options, such as the learning rate",
    "weights": (
        "different weights; it may have been disconnected, or have different labels or options, a faulty device, or a checkpoint of its own"
    ),
    "start": f"different weights at the start; it may have a different seed, or a checkpoint that the other peers lack. {UNLIKE_GPUS}",
    "inputs": "different data in a forward pass; use the same script, options and data on all peers, or --split loader",
    "results": "different inputs in a forward pass, from its data or from the outputs of an earlier forward pass",
    "labels": "a different loss or different labels; use the same script, options and data on all peers",
    "nan": "weights that are NaN or infinite; it may have a faulty device",
}
OTHER_TRAINING: Final = (
    "the checkpoint belongs to a different run: this script {}; undo the change, or choose another folder"
)
OTHER_BEGINNING: Final = {
    "settings": "has different optimizer options, such as the learning rate",
    "weights": "starts with different weights, perhaps from a checkpoint of its own",
    "inputs": "has a different model or a different first batch",
}
NO_WEIGHTS: Final = "this peer was fast-forwarding, and no peer with the current weights is left; restart the training"


class Needless(SystemExit):
    """The first process of this machine has ended, so nobody needs the results of this further one."""


class Sum(NamedTuple):
    """A vector [size] to all-reduce. rows: how many each machine has. seconds: how long this one has computed for it already.
    fill: writes the vector of the rows of some machines. num_exact: as in `Close.size`. are_factors: as in `Shards`."""

    name: str
    kind: int
    fingerprint: Fingerprint
    rows: Division
    size: int
    fill: Callable[[Sequence[int], Tensor], object]
    seconds: float = 0.0
    are_gradients: bool = False
    num_exact: int = 0
    dtype: torch.dtype = torch.float32
    are_factors: bool = False

    def shards(self, position: Position) -> Shards:
        """Return the message for the leader, without the shards of this machine."""
        return Shards(position, self.name, self.fingerprint, self.kind, self.rows)._replace(
            size=self.size,
            may_round=self.are_gradients,
            seconds=self.seconds,
            num_exact=self.num_exact,
            are_factors=self.are_factors,
            is_half=self.dtype is torch.bfloat16,
        )


class Stream(NamedTuple):
    """An all-reduce that was announced. role: waits for the leader's answer; call it before the next request, and before the vector is
    used. It returns "" if the vector has the sum already, and None if the machines must use `add_up`."""

    vector: Tensor
    role: Callable[[], Role | None]


class Exchanges:
    """slot: the number of this machine. position: of the last event. is_exact: whether the weights are right; otherwise the script
    fast-forwards. settings: as in `Fingerprint`. status: the fields of the next request that others set. adopts: whether this machine
    takes the weights of the others if it begins with different ones. on_reply: called after each reply of the daemon.
    on_behind: called when a fast-forward begins. has_zeros: whether it has given the script zeros for a result.
    before_event: called before each event outside of a call. failure: ends the script, also if that has caught it.
    ratio: of `--compress`, or 0."""

    def __init__(self, connection: Connection, slot: int, *, adopts: bool = False) -> None:
        self.slot = slot
        self.link = Link(connection, self._lose)
        self.gain = Gain(slot)
        self.drift = Drift()
        self.position: Position = (0, 0)
        self.is_exact = True
        self.settings: tuple[float, ...] = ()
        self.status = Ask(())
        self.on_reply: Callable[[], object] = lambda: None
        self.on_behind: Callable[[], object] = lambda: None
        self.before_event: list[Callable[[], object]] = []
        self.has_zeros, self.ratio = False, 0.0
        self.failure: ClusterError | None = None
        self.thread = threading.get_ident()
        self.depth = 0  # how many of Grapevine's own blocks are open, in which torch behaves as usual
        self._adopts = adopts
        self._scopes: list[Position] = []  # of the calls that are open, each with the number of its last event
        self._num_sums = 0  # since the last event
        self._strikes: list[int] = []
        self._marked_at = -math.inf
        self.met_at = time.monotonic()  # when the last exchange has ended

    @property
    def budget(self) -> TimeBudget:
        return self.gain.timer.budget

    # where the script is

    def next_position(self, *, is_training: bool = False) -> Position:
        """Return the position of the next call or optimizer step."""
        if not self._scopes:
            for flush in self.before_event:
                flush()
        if self.failure is not None:
            raise self.failure
        self._num_sums = 0
        if self._scopes:
            self.position = self._scopes[-1] = (*self._scopes[-1][:-1], self._scopes[-1][-1] + 1)
        else:
            self.position = (self.position[0] + 1, 0) if is_training else (self.position[0], self.position[1] + 1)
        return self.position

    def next_sum(self) -> Position:
        """Return the position of the next sum. It shifts no later event, because a machine that has computed a call whole has no sum."""
        self._num_sums += 1
        return *(self._scopes[-1] if self._scopes else self.position[:2]), LAST + self._num_sums

    @property
    def reads_position(self) -> Position:
        """Where the reads since the last event are logged: after its sums, also that of recovery/healing.py."""
        return *self.position[:2], 3 * LAST

    @property
    def batches_position(self) -> Position:
        """Where the batches since the last event are logged: directly before the reads."""
        return *self.position[:2], 3 * LAST - 1

    @contextmanager
    def scope(self, position: Position) -> Iterator[None]:
        """Number the events inside a `with` block as parts of the call at this position."""
        self._scopes.append((*position, 0))
        try:
            yield
        finally:
            self._scopes.pop()

    @property
    def is_nested(self) -> bool:
        return bool(self._scopes)

    def is_outside(self) -> bool:
        """Return whether the script's own code runs now, in the thread that trains."""
        return not self.depth and threading.get_ident() == self.thread and backward_pass_id() < 0

    @contextmanager
    def inside(self, account: str = "sharing") -> Iterator[None]:
        """Let torch behave as usual inside a `with` block. account: of its time, as in `Timesheet`."""
        self.depth += 1
        try:
            with self.gain.sheet.on(account):
                yield
        finally:
            self.depth -= 1

    # requests

    def ask(
        self,
        until: Literal["", "entry", "step", "end"],
        position: Position,
        *messages: Message,
        saved: str = "",
        kind: int | None = None,
    ) -> list[Message]:
        """Send a request to the daemon, and return the answers to the messages. Raises ClusterError and Needless."""
        self.link.send(self._request(position)._replace(until=until, saved=saved, kind=kind), *messages)
        return self._answers()

    def agree(self, question: str, *, proposal: bool) -> bool:
        """Return the first answer that any peer has proposed to this question before the next event. It waits only for the leader."""
        key = number_of(question, self._scopes[-1] if self._scopes else self.position[:2])
        with self.inside():
            return any(self.propose(key, bytes([proposal]))) if self.link.is_open else proposal

    def propose(self, key: int, value: bytes, *, has_position: bool = True) -> bytes:
        """Return the first value that any peer has proposed for this key. Without `has_position`, the script is not in the log yet."""
        # The position must not go back before an all-reduce.
        position = max(self.position, self.link.position) if has_position else ()
        answers = self.ask("", position, Fact(key, False, value))
        return next((each.data for each in answers if isinstance(each, Fact)), value)

    def _request(self, position: Position) -> Ask:
        costs, totals = self.gain.report()
        request = self.status._replace(position=position, is_exact=self.is_exact)
        return request if costs is None else request._replace(costs=costs, step=self.gain.step_cost(), totals=totals)

    def _answers(self) -> list[Message]:
        answers, view = self.link.answers(), self.link.view
        if view.has_rested:
            self.gain.sheet.divert("waiting", math.inf)
        if view.stop == "needless":
            raise Needless(0)
        if view.stop == "forgotten":
            self.leave("joined too late: the log of the other peers no longer contains the steps that it must replay")
        if self.drift.source is None and any(isinstance(each, Heal) for each in answers):
            self.drift.source = self.slot
        self.gain.see(view)
        self.on_reply()
        return answers

    def _send(self, shards: Shards) -> None:
        busy = max(time.monotonic() - self.met_at, 0.0)
        self.link.send(self._request(shards.position), shards._replace(busy=busy))

    def _meet(self, what: Literal["results", "gradients"]) -> list[Message]:
        """Return the answers to the shards that were sent. All machines have left the last exchange together. So this one waits for
        machines as long as another one was busy for longer, and then for the link. That needs no common clock."""
        sheet, busy = self.gain.sheet, max(time.monotonic() - self.met_at, 0.0)
        with sheet.on(f"link {what}"):
            answers = self._answers()
            longest = self.link.view.busy
            is_late = longest is None or any(isinstance(each, Compute | Whole) for each in answers)
            sheet.divert("waiting", math.inf if is_late else (longest or 0.0) - busy)
        self.met_at = time.monotonic()
        return answers

    def lookup(self, position: Position, *, will_exchange: bool = False, kind: int | None = None) -> Entry | None:
        """Return the entry at this position, or the first one inside the call there. None: there is none, or none yet.

        kind: as in `Ask`."""
        link = self.link
        if link.is_open and (
            link.is_due(will_exchange=will_exchange and self.is_exact)
            or (not self._knows(position) and (not self.is_exact or link.view.head >= position))
        ):
            with self.inside():
                self.ask("entry", position, kind=kind)
                while link.view.state and not self._knows(position):
                    self.ask("entry", position)
            if not self.is_exact and not self._knows(position):
                raise ClusterError(NO_WEIGHTS, ExitCode.LOST)
        return link.entry(position)

    def lookup_reads(self) -> Entry | None:
        """Return the entry with the reads since the last event. The sums before it stay available."""
        position, number = self.reads_position, LAST + self._num_sums
        if self.is_exact and not self._knows(position):  # it has the final state of a machine that may be gone
            with self.inside():
                self.ask("entry", position)
        while not (self.is_exact or self._knows(position)) and self.link.is_open:
            number = max((*position[:2], number), self.link.view.frontier)[2] + 1
            self.lookup((*position[:2], number))
        return self.link.entry(position)

    def wait_for(self, position: Position) -> Entry | None:
        """Return the entry of a call that this machine can't compute. None: no other machine has computed it in time."""
        deadline, self.status = time.monotonic() + OTHERS_SECONDS, self.status._replace(lacks_memory=True)
        try:
            while not self._knows(position) and self.link.view.can_compute and time.monotonic() < deadline:
                with self.gain.sheet.on("waiting"):
                    time.sleep(REPORT_SECONDS)
                self.ask("entry", position)
        finally:
            self.status = self.status._replace(lacks_memory=False)
        entry = self.link.entry(position)
        return entry if entry is not None and entry.position == position else None

    def _knows(self, position: Position) -> bool:
        return position <= self.link.view.frontier or self.link.entry(position) is not None

    def is_open(self, position: Position) -> bool:
        """Return whether the cluster has yet to decide the entry at this position, and this machine can help."""
        return self.link.is_open and self.is_exact and not self._knows(position)

    def record(self, entry: Entry) -> None:
        """Log a call that this machine has computed by itself."""
        if self.is_exact and self.link.is_open:
            self.link.outbox.append(encode(entry._replace(gap=self.gain.gap())))
            if (
                entry.fingerprint
                and not self.drift.has_whole_call
                and time.monotonic() > self._marked_at + MARK_SECONDS
            ):
                self._marked_at = time.monotonic()
                self.link.outbox.append(encode(Mark(entry.position, entry.fingerprint)))

    def begin(self, mark: Fingerprint, name: str) -> None:
        """Wait for the other machines before the first training call, and compare the fingerprints."""
        entry = self.lookup(START)
        if self.is_open(START):
            self.ask("", START, Shards(START, name, mark))
            self.met_at = time.monotonic()
            entry = self.link.entry(START)
        if entry is not None and entry.position == START:
            if self.link.view.can_resume:
                self._resume(entry, mark, name)
            else:
                self.accepts(entry, name, lambda: mark, is_training=True)

    def _resume(self, entry: Entry, mark: Fingerprint, name: str) -> None:
        cause = "inputs" if entry.name != name else mark.difference(entry.fingerprint or mark)
        if cause:
            advice = "If the script resumed from its own checkpoint, a new folder for --checkpoint continues from there"
            raise ClusterError(f"{OTHER_TRAINING.format(OTHER_BEGINNING[cause])}. {advice}", ExitCode.REFUSED)
        self.fall_behind()
        self.ask("", START)

    def gather(self, shards: Shards, compute: Callable[[int, Division], tuple[bytes, bool]]) -> Entry | Whole | None:
        """Return the entry of a divided call. compute: returns the results of a shard, and whether they are free of NaN."""

        def contribute(own: Shards) -> Shards:
            results = [compute(shard, own.division) for shard in own.shards]
            return own._replace(
                data=join(data for data, _ in results), is_finite=all(is_finite for _, is_finite in results)
            )

        return self._exchange(shards, contribute, "results")

    def veto(self, position: Position, kind: int, obstacle: str) -> Entry | Whole | None:
        """Make all machines compute a call of the plan whole. Return its entry if they have divided it already. obstacle: as in `Whole`."""
        return self._exchange(Shards(position, "", Fingerprint(), kind, obstacle=obstacle), lambda own: own, "results")

    def add_up(self, total: Sum) -> Tensor | None:
        """Return the sum of the vectors of all machines. It is valid until the next sum. None: it is unknown, because this machine
        fast-forwards."""
        return self.add_up_at(self.next_sum(), total)

    def try_to_add_up(self, total: Sum) -> tuple[Tensor | None, bool]:
        """Return (the sum, or None if the cluster has not delivered it; whether it contains the last vector of this machine)."""
        vector = self.add_up_at(position := self.next_sum(), total, computes=False)
        entry = self.link.entry(position)
        return vector, entry is not None and self.slot in entry.sources.values()

    def add_up_at(self, position: Position, total: Sum, *, computes: bool = True) -> Tensor | None:
        is_small = 4 * total.size <= SMALL_BYTES
        entry = self.lookup(position, will_exchange=True)
        vector = None if is_small else self._shared_vector(total)
        if vector is None:
            vector, entry = torch.empty(total.size, dtype=total.dtype, device="cpu"), entry if is_small else None

        def contribute(own: Shards) -> Shards:
            if not own.shards:
                return own
            total.fill(own.shards, vector)
            filled.update(own.shards)
            check = float(vector.sum())
            is_finite = math.isfinite(check) if total.are_gradients else not math.isnan(check)
            return own._replace(is_finite=is_finite, data=vector.numpy().tobytes() if is_small else b"")

        has_vector, filled = False, set[int]()
        if self.is_open(position) or (entry is not None and self.is_exact and not is_small):
            shards = total.shards(position) if entry is None else total.shards(position)._replace(division={})
            answer = self._exchange(shards, contribute, "gradients" if total.are_gradients else "results")
            entry = answer if isinstance(answer, Entry) else None
            has_vector = self.link.view.has_vector
        if entry is not None and self._accepts_sum(entry, total, has_sum=has_vector or bool(entry.data)):
            if has_vector:
                return vector
            if len(entry.data) == 4 * total.size:
                return torch.frombuffer(bytearray(entry.data), dtype=torch.float32)
        if not (self.is_exact and computes):
            return None
        self.gain.add_recomputed({owner: rows for owner, rows in total.rows.items() if owner not in filled})
        total.fill(tuple(total.rows), vector)
        return vector

    def open_stream(
        self,
        total: Sum,
        group_size: int,
        *,
        takes_part: bool = True,
        offer: GroupOffer | None = None,
        on_group: Callable[[GroupPlan], object] = lambda _: None,
    ) -> Stream | None:
        """Announce an all-reduce before the vector is complete. None: the machines must use `add_up`. group_size: as in `Shards`.
        takes_part: False refuses it. on_group: gets the leader's answer to the offer, if there is one."""
        position = self.next_sum()
        entry = self.lookup(position, will_exchange=True)
        is_decided = entry is not None and entry.name == total.name and self.is_exact
        if not (is_decided or self.is_open(position)) or (vector := self._shared_vector(total)) is None:
            return None
        own = (self.slot,) if self.slot in total.rows and takes_part and not is_decided else ()
        self._send(total.shards(position)._replace(shards=own, is_streamed=True, group_size=group_size, offer=offer))

        @cache
        def role() -> Role | None:
            self._meet("gradients")
            self.gain.gap()
            view, entry = self.link.view, self.link.entry(position)
            if view.group is not None:
                on_group(view.group)
            has_sum = view.role or (entry is not None and self._accepts_sum(entry, total, has_sum=view.has_vector))
            return view.role if has_sum else None

        return Stream(vector, role)

    def _shared_vector(self, total: Sum) -> Tensor | None:
        try:
            return self.link.vector(total.size, total.dtype) if self.link.is_open else None
        except OSError as error:
            self.leave(f"can't share memory with its daemon: {error.strerror}")
            return None

    def _accepts_sum(self, entry: Entry, total: Sum, *, has_sum: bool) -> bool:
        """Return whether this machine can use the sum of an entry. If that is lost and the others are far ahead, it fast-forwards."""
        if entry.name != total.name:
            own, other = (name.partition(RATIO)[2] for name in (total.name, entry.name))
            if own != other and self.is_exact and entry.name.split()[:2] == total.name.split()[:2]:
                self.leave(
                    "has a different value of --compress or --compress-ratio; use the same options on all peers",
                    differs=True,
                )
            return False
        if not self.accepts(entry, total.name, lambda: total.fingerprint, is_training=total.are_gradients):
            return False
        view = self.link.view
        if not has_sum and total.are_gradients and view.can_follow and view.head[:1] > (entry.position[0] + 1,):
            self.fall_behind()
        return has_sum

    def _exchange(
        self, shards: Shards, contribute: Callable[[Shards], Shards], waits_for: Literal["results", "gradients"]
    ) -> Entry | Whole | None:
        request: Compute | None = Compute(
            shards.position, shards.division, (self.slot,) if self.slot in shards.division else ()
        )
        seconds, computed = shards.seconds, set[int]()
        while request is not None:
            self.gain.add_recomputed({owner: request.division[owner] for owner in set(request.shards) - computed})
            computed.update(request.shards)
            began = time.monotonic()
            own = contribute(shards._replace(division=request.division, shards=request.shards))
            self._send(own._replace(seconds=seconds + time.monotonic() - began))
            answers = self._meet(waits_for)
            if (whole := next((each for each in answers if isinstance(each, Whole)), None)) is not None:
                return whole
            request, seconds = next((each for each in answers if isinstance(each, Compute)), None), 0.0
        self.gain.gap()
        entry = self.link.entry(shards.position)
        return entry if entry is not None and entry.position == shards.position else None

    # machines that differ

    def accepts(self, entry: Entry, name: str, mark: Callable[[], Fingerprint], *, is_training: bool) -> bool:
        """Return whether an entry belongs to the present call. If a training call differs, this machine is repaired or leaves."""
        if not self.is_exact or entry.fingerprint is None:
            return entry.name == name
        own = mark()
        cause: str = own.difference(entry.fingerprint) or ("inputs" if entry.name != name else "")
        if is_training and entry.is_sum and not (cause or self.status.stepped):
            self.drift.see_agreement()
        source = min(entry.sources.values(), default=self.slot)
        if cause == "weights" and not is_training and source != self.slot and is_slight(own, entry.fingerprint):
            self.drift.source = source  # such as a moving average, which no training call compares
        if not (cause and is_training):
            return not cause
        is_first, has_copied = entry.position == START, bool(self.status.loaded) or self.drift.was_healed
        if self.drift.source == self.slot:  # it is no longer in the majority
            self.drift.source = None
        if not is_first and entry.name == name and self.drift.explains(own, entry.fingerprint):
            if source != self.slot and self.status.stepped:
                self.drift.source = source
            elif self.link.view.can_copy:
                self.drift.is_copying = bool(entry.sources)
                self.fall_behind()
            return True
        heals = (cause == "weights" and (self._adopts or not is_first) and entry.name == name) or has_copied
        cause = "nan" if not own.is_finite else "labels" if cause == "inputs" and entry.is_sum else cause
        if is_first:
            cause = "start" if cause == "weights" else cause
        elif cause == "inputs" and entry.name == name and self.drift.has_whole_call:
            cause = "results"
        difference = self._describe(cause, is_first=is_first)
        self._strikes = [at for at in self._strikes if at + HEALED_CALLS > self.position[0]] + [self.position[0]]
        if heals and self.link.view.can_copy and len(self._strikes) <= MAX_STRIKES:
            if not is_first:
                self.gain.set_problem(f"has {difference}", differs=True)
                self._complain(f"has {difference}. It is excluded until it has copied the state of another peer")
            self.fall_behind()
            return entry.name == name
        advice = f". {OWN_CHECKPOINT}" if is_first else ""
        self.leave(f"has {difference}{advice}", is_right=not has_copied, differs=True)
        return False

    def _describe(self, cause: str, *, is_first: bool) -> str:
        """Return what differs on this peer, with the explanations that are still possible."""
        sentences, is_data = [DIFFERENT[cause]], cause in ("inputs", "results", "labels")
        if not is_first and (is_data or cause == "settings"):
            sentences.append(OWN_CLOCK)
        if is_data and (is_first or self.drift.has_accelerator):
            sentences.append(UNLIKE_GPUS)
        return ". ".join(sentences)

    def fall_behind(self) -> None:
        """Fast-forward from now on, until the state of another machine is loaded."""
        if self.is_exact:
            self.is_exact = False
            self.gain.interrupt()
            self.on_behind()

    def leave(self, why: str, *, is_right: bool = True, differs: bool = False) -> None:
        """Leave the cluster, and tell all machines why. Raises ClusterError unless the script can go on alone with a right result."""
        goes_on = is_right and self.is_exact
        sentence = f"peer {self.slot} {why}. It has left the cluster{' and trains alone' if goes_on else ''}"
        self.gain.set_problem(f"{why}. It has left the cluster", differs=differs)
        last = self.status._replace(position=self.position, is_exact=False, totals=self.gain.report()[1])
        self.link.ask(last, Notice(sentence))
        self.link.close()
        self.gain.see(self.link.view)
        self.on_reply()
        if not goes_on:
            raise ClusterError(sentence, ExitCode.REFUSED)
        print_notice(sentence)

    def _complain(self, what: str) -> None:
        self.announce(f"peer {self.slot} {what}")

    def announce(self, sentence: str) -> None:
        """Print a line on all machines."""
        self.link.show(sentence)
        self.link.outbox.append(encode(Notice(sentence)))

    def _lose(self) -> None:
        if not self.is_exact:
            raise ClusterError(NO_WEIGHTS, ExitCode.LOST)
        print_notice("the connection to the Grapevine daemon was lost; the script continues without the cluster")
