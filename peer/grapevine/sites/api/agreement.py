"""Lets the sites agree on what a framework has put into the model after the final mean (sites/daemon/agreements.py)."""

import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final, NamedTuple

from torch import Tensor

from grapevine.members.offer import Offer
from grapevine.sites.api.replica import WRAPPERS
from grapevine.sites.api.site_rank import SiteRank
from grapevine.sites.channel.gossip import Agreed
from grapevine.sites.core.agreement import agree
from grapevine.system.own_process import print_warning

INCOMPLETE: Final = (
    "the state_dict of this site's best checkpoint lacks trained weights, so it does not count for the best model of all sites; "
    "keep the names of the weights in on_save_checkpoint"
)


class Best(NamedTuple):
    """The best checkpoint of a site.

    Attributes:
        step: The step after which it was saved.
        weights: Its `state_dict`; None if the model holds it.
    """

    score: float
    step: int
    weights: Mapping[str, Tensor] | None = None


class Agreement:
    """All ranks create this object while the model holds the final mean, and call its methods. They raise ClusterError.

    The stages must ascend. Only the arguments of rank 0 count.
    """

    def __init__(self, own: SiteRank) -> None:
        self._own = own
        self._final = self._lead(self._read)

    def average(self, stage: int, num_updates: int) -> None:
        """Load the mean of the models that have changed since the final mean, such as moving averages with this many updates."""
        self._lead(lambda: self._agree(Offer(stage, self._read() != self._final, num_updates)))

    def average_in(self, callbacks: Sequence[object], stages: range) -> None:
        """Give the moving averages that these callbacks keep as modules the mean of all sites."""
        own = self._own
        own.averages.agree_in(callbacks, lambda *values, **options: own.leader.average(*values, **options), stages)

    def choose(self, stage: int, metric: str, find: Callable[[], Best | None], *, maximizes: bool) -> Agreed:
        """Load the best checkpoint of all sites. `find` returns that of this site. The scores of private data are not sent."""
        sign, is_private = -1 if maximizes else 1, self._own.request.has_own_data

        def choose() -> Agreed:
            offer = Offer(stage, is_best=True, metric=0 if is_private else zlib.crc32(f"{sign} {metric}".encode()) | 1)
            if (best := find()) is not None and math.isfinite(best.score) and self._load(best.weights):
                offer = offer._replace(
                    has_weights=True, steps=best.step, score=sign * best.score * (not is_private) + 0.0
                )
            self._read()
            agreed = self._agree(offer)
            return agreed if agreed.score is None else agreed._replace(score=sign * agreed.score)

        return self._lead(choose)

    @contextmanager
    def keeping_weights(self) -> Iterator[None]:
        """Restore the weights of the model after the block."""
        kept: list[Tensor] = []

        def keep() -> None:
            self._read()
            kept.append(self._own.leader.model.vector.clone())

        self._lead(keep)
        yield
        self._lead(lambda: self._own.leader.model.show(kept.pop()))

    def _lead[T](self, work: Callable[[], T]) -> T:
        self._own.replica.before_write()
        return self._own.ranks.lead(work)

    # on rank 0

    def _read(self) -> int:
        """Copy the model into the shared vector, and return its checksum."""
        (model := self._own.leader.model).read()
        return zlib.crc32(model.vector.numpy().data)

    def _agree(self, offer: Offer) -> Agreed:
        leader, daemon = self._own.leader, self._own.daemon
        assert daemon is not None
        if (agreed := agree(daemon, offer, leader.save)).has_model:
            leader.model.write()
        return agreed

    def _load(self, weights: Mapping[str, Tensor] | None) -> bool:
        """Load the mixed tensors of a `state_dict`. Return False if it lacks a trained one."""
        if weights is None:
            return True
        module, model = self._own.replica.model, self._own.leader.model
        saved = {WRAPPERS.sub("", f".{name}"): value for name, value in weights.items()}
        named = chain(module.named_parameters(remove_duplicate=False), module.named_buffers(remove_duplicate=False))
        values = {id(each): saved[key] for name, each in named if (key := WRAPPERS.sub("", f".{name}")) in saved}
        found = [each for each in model.tensors() if id(each) in values and values[id(each)].shape == each.shape]
        if not {id(each) for each in model.parameters if each.requires_grad} <= {*map(id, found)}:
            print_warning(INCOMPLETE)
            return False
        for each in found:
            model.transfers.load(each, values[id(each)])
        return True
