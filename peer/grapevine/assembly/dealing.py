"""Builds the parts with which a real peer of a task gets other samples than the peers that join or return later."""

from collections.abc import Sequence
from typing import Any

from torch.utils.data import Dataset, IterableDataset

from grapevine.assembly.parts import make_stream
from grapevine.members.digest import MAX_COUNT
from grapevine.options.config import Config
from grapevine.training.data.dealing import Deal
from grapevine.training.data.dealt_stream import DealtStream
from grapevine.training.data.ledger import Ledger
from grapevine.training.data.samplers import Sampled
from grapevine.training.data.sampling import (
    DataShare,
    PrivateSeeds,
    SampleStream,
    ShardedStream,
    with_open_shards,
    with_shards,
)
from grapevine.training.task import Task


def make_data(
    config: Config, task: Task, dataset: Dataset[Any], shares: Sequence[DataShare], peer: int, *, can_grow: bool
) -> tuple[Dataset[Any], Ledger | None]:
    """Return the training set as the peer reads it, and its ledger, unless a leader assigns the samples. Raises TaskError.

    Args:
        shares: The result of `make_shares`. Each is the order of a founder.
    """
    is_open, is_stream = config.is_open and can_grow and config.is_iid, isinstance(dataset, IterableDataset)
    if is_open:
        data = with_open_shards(task, dataset, rotates=config.partition == "iid")
    else:
        data = with_shards(task, dataset, shares[0])
    if config.method.shares_batches:
        return data, None
    deal = Deal(
        num_shards=data.count if is_open and isinstance(data, ShardedStream) else 1,
        has_reserve=is_open and is_stream,
        unit=(isinstance(shares[0], Sampled) and shares[0].order.batch_size) or 1,
    )
    num_founders = config.peers if config.is_iid else MAX_COUNT  # with non-IID data, each added peer has its own order
    return data, Ledger(deal, peer, num_founders, is_stream=is_stream)


def make_order(
    config: Config,
    shares: Sequence[DataShare],
    peer: int,
    ledger: Ledger | None,
    private: PrivateSeeds | None = None,
    *,
    is_forecast: bool = False,
) -> SampleStream:
    """Return the order in which a real peer reads its samples. `DealtStream` describes the arguments."""
    if ledger is None:
        return make_stream(config, shares, peer, private)
    share, batch_samples = shares[ledger.founder], max(config.batch_size, config.own_batch_size)
    return DealtStream(
        share, config.seed, ledger, config.chunk_samples, batch_samples, private, is_forecast=is_forecast
    )
