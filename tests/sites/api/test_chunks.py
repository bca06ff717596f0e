"""The gradients after `Gossip.chunks` equal those of one process that computes exactly the finished chunks."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import product
from typing import Any, Final

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from grapevine import ClusterError, Gossip
from grapevine.launch.addresses import free_address
from grapevine.sites.api import chunks as chunks_module
from grapevine.sites.api.chunks import Chunks, StepWork, sizes_of
from grapevine.sites.api.ranks import Ranks
from grapevine.sites.protocol.chunk_pace import ChunkPace
from tests.sites.api.groups import StartGroup, X, Y, flat, loss_of, network, rank, whole, wrapped

N: Final = 4


class _Planned(ChunkPace):
    def __init__(self, count: int) -> None:
        super().__init__()
        self._count = count

    def num_chunks(self, total: int) -> int:
        return self._count


def _chunks(model: nn.Module, count: int, ranks: Ranks | None = None) -> Chunks:
    chunks = Chunks(model, ranks or Ranks(), lambda: 0.0)
    chunks.pace = _Planned(count)
    return chunks


def _rows(chunk: int, number: int = 0) -> Tensor:
    """Each chunk of each rank has another number of samples."""
    return torch.arange(2 + chunk + 3 * number) + 20 * (chunk + 10 * number)


def _backward(model: nn.Module, chunk: int, factor: float = 1 / N) -> None:
    torch.autograd.backward(factor * loss_of(model, _rows(chunk, rank())))


def _gradient(model: nn.Module) -> Tensor:
    found = (torch.zeros(each.shape) if each.grad is None else whole(each.grad) for each in model.parameters())
    return torch.cat([each.to_dense().flatten() for each in found])


def _mean(batches: Iterable[Tensor], make: Callable[[], nn.Module] = network) -> Tensor:
    model = make()
    torch.autograd.backward(torch.stack([loss_of(model, rows) for rows in batches]).mean())
    return _gradient(model)


def _check(model: nn.Module, expected: Tensor, *case: object) -> None:
    torch.testing.assert_close(_gradient(model), expected, msg=lambda text: f"{case}: {text}")


@pytest.mark.parametrize("count", [1, 3, N])
def test_the_gradient_is_the_mean_of_the_finished_chunks(count: int) -> None:
    chunks = _chunks(model := network(), count)
    for chunk in chunks.run(sizes_of(N)):
        _backward(model, chunk)
    _check(model, _mean(map(_rows, range(count))))
    assert chunks.end_step() == StepWork(count / N, count / N, count)


def test_each_token_counts_the_same_with_the_sizes_of_the_chunks() -> None:
    chunks, sizes = _chunks(model := network(), 2), torch.tensor([len(_rows(chunk)) for chunk in range(N)])
    for chunk in chunks.run(sizes_of(sizes)):
        _backward(model, chunk, float(sizes[chunk] / sizes.sum()))
    _check(model, _mean([torch.cat([_rows(0), _rows(1)])]))
    assert chunks.end_step() == StepWork(5 / 14, 0.5, 2)


@pytest.mark.parametrize("leaves", ["break", "raise"])
@pytest.mark.parametrize("is_after_backward", [False, True])
def test_only_chunks_with_a_backward_pass_count(leaves: str, is_after_backward: bool) -> None:
    chunks = _chunks(model := network(), N)
    with suppress(KeyError):
        for chunk in chunks.run(sizes_of(N)):
            if chunk == 0:
                continue
            if chunk == 1 or is_after_backward:
                _backward(model, chunk)
            if chunk == 2 and leaves == "raise":
                raise KeyError
            if chunk == 2:
                break
    _check(model, _mean(map(_rows, range(1, 2 + is_after_backward))))
    chunks.require_ended("a step")


@pytest.mark.parametrize(("is_applied", "share"), [(False, 1.0), (True, (1 + 1 / N) / 2)])
def test_chunks_that_the_script_discards_after_an_exception_do_not_count(is_applied: bool, share: float) -> None:
    chunks = _chunks(model := network(), N)
    with suppress(MemoryError):
        for chunk in chunks.run(sizes_of(N)):
            _backward(model, chunk)
            raise MemoryError
    if is_applied:
        chunks.before_update()
    model.zero_grad()
    for chunk in chunks.run(sizes_of(N)):
        _backward(model, chunk)
    assert chunks.end_step().share == share


def test_a_loop_without_backward_passes_runs_all_chunks() -> None:
    chunks = _chunks(network(), 1)
    assert [*chunks.run(sizes_of(N))] == [*range(N)]
    assert chunks.end_step().share == 1


@pytest.mark.parametrize("clears", [None, True, False])
def test_earlier_gradients_are_not_scaled(clears: bool | None) -> None:
    chunks = _chunks(model := network(), 2)
    _backward(model, 9, 1.0)
    for chunk in chunks.run(sizes_of(N)):
        if clears is not None and not chunk:
            model.zero_grad(set_to_none=clears)
        _backward(model, chunk)
    _check(model, _mean(map(_rows, range(2))) + (clears is None) * _mean([_rows(9)]))


def test_a_scaler_sees_the_mean_and_an_overflow() -> None:
    chunks, scaler = _chunks(model := network(), 2), torch.GradScaler("cpu")
    optimizer, first = torch.optim.SGD(model.parameters(), 1.0), flat(model)
    for factor in (torch.inf, 1 / N):
        optimizer.zero_grad(set_to_none=False)
        for chunk in chunks.run(sizes_of(N)):
            torch.autograd.backward(scaler.scale(factor * loss_of(model, _rows(chunk))))
        scaler.step(optimizer)
        scaler.update()
    torch.testing.assert_close(first - flat(model), _mean(map(_rows, range(2))))
    assert chunks.end_step().share == 0.5


@pytest.mark.parametrize("value", [0, -1, 2.0, True, "12", [], [1, -1], [float("nan")], None, torch.ones(2, 2)])
def test_an_invalid_argument_is_refused(value: object) -> None:
    with pytest.raises(ClusterError, match="positive integer"):
        sizes_of(value)


def test_an_open_loop_allows_no_step_and_no_other_loop() -> None:
    chunks = _chunks(network(), N)
    for _ in chunks.run([1.0]):
        with pytest.raises(ClusterError, match="a step is not allowed inside"):
            chunks.require_ended("a step")
        with pytest.raises(ClusterError, match="another loop"):
            next(chunks.run([1.0]))


# several ranks


class _Sparse(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(16, 6, sparse=True)

    def forward(self, x: Tensor) -> Any:
        return self.table(x.argmax(1))


class _Experts(nn.Module):
    """Only the first chunk of rank 1 uses the second layer."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList([nn.Linear(16, 6), nn.Linear(16, 6)])

    def forward(self, x: Tensor) -> Any:
        return self.layers[int(torch.equal(x, X[_rows(0, 1)]))](x)


def _hybrid(model: nn.Module) -> nn.Module:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("outer", "inner")))
    return model


LAYOUTS: Final[dict[str, tuple[Callable[[], nn.Module], Callable[[nn.Module], nn.Module]]]] = {
    "ddp": (network, DistributedDataParallel),
    "bucket views": (network, partial(DistributedDataParallel, gradient_as_bucket_view=True)),
    "sparse": (_Sparse, DistributedDataParallel),
    "inside ddp": (network, DistributedDataParallel),
    "fsdp": (network, partial(wrapped, layout="fsdp")),
    "hsdp": (network, _hybrid),
}


def _syncing(model: Any, syncs: bool) -> AbstractContextManager[object]:
    if isinstance(model, DistributedDataParallel):
        return nullcontext() if syncs else model.no_sync()
    model.set_requires_gradient_sync(syncs)
    model.set_reshard_after_backward(syncs)
    model.set_is_last_backward(syncs)
    return nullcontext()


def _of_both(chunks: Iterable[int]) -> Iterator[Tensor]:
    return (_rows(chunk, number) for chunk in chunks for number in range(2))


def _check_layout(name: str, ranks: Ranks) -> None:
    make, wrap = LAYOUTS[name]
    outer: Any = wrap(make())
    model = outer.module if name == "inside ddp" else outer
    for case in product(("last", "all"), ("planned", "break", "whole"), ("none", "local", "reduced")):
        syncs, ends, earlier = case
        chunks, count = _chunks(model, 2 if ends == "planned" else N, ranks), N if ends == "whole" else 2
        model.zero_grad()
        if earlier != "none":
            with _syncing(outer, earlier == "reduced"):
                _backward(outer, 9, 1.0)
        for chunk in chunks.run(sizes_of(N)):
            with _syncing(outer, syncs == "all" or chunk == N - 1):
                _backward(outer, chunk)
            if ends == "break" and chunk == 1:
                break
        chunks.require_ended("a step")
        expected = _mean(_of_both(range(count)), make) + (earlier != "none") * _mean(_of_both([9]), make)
        _check(model, expected, name, case)

    model.zero_grad()
    sizes, total = [len(_rows(chunk, rank())) for chunk in range(N)], sum(map(len, _of_both(range(N))))
    for chunk in _chunks(model, 3, ranks).run(sizes):
        with _syncing(outer, chunk == N - 1):
            _backward(outer, chunk, 2 * sizes[chunk] / total)
    _check(model, _mean([torch.cat([*_of_both(range(3))])], make), name, "tokens")


def _check_one_rank_leaves(ranks: Ranks) -> None:
    model: Any = DistributedDataParallel(network())
    for chunk in _chunks(model, N, ranks).run(sizes_of(N)):
        if chunk == 1 and rank():
            break
        with model.no_sync():
            _backward(model, chunk)
    _check(model, _mean([*_of_both([0]), _rows(1)]))


def _check_own_reductions(ranks: Ranks) -> None:
    """These wrappers must synchronize themselves, so the loop ends with the last index."""
    experts: Any = DistributedDataParallel(_Experts(), find_unused_parameters=True)
    for last, expected in ((N - 1, [0, N - 1]), (N, [*range(N)])):
        experts.zero_grad()
        for chunk in _chunks(experts, 1, ranks).run(sizes_of(N)):
            with _syncing(experts, chunk == last):
                _backward(experts, chunk)
        _check(experts, _mean(_of_both(expected), _Experts), last)

    hybrid: Any = _hybrid(network())
    for chunk in (chunks := _chunks(hybrid, 1, ranks)).run(sizes_of(N)):
        hybrid.set_requires_all_reduce(chunk == N - 1)
        _backward(hybrid, chunk)
    _check(hybrid, _mean(_of_both([0, N - 1])))
    for chunk in chunks.run(sizes_of(N)):
        hybrid.set_requires_all_reduce(False)
        _backward(hybrid, chunk)
        break
    with pytest.raises(ClusterError, match="before HSDP has all-reduced"):
        chunks.require_ended("a step")


def _check_failing_rank(ranks: Ranks) -> None:
    """Rank 0 is in a collective of the script, which must not keep the exception of rank 1 from ending that rank."""
    vars(chunks_module)["LEAVING_SECONDS"] = 0.1
    chunks = _chunks(network(), N, ranks)
    if rank():
        with suppress(KeyError):
            for _ in chunks.run(sizes_of(N)):
                raise KeyError
        with pytest.raises(ClusterError, match="could not complete"):
            chunks.require_ended("a step")
    torch.distributed.barrier()
    ranks.close()


def _check_all() -> None:
    ranks = Ranks()
    for name in LAYOUTS:
        _check_layout(name, ranks)
    _check_one_rank_leaves(ranks)
    _check_own_reductions(ranks)
    _check_failing_rank(ranks)


@pytest.mark.slow
@pytest.mark.processes
def test_each_layout_gives_the_mean_of_the_finished_chunks_of_all_ranks(group: StartGroup) -> None:
    group(2, _check_all).results()


# real sites


def _site(layout: str, seconds: float, address: str) -> tuple[Tensor, list[int]]:
    """Train until the slow site has ended its loop early in many steps. Each rank checks each gradient."""
    model: Any = network(layout)
    optimizers = [torch.optim.AdamW([each], 0.01) for each in model.parameters()]
    counts, oracle = list[int](), network()
    with Gossip(model, optimizers, address, same_batches=True, peers=2, metrics_port=-1) as gossip:
        for step in gossip.steps(10**6):
            batches = []
            for chunk in gossip.chunks(8):
                batches.append(torch.randint(len(X), (2, 8), generator=torch.Generator().manual_seed(8 * step + chunk)))
                with model.no_sync() if layout == "ddp" and chunk < 7 else nullcontext():
                    torch.autograd.backward(loss_of(model, batches[-1][rank()]) / 8)
                time.sleep(seconds)
            nn.utils.vector_to_parameters(flat(model), oracle.parameters())
            oracle.zero_grad()
            rows = torch.cat(batches, 1)[: 1 + (layout == "ddp")].flatten()
            _check(model, _mean([rows], lambda: oracle), step)
            for each in optimizers:
                each.step()
                each.zero_grad()
            counts.append(len(batches))
            if sum(count <= 4 for count in counts) >= 30 and layout == "ddp":
                gossip.end_run()
    return flat(model), counts


@pytest.mark.slow
@pytest.mark.processes
def test_a_slow_site_ends_its_loops_early_and_a_fast_one_does_not(group: StartGroup) -> None:
    address = free_address()
    fast, slow = group(0, _site, "plain", 0.005, address), group(2, _site, "ddp", 0.06, address)
    (first, counts), (second, other_counts), (third, fast_counts) = *slow.results(), *fast.results()

    assert counts == other_counts
    assert counts[0] == 8
    assert sum(fast_counts) > 0.95 * 8 * len(fast_counts)
    assert torch.equal(first, second)
    assert torch.equal(first, third)
    nn.utils.vector_to_parameters(first, (model := network()).parameters())
    assert (model(X).argmax(1) == Y).float().mean() > 0.85
