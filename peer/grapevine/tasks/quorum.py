"""Decides whether an evaluated model is the run's. Only such a model can become the best one, use up the patience, or reach the target.

With private data, it needs all sites, because one site's test set would favour a model that has forgotten the others. With shared data, a
majority is enough. Quarantined and evicted peers are not needed.

The evaluating peer must be healthy too. With an unusual batch loss (batch_losses.py), it declares itself unfit, and the next one takes
over. The values of another site begin a new series, which replaces the best model. So that never happens during a relapse of the run.

With `--min-peers`, a run can begin without some sites. Each one counts as missing since then, and begins a new series when it is back.
"""

import asyncio
import math
from collections.abc import Collection
from typing import Final

from grapevine.assembly.parts import has_replicas, has_sites, parameter_server_of
from grapevine.daemon.control_links import ControlLinks
from grapevine.daemon.run_limits import RunLimits
from grapevine.daemon.watches.partition_watch import PartitionWatch
from grapevine.gossip.ending import is_hung
from grapevine.gossip.partitions import names_of
from grapevine.members.absence import FORGETTING_STEPS, Absence
from grapevine.members.records import Member, State
from grapevine.members.validation import Judged
from grapevine.monitoring.report.totals import Totals
from grapevine.options.config import Config
from grapevine.tasks.batch_losses import BatchLosses

#: A run without a length would never end. So after this many seconds of objections, any model may end it.
OVERDUE_SECONDS: Final = 600.0
#: A site counts again when it has been back for as long as it was missing. For the final model, this fraction is enough, because the
#: results name such a site.
FINAL_RETURN: Final = 0.25
#: The results name an absence until the site has been back for this multiple of it, because the model has had less of its data.
NAMED_RETURN: Final = 3.0
#: A lost site was already silent for at most this long.
SILENT_SECONDS: Final = 10.0
#: A site is unfit after this many validations in a row with an unusual batch loss, because another judge begins a new series.
UNFIT_STREAK: Final = 2


class Quorum:
    """One peer's view of who must have a part in the run's model.

    Attributes:
        judged: The result with which the next validation is compared. The validator sets it.
    """

    def __init__(
        self, config: Config, control: ControlLinks, partitions: PartitionWatch, limits: RunLimits, totals: Totals
    ) -> None:
        self.judged: Judged | None = None
        self._config, self._control, self._partitions, self._limits = config, control, partitions, limits
        self._members, self._now = control.coordination.members, asyncio.get_running_loop().time
        self._totals, self._objected_at = totals, math.inf
        self.losses = BatchLosses(has_sites=has_sites(config))
        self._missing: dict[int, tuple[int, float]] = {}  # since which round and time
        self._gaps: dict[int, tuple[int, Absence]] = {}  # the round of each site's last return, and its absence

    @property
    def last_judge(self) -> int | None:
        """The site whose test set has judged the run so far."""
        return None if self.judged is None else self.judged.peer

    @property
    def num_sites(self) -> int:
        """How many sites have joined the run, including those that have left. 0 with shared data."""
        return self._config.peers - len(self._absent()) if has_sites(self._config) else 0

    def judge(self) -> int | None:
        """Return the one site whose values count, because each has its own test set. Return None with shared data."""
        if not has_sites(self._config):
            return None
        if (server := parameter_server_of(self._config)) is not None:
            return server
        sites = [j for j in self._sites() if (site := self._members.get(j)) is not None and not site.is_unfit]
        return self.last_judge if self.last_judge in sites else min(sites, default=self._control.peer)

    def final_judge(self) -> int | None:
        """Return the site that judges the final model: the usual one if it is present, and otherwise the first healthy one."""
        if (judge := self.judge()) is None or judge in (present := self._contributors() & self._reachable()):
            return judge
        return min((j for j in present & self._sites() if not self._members.held[j].member.is_unfit), default=judge)

    def check_loss(self) -> None:
        """Compare this peer's batch loss with those of the others, and publish whether it is unfit. Call this once per validation."""
        held, loss, own = self._members.held, self._totals.train_loss, self._members.own
        others = [
            each
            for j in self._control.coordination.connected()
            if 0 < (each := held[j].member.digest.train_loss) < math.inf
        ]
        if math.isnan(loss) or own.state is not State.TRAINING:
            return
        self.losses.add(loss, others)
        if (is_unfit := self.losses.num_unusual >= (UNFIT_STREAK if has_sites(self._config) else 1)) != own.is_unfit:
            self._control.announce(own.state, is_unfit=is_unfit)

    @property
    def is_healthy(self) -> bool:
        """Whether the evaluations of this peer can be trusted."""
        return not (self._members.own.is_quarantined or self.losses.num_unusual)

    def see(self) -> None:
        """Note which sites train. Call this after each change of the records."""
        if not has_sites(self._config) or self._members.own.state < State.TRAINING:
            return
        round = max(self._control.round, *(held.member.round for held in self._members.held.values()))
        has_slept = self._partitions.pauses.pause is not None
        missing = self._sites() - self._contributors()
        missing = {self._control.peer} if has_slept and missing else missing
        missing |= self._absent()
        for site in missing - self._missing.keys():
            earlier = next((each for each in self.recent_gaps() if each.site == site), Absence(site))
            held = self._members.held.get(site)
            silence = 0.0 if held is None else min(self._now() - held.published_at, SILENT_SECONDS)
            before = (
                int(silence / (self._totals.typical_round_seconds or math.inf))
                + earlier.steps // self._config.local_steps
            )
            self._missing[site] = max(round - before, 0), self._now() - silence - earlier.seconds
        for site in self._missing.keys() - missing:
            since, at = self._missing.pop(site)
            self._gaps[site] = round, Absence(site, self._now() - at, (round - since) * self._config.local_steps)

    def absences(self) -> list[list[float]]:
        """Return the site, the steps, the seconds and the later steps of each current or recent absence, for a snapshot."""
        round, now, steps = self._control.round, self._now(), self._config.local_steps
        current = [[site, (round - since) * steps, now - at, 0] for site, (since, at) in self._missing.items()]
        return current + [
            [each.site, each.steps, each.seconds, each.steps_since] for each in self.recent_gaps(NAMED_RETURN)
        ]

    def inherit(self, absences: object) -> None:
        """Continue with a result of `absences`. A restarted site learns from it for how long it was missing."""
        for each in absences if isinstance(absences, list) else ():
            match each:
                case [int(site), int(steps), float(seconds), int(since)] if (
                    gap := Absence(site, seconds, steps, steps_since=since)
                ).is_valid(self._config.peers):
                    self._gaps[site] = self._control.round - since // self._config.local_steps, gap

    def recent_gaps(self, fraction: float = 1.0) -> list[Absence]:
        """Return the sites that are back after an absence, but for less than this fraction of it."""
        gaps = (
            gap._replace(steps_since=max(self._control.round - round, 0) * self._config.local_steps)
            for site, (round, gap) in sorted(self._gaps.items())
            if site not in self._missing
        )
        return [each for each in gaps if each.steps >= FORGETTING_STEPS and each.steps_since < fraction * each.steps]

    def objection(self, summands: Collection[int] | None, *, needs_judge: bool = True, is_final: bool = False) -> str:
        """Return why the model that this peer evaluates now is not the run's, or "".

        Args:
            summands: The peers whose replicas it averages. None if all peers train one model.
            needs_judge: Whether the result is compared with earlier ones.
            is_final: Whether it is the final model.
        """
        self.see()
        peers = self._contributors() if summands is None else set(summands)
        if not self.is_healthy:
            objection = f"peer {self._control.peer} {'has an unusual batch loss' if self.losses.num_unusual else 'is quarantined'}"
        elif (split := self._partitions.split()) is not None and not split.is_averaged:
            objection = split.cause
        elif has_sites(self._config):
            objection = self._objection_of_sites(peers, needs_judge=needs_judge)
        else:
            objection = self._objection_of_majority(peers)
        self._objected_at = min(self._objected_at, self._now()) if objection else math.inf
        if not objection and (gaps := self.recent_gaps(FINAL_RETURN if is_final else 1.0)):
            return f"the model still has to learn the data of {names_of([each.site for each in gaps])} again"
        return objection

    @property
    def is_overdue(self) -> bool:
        """Whether a model may end the run despite an objection."""
        return not self._limits.applied.has_length and self._now() >= self._objected_at + OVERDUE_SECONDS

    def _objection_of_sites(self, peers: set[int], *, needs_judge: bool) -> str:
        if missing := self._sites() - peers:
            return f"the model lacks the data of {names_of(missing)}"
        if self.judged is not None and self.num_sites < self.judged.num_sites:  # after a resume
            return f"the model lacks the data of {names_of(self._absent())}"
        if needs_judge and (judge := self.judge()) != self._control.peer:
            return f"the earlier ones used the test set of peer {judge}"
        if needs_judge and self.last_judge not in (None, judge) and self.losses.has_relapsed:
            return (
                f"the earlier ones used the test set of peer {self.last_judge}, and the batch losses have risen since"
            )
        return ""

    def _objection_of_majority(self, peers: set[int]) -> str:
        if not has_replicas(self._config):  # the steps do not depend on who computes them
            return ""
        given_up = set(self._control.coordination.empty_slots(self._now()))
        records = (held.member for slot, held in self._members.held.items() if slot not in given_up)
        voters = {each.slot for each in records if self._is_needed(each) and each.state >= State.TRAINING}
        return "" if 2 * len(peers & voters) > len(voters) else f"the model lacks {names_of(voters - peers)}"

    def _sites(self) -> set[int]:
        """Return the sites whose data the model needs."""
        config, members = self._config, self._members
        needs_absent = (config.min_peers or config.peers) >= config.peers
        records = {j: members.get(j) for j in range(config.peers) if j != config.method.idle_peer}
        return {j for j, each in records.items() if (needs_absent if each is None else self._is_needed(each))}

    def _absent(self) -> set[int]:
        """Return the sites that have not joined yet."""
        known = {*self._members.held, *self._control.evictions.orders, self._config.method.idle_peer}
        return {*range(self._config.peers)} - known

    def _reachable(self) -> set[int]:
        return {self._control.peer, *self._control.coordination.connected()}

    def _contributors(self) -> set[int]:
        held = self._members.held
        records = (held[j].member for j in self._reachable())
        present = {each.slot for each in records if each.state >= State.READY and not (each.is_behind or is_hung(each))}
        return present | {j for j, each in held.items() if each.member.is_complete and not each.member.is_behind}

    def _is_needed(self, member: Member) -> bool:
        return not (member.is_quarantined or member.is_evicted)
