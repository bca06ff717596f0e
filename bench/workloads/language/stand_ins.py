"""Repeats the arithmetic of alone.py, with_torchft.py and with_hivemind.py in one process and without waiting, for the tuning.

The arguments are the name of a function, the seed, the number of steps, and the settings as JSON. It prints the held-out loss of peer 0.
"""

import json
import sys
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from workloads.language.model import (
    BATCH,
    PEERS,
    Transformer,
    adamw,
    backward,
    batches,
    flatten,
    held_out_loss,
    rate_and_batch,
    schedule,
)

#: The steps from one all-reduce of hivemind to the next in a real run, by the number of bits.
HIVEMIND_PERIODS = {8: 125, 16: 235}
#: Before each all-reduce, torchft waits for its lighthouse. That takes a round trip, which is about this many steps.
QUORUM_STEPS = 0.55


def local_steps(
    models: Sequence[nn.Module], seed: int, steps: int, rates_and_batches: Sequence[tuple[float, int]]
) -> Iterator[int]:
    """Train each model on its shard, and yield the number of each finished step."""
    peers = [
        (model, lr, adamw(model.parameters(), lr), batches(seed, peer, size=batch_size))
        for peer, (model, (lr, batch_size)) in enumerate(zip(models, rates_and_batches, strict=True))
    ]
    for step in range(steps):
        for model, lr, optimizer, shard in peers:
            backward(model, next(shard))
            optimizer.param_groups[0]["lr"] = lr * schedule(step / steps)
            optimizer.step()
        yield step + 1


def alone(seed: int, steps: int, *, lr: float, batch_size: int = BATCH) -> Tensor:
    model = Transformer(seed)
    for _ in local_steps([model], seed, steps, [(lr, batch_size)]):
        pass
    return flatten(model)


def with_torchft(
    seed: int,
    steps: int,
    *,
    lr: float,
    outer_lr: float,
    momentum: float,
    alpha: float,
    fragments: int,
    period: int,
    delay: int,
    slow_rate: float | None = None,
) -> Tensor:
    models = [Transformer(seed) for _ in range(PEERS)]
    vectors, slot = [flatten(model) for model in models], period // fragments
    shared = [part.clone() for part in vectors[0].chunk(fragments)]
    outer = torch.optim.SGD(shared, outer_lr, momentum, nesterov=True)
    peers = [rate_and_batch(peer, lr, slow_rate) for peer in range(PEERS)]
    for step in local_steps(models, seed, round(steps * slot / (slot + QUORUM_STEPS)), peers):
        number = (step - 1) // slot % fragments
        parts = [vector.chunk(fragments)[number] for vector in vectors]
        if (step - 1) % slot + 1 == slot - delay:
            shared[number].grad = shared[number] - torch.stack(parts).mean(0)
        if step % slot == 0:
            outer.step()
            outer.zero_grad()
            for part in parts:
                part.lerp_(shared[number], 1 - alpha)
    return vectors[0]


def with_hivemind(seed: int, steps: int, *, lr: float, bits: int) -> Tensor:
    from workloads.language.with_hivemind import compression  # isort: skip, it must be the first to import hivemind
    from hivemind.compression import deserialize_torch_tensor
    from hivemind.compression.base import CompressionInfo

    def sent(tensor: Tensor) -> Tensor:
        message = compression(bits).compress(tensor.detach(), CompressionInfo.from_tensor(tensor))
        received: Tensor = deserialize_torch_tensor(message)
        return received

    models = [Transformer(seed) for _ in range(PEERS)]
    changes: list[tuple[Tensor, Tensor]] = []
    for step in local_steps(models, seed, steps, PEERS * [(lr, BATCH)]):
        if step % HIVEMIND_PERIODS[bits] == 0:
            while changes:
                parameter, change = changes.pop()
                parameter.detach().add_(change)
            for copies in zip(*(model.parameters() for model in models), strict=True):
                received = torch.stack([sent(each) for each in copies])
                changes += zip(copies, map(sent, received.mean(0) - received), strict=True)
    return flatten(models[0])


if __name__ == "__main__":
    torch.set_flush_denormal(True)
    print(held_out_loss(globals()[sys.argv[1]](int(sys.argv[2]), int(sys.argv[3]), **json.loads(sys.argv[4]))))
