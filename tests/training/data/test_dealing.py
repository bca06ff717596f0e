"""Peers get different places, whenever they join, leave or resume. The ledgers exchange their readings one tick late."""

import json
import random
from collections import defaultdict
from itertools import count

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from grapevine.training.data.dealing import ENDLESS, RESERVE_FROM, RESERVED_RANKS, Deal
from grapevine.training.data.dealt_stream import DealtStream
from grapevine.training.data.ledger import MAX_CLAIMS, Ledger, Reading
from grapevine.training.data.sampling import EveryNth, SampleStream, partition_dataset
from tests.training.test_events import Small

NO_CLAIMS = np.zeros((0, 3), np.int64)


class Run:
    """Peers with their own paces and batch sizes.

    Attributes:
        used: The places that each peer's processes have used.
    """

    def __init__(self, deal: Deal, founders: int = 1, *, is_stream: bool = True) -> None:
        self.deal, self.founders, self.is_stream = deal, founders, is_stream
        self.ledgers: dict[int, Ledger] = {}
        self.positions: dict[int, int] = {}
        self.paces: dict[int, tuple[int, int]] = {}
        self.published: dict[int, Reading] = {}
        self.used: dict[int, list[int]] = defaultdict(list)

    def start(self, peer: int, batch: int, steps: int = 1, saved: object = None, position: int | None = None) -> None:
        ledger = Ledger(self.deal, peer, self.founders, is_stream=self.is_stream)
        ledger.load(saved or next((each.saved() for each in self.ledgers.values()), None))
        for other, reading in self.published.items():
            ledger.see(other, reading)
        if position is None:
            position = ledger.after(ledger.readings[peer]) if peer in ledger.readings else 0
        position -= position % self.deal.unit
        self.ledgers[peer], self.positions[peer], self.paces[peer] = ledger, position, (batch, steps)
        self.published[peer] = ledger.begin(position)

    def tick(self, times: int = 1) -> None:
        for _ in range(times):
            heard = dict(self.published)
            for peer, ledger in self.ledgers.items():
                for other in heard.keys() - {peer}:
                    ledger.see(other, heard[other])
                self.published[peer] = ledger.tick()
                batch, steps = self.paces[peer]
                for _ in range(steps):
                    self.used[peer] += ledger.take(self.positions[peer], batch).tolist()
                    self.positions[peer] = self.used[peer][-1] + 1

    def resume(self, peers: list[int]) -> None:
        """Stop all peers, and start some of them from their checkpoints."""
        saved = {peer: json.loads(json.dumps(self.ledgers[peer].saved())) for peer in peers}
        self.ledgers, self.published = {}, {}
        for peer in peers:
            self.start(peer, *self.paces[peer], saved[peer], self.positions[peer])

    def assert_disjoint(self) -> None:
        for founder in range(self.founders):
            places = [place for peer, used in self.used.items() if peer % self.founders == founder for place in used]
            assert len(set(places)) == len(places)


KINDS = {
    "open, map-style": (Deal(), 1, False),
    "open, batch sampler": (Deal(unit=8), 1, False),
    "open, stream": (Deal(has_reserve=True), 1, True),
    "open, 8 shards": (Deal(8, has_reserve=True), 1, True),
    "open, 3 shards": (Deal(3, has_reserve=True), 1, True),
    "fixed, map-style": (Deal(), 3, False),
    "fixed, stream": (Deal(), 2, True),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 4))])
@pytest.mark.parametrize("kind", KINDS)
def test_no_place_is_used_twice_in_a_random_history(kind: str, seed: int) -> None:
    deal, founders, is_stream = KINDS[kind]
    rng, run, ids = random.Random(f"{kind} {seed}"), Run(deal, founders, is_stream=is_stream), count(founders)
    paces: dict[int, tuple[int, int]] = defaultdict(lambda: (rng.choice([8, 24, 200]), rng.randint(1, 2)))
    for peer in range(founders):
        run.start(peer, *paces[peer])
    for _ in range(20):
        run.tick(rng.choice([3, 4, 5, 40]))
        live, event = [*run.ledgers], rng.choice(["join", "join", "kill", "kill", "return", "resume"])
        if event == "join":
            run.start(peer := next(ids), *paces[peer])
        elif event == "kill" and len(live) > 1:
            del run.ledgers[rng.choice(live)]
        elif event == "return" and (lost := [peer for peer in run.used if peer not in live]):
            run.start(peer := rng.choice(lost), *paces[peer])
        elif event == "resume":
            run.resume(rng.sample(live, max(len(live) - rng.randint(0, 1), 1)))
    run.assert_disjoint()
    assert len(run.used) > founders


@pytest.mark.parametrize("deal", [Deal(), Deal(8), Deal(3), Deal(unit=4)])
def test_the_members_together_get_each_place(deal: Deal) -> None:
    rng = random.Random(0)
    claims = np.array([(rank, start := 4 * rng.randrange(200), start + 400) for rank in (1, 2, 2, 5, 11)])
    places = []
    for rank in (0, 1, 2, 5, 11):
        own = deal.take(rank, np.vstack([claims, (rank, 2000, ENDLESS)]), 0, 2000)
        places += own[own < 2000].tolist()
    assert sorted(places) == [*range(2000)]


@pytest.mark.parametrize("num_shards", [1, 3, 8])
def test_a_host_that_is_alone_uses_most_of_each_shard(num_shards: int) -> None:
    places = Deal(num_shards, has_reserve=True).take(0, NO_CLAIMS, 0, 80_000)
    assert places[:RESERVE_FROM].tolist() == [*range(RESERVE_FROM)]
    assert len(places) / places[-1] > 0.84
    assert np.bincount(places % num_shards).min() > 0.7 * places[-1] / num_shards


@pytest.mark.parametrize("num_shards", [1, 8])
@pytest.mark.parametrize("rank", [1, 3, RESERVED_RANKS])
def test_a_late_peer_trains_long_before_it_has_read_up_to_the_others(rank: int, num_shards: int) -> None:
    places = Deal(num_shards, has_reserve=True).take(rank, np.array([(rank, 10**12, ENDLESS)]), 0, 64)
    assert places[-1] < RESERVE_FROM + 64 * 2 * RESERVED_RANKS * (rank + 1)
    assert len(set(places % num_shards)) <= max(num_shards // (rank + 1), 1)


@pytest.mark.slow
def test_a_slow_peer_reads_a_stream_at_its_own_pace() -> None:
    run = Run(Deal())
    run.start(0, 400)
    run.start(1, 4)
    run.tick(200)
    run.assert_disjoint()
    assert run.used[1][-1] - run.used[1][0] <= 2 * len(run.used[1])


@pytest.mark.slow
def test_a_slow_peer_leaves_most_of_a_map_style_dataset_to_a_fast_one() -> None:
    run = Run(Deal(), is_stream=False)
    run.start(0, 1000)
    run.start(1, 50)
    run.tick(300)
    run.assert_disjoint()
    assert len(run.used[0]) + len(run.used[1]) > 0.98 * run.used[0][-1]


@pytest.mark.slow
def test_the_places_of_lost_peers_return_to_the_host() -> None:
    run = Run(Deal())
    for peer in range(6):
        run.start(peer, 100)
    run.tick(50)
    run.ledgers = {0: run.ledgers[0]}
    run.tick(100)
    assert run.used[0][-1] - run.used[0][-1000] == 999


@pytest.mark.parametrize("length", [60, 64])
def test_a_peer_gets_all_samples_of_a_repeating_stream(length: int) -> None:
    claims = np.array([(rank, 0, ENDLESS) for rank in (1, 2, 3)])
    assert len(set(Deal().take(2, claims, 0, 10 * length) % length)) == length


@pytest.mark.parametrize("scheme", ["iid", "sorted"])
def test_a_peer_without_added_ones_has_the_order_of_a_simulated_peer(scheme: str) -> None:
    """The positions in the checkpoints of version 0.7 refer to this order too."""
    share = partition_dataset(Small(), TensorDataset(torch.arange(50), torch.arange(50) % 3), 3, scheme)[1]
    plain, dealt = SampleStream(share, 0, 1, 7), DealtStream(share, 0, Ledger(Deal(), 1, 3, is_stream=False), 7)
    for stream in (plain, dealt):
        stream.seek(23)
    for num_chunks in (1, 4, 2, 9, 1):
        assert (dealt.position, dealt.seed) == (plain.position, plain.seed)
        assert (
            dealt.take(num_chunks * dealt.chunk_samples).tolist()
            == plain.take(num_chunks * plain.chunk_samples).tolist()
        )
        assert dealt.position_before(7 * num_chunks) == plain.position_before(7 * num_chunks)


def test_an_added_peer_gets_the_same_samples_after_it_has_put_them_back() -> None:
    ledger = Ledger(Deal(), 1, 1, is_stream=True)
    ledger.begin(0)
    stream = DealtStream(EveryNth(0, 1), 0, ledger, 4)
    stream.next()
    position, indices = stream.position, stream.take(3 * stream.chunk_samples)
    stream.push_back(indices)
    assert (stream.position, stream.num_taken) == (position, 4)
    assert stream.take(3 * stream.chunk_samples).tolist() == indices.tolist()


def test_a_peer_that_has_loaded_its_checkpoint_passes_on_its_saved_reading() -> None:
    ledger = Ledger(Deal(), 0, 1, is_stream=True)
    ledger.load(saved := [[0, 5000, 300, 0, 0]])
    assert ledger.saved() == saved


def test_a_ledger_ignores_invalid_rows_and_is_bounded() -> None:
    ledger = Ledger(Deal(), 0, 1, is_stream=False)
    for saved in (None, "rows", [[1, 0], [1, -5, 9], [1, 0, 1 << 70], [1, 0.0, 9], "abc", [1, 9, 3]]):
        ledger.load(saved)
    assert ledger.take(0, 9).tolist() == [*range(9)]
    ledger.load([[1, 2 * i, 2 * i + 1] for i in range(MAX_CLAIMS + 5)])
    assert len(ledger.saved()) == MAX_CLAIMS
