"""Makes the batches and the random numbers of a site differ from those of the others, and stops it if its batches don't."""

import hashlib
import math
import random
import sys
import time
from typing import Any, Final

import numpy as np
import torch
from torch import nn

from grapevine.checkpoints.registered import register_state
from grapevine.options.request import ClusterRequest
from grapevine.sites.api.batches import Batches, Reader
from grapevine.sites.api.class_counts import ClassCounts
from grapevine.sites.api.loaders import rotated_parts, rotated_stream
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.replica import refusal
from grapevine.sites.api.shards import is_sharded, local_of
from grapevine.sites.api.shares import Share
from grapevine.sites.channel.gossip import SiteStanding
from grapevine.sites.channel.messages import Joined
from grapevine.system.generators import fill, words_of
from grapevine.training.devices import accelerators_of, generator_state, seed_accelerator

#: A site stops for equal batches only this long after its first steps, so that a careless newcomer does not end an old site.
JUDGED_SECONDS: Final = 60.0
#: The registered name of an iterator, by the order of their creation.
STATE_NAME: Final = "gossip.batches {}"
SAME_BATCHES: Final = (
    "this site began with the same batches as other sites, so more sites would add nothing; draw them from "
    "gossip.batches(loader), or seed your sampler with gossip.seed. If you want equal batches, pass same_batches=True"
)


class SiteData:
    """The data of one rank. All ranks create it together.

    Attributes:
        share: None if the sites do not divide common data.
        is_divided: Whether Grapevine selects the samples. Otherwise the sites compare their first batches.
    """

    def __init__(
        self, model: nn.Module, ranks: Ranks, request: ClusterRequest, joined: Joined, step: int, seed: int, *, is_same: bool
    ) -> None:  # fmt: skip
        self._model, self._ranks, self._step, self._seed = model, ranks, step, seed
        # The first site of a new run draws what it would draw alone.
        self._reseeds = not is_same and bool(joined.peer or step)
        num_sites = max(int(request.options.get("peers") or 0), joined.num_others + 1)
        self.share = None if is_same or request.has_own_data else Share(joined.peer, num_sites)
        self.is_divided, self._judged_until = False, math.inf
        order_seed = int(request.options.get("seed", 0))
        if request.has_own_data:  # the other sites must not know the order
            order_seed = ranks.lead(lambda: int(_key(torch.get_rng_state().numpy().tobytes(), 0)[:15], 16))
        own_seed = order_seed if is_same else seed
        self._reader = Reader(self.share or Share(0, 1), *data_rank(model, ranks), order_seed, own_seed)
        self._iterators: dict[int, tuple[object, Batches]] = {}
        self._has_begun = False
        self._classes: ClassCounts | None = None

    @property
    def is_compared(self) -> bool:
        return self.share is not None and not self.is_divided

    def begin_training(self) -> None:
        """Call `reseed` once. What the script draws before, such as a `random_split`, must stay equal at all sites."""
        if not self._has_begun:
            self._has_begun = True
            self.reseed()

    def reseed(self) -> None:
        """Mix the site's seed into each global generator. Ranks with equal states keep equal ones, as tensor parallelism needs."""
        if not self._reseeds:
            return
        random.seed(_key(repr(random.getstate()).encode(), self._seed))
        np.random.seed(words_of(_key(np.random.bytes(32), self._seed), 8))
        key = _key(torch.get_rng_state().numpy().tobytes(), self._seed)
        fill(torch.default_generator.manual_seed(int(key[:15], 16)), key)
        for device in accelerators_of(map(local_of, self._model.parameters())):
            seed_accelerator(device, int(_key(generator_state(device).numpy().tobytes(), self._seed)[:15], 16))

    def batches(self, data: object) -> Batches:
        """Return the one iterator of this data."""
        if id(data) not in self._iterators:
            batches = Batches(data, self._reader, self._step, self.see_batch)
            register_state(STATE_NAME.format(len(self._iterators)), batches)
            self._iterators[id(data)], self.is_divided = (data, batches), True
        return self._iterators[id(data)][1]

    def count_classes(self) -> None:
        """Begin to count the classes on rank 0, if the sites divide common data."""
        if self.share is not None and not self._ranks.rank:
            self._classes = ClassCounts(self._model)

    def see_batch(self, batch: object) -> None:
        """Count the classes of a training batch."""
        if self._classes is not None:
            self._classes.add(batch, source=self)

    def new_classes(self) -> tuple[int, ...]:
        """End a step with a batch. Return the sketch of the classes if that step has completed it."""
        return () if self._classes is None else self._classes.end_step()

    def close(self) -> None:
        if self._classes is not None:
            self._classes.close()
        for number in range(len(self._iterators)):
            register_state(STATE_NAME.format(number), None)
        self._iterators = {}

    def rotated_parts(self, loader: Any, ahead: int) -> dict[str, Any]:
        """Return the attributes that give a framework's DataLoader this site's order."""
        assert self.share is not None
        self.is_divided = True
        return rotated_parts(loader, self.share, self._seed, ahead)

    def rotated_stream(self, batches: Any) -> Any:
        """Return any other iterable of a framework in this site's order."""
        assert self.share is not None
        self.is_divided = True
        return rotated_stream(batches, self.share)

    def after_step(self, step: int, standing: SiteStanding, *, is_described: bool) -> None:
        """Follow the run. Raises ClusterError if the sites draw the same batches.

        Args:
            is_described: Whether the first steps are over, from which the sites compare their batches.
        """
        self.begin_training()
        self._step = 0  # data that the loop opens later begins at its start
        if self.share is not None:
            self.share.grow(standing.num_sites)
        for _, each in self._iterators.values():
            each.after_step(step)
        if is_described and self._judged_until == math.inf:
            self._judged_until = time.monotonic() + JUDGED_SECONDS
        if standing.has_same_batches and self.is_compared:
            if self._ranks.lead(lambda: time.monotonic() < self._judged_until):
                raise refusal(SAME_BATCHES)
            self.is_divided = True


def _key(state: bytes, seed: int) -> str:
    return hashlib.sha256(state + str(seed).encode()).hexdigest()


def data_rank(model: nn.Module, ranks: Ranks) -> tuple[int, int]:
    """Return the index of this rank's batch, and the number of different batches in the site.

    The mesh of FSDP2 ends with the axis along which it shards. Later axes are tensor parallel, and so are all axes without FSDP2.
    """
    sharded: list[Any] = [each for each in model.parameters() if is_sharded(each)]
    if not sharded:
        return ranks.rank, ranks.size
    fsdp = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    if not any(isinstance(each, fsdp) for each in model.modules()):
        return 0, 1
    widest = max(sharded, key=lambda each: (each.device_mesh.size(), len(each.placements)))
    num_axes = 1 + next((axis for axis, each in enumerate(widest.placements) if not each.is_replicate()), 0)
    mesh = widest.device_mesh.mesh
    groups = mesh.reshape(math.prod(mesh.shape[:num_axes]), -1)
    return int((groups == ranks.rank).nonzero()[0, 0]), len(groups)
