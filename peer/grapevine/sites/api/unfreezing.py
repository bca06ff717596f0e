"""Parameters that a script trains only later. The model vector has them from the start, so each site may unfreeze them at any step."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor, nn

from grapevine.sites.api.ranks import Ranks
from grapevine.sites.api.shards import is_sharded

NOT_IN_RING: Final = (
    "unfreezes: with ring-all-reduce, all sites apply each gradient, so the optimizer needs {} from the start. Give it all "
    'parameters and unfreeze them only with requires_grad_(True), or use algorithm="dpsgd", as Lightning\'s finetuning '
    "callbacks need"
)
OTHER_LAYOUT: Final = (
    "{}. This site also mixes its frozen weights, because its loop may unfreeze them. If the run has begun without them, as all "
    "runs up to version 0.7 did, pass unfreezes=[]"
)


def parameters_in(parts: Any) -> Iterator[object]:
    """Yield the parameters of modules, and anything else as it is."""
    if isinstance(parts, nn.Module):
        yield from parts.parameters()
    elif isinstance(parts, Iterable) and not isinstance(parts, Tensor | str):
        for each in parts:
            yield from parameters_in(each)
    else:
        yield parts


def average_gradients(ranks: Ranks, parameters: Sequence[Tensor]) -> None:
    """Average the gradients over the ranks. DDP leaves out the parameters that were frozen when it was created."""
    replicated = [each for each in parameters if not is_sharded(each)]
    if ranks.size == 1 or not any(each.requires_grad for each in replicated):
        return
    counts = ranks.add_up([each.grad is not None and not each.grad.is_sparse for each in replicated])
    found = [each.grad for each, count in zip(replicated, counts, strict=True) if count == ranks.size]
    for work in [dist.all_reduce(each.div_(ranks.size), async_op=True) for each in found if each is not None]:
        work.wait()
