"""Checks copies and generators of the device inside one process. test_checks.py runs this program."""

from pathlib import Path

import torch
from torch import nn

from grapevine.channel.shared_memory import remove_file, take_vector
from grapevine.checkpoints.snapshot import pack_tree, unpack_tree
from grapevine.scripts.forward.hooks.recovery.state import TrainingObjects, read_state, restore_state
from grapevine.scripts.gossip.hooks.model_vector import ScriptVector
from grapevine.scripts.runtime.loader.random_order import StepRandom
from grapevine.scripts.runtime.recovery.inventory import Inventory
from grapevine.sites.channel.gossip import MOMENT_PARTS
from grapevine.sites.core import device_copies as transfers
from grapevine.sites.core.second_moments import SecondMoments
from grapevine.training.seeding import seeded
from tests.devices import fake
from tests.devices.device import IS_FAKE, open_device

DEVICE = open_device()


def draw() -> float:
    return torch.rand((), device=DEVICE).item()


def check_a_state_contains_the_generator_of_the_device() -> None:
    training = TrainingObjects([], [nn.Linear(2, 2, device=DEVICE)], [], Inventory())
    packed, expected = pack_tree(read_state(training, is_final=False)), draw()
    restore_state(training, unpack_tree(packed.numpy().tobytes()))
    assert draw() == expected


def check_machines_draw_other_numbers_for_their_shards_and_the_same_ones_between() -> None:
    def numbers(machine: int) -> list[float]:
        torch.manual_seed(0)
        random, found = StepRandom(), []
        random.accelerators = lambda: [DEVICE]
        random.enter(machine, is_pass=False)
        found.append([draw() for _ in range(1 + machine)][0])  # noqa: RUF015
        random.leave_batch()
        found.append(draw())
        random.enter(machine)
        found.append([draw() for _ in range(1 + machine)][0])  # noqa: RUF015
        random.leave_pass(1)
        found.append(draw())
        random.diverge(machine, makes_own_batches=True)
        return [*found, draw()]

    assert [a == b for a, b in zip(numbers(0), numbers(1), strict=True)] == [False, True, False, True, False]


def check_a_chunk_of_a_task_seeds_the_device() -> None:
    found = []
    for seed in (1, 1, 2):
        with seeded(seed, DEVICE):
            found.append(draw())
    assert found[0] == found[1] != found[2]


def check_many_tensors_travel_in_their_own_types_with_one_synchronisation() -> None:
    types = [torch.float32, torch.bfloat16] * 100
    tensors = [(torch.arange(6.0) + i % 9).view(2, 3).t().to(DEVICE, dtype) for i, dtype in enumerate(types)]
    expected, vector = torch.cat([each.cpu().float().flatten() for each in tensors]), torch.empty(1200)
    transfers.BUCKET_BYTES = 600  # type: ignore[misc]
    before = fake.counts.copy()
    transfers.copy_to_host(transfers.pairs_of(vector, tensors))
    assert torch.equal(vector, expected)
    transfers.copy_from_host(transfers.pairs_of(vector.mul_(2), tensors))
    used = fake.counts - before
    assert not IS_FAKE or (used["syncs"], used["to_host"], used["to_host_bytes"]) == (2, 6, 3600), used
    assert torch.equal(torch.cat([each.cpu().float().flatten() for each in tensors]), 2 * expected)


def check_an_expanded_buffer_gets_its_part_of_a_vector() -> None:
    tensors = [torch.zeros(2, device=DEVICE).expand(2, 2), torch.zeros(1, device=DEVICE)]
    transfers.copy_from_host(transfers.pairs_of(torch.tensor([1.0, 2, 1, 2, 3]), tensors))
    assert [each.cpu().tolist() for each in tensors] == [[[1, 2], [1, 2]], [3]]


def check_only_one_part_of_the_second_moments_leaves_the_device() -> None:
    weights = [nn.Parameter(torch.ones(500, device=DEVICE)) for _ in range(2 * MOMENT_PARTS)]
    optimizer = torch.optim.AdamW(weights)
    for each in weights:
        each.grad = torch.full_like(each, 3.0)
    optimizer.step()
    moments = SecondMoments(model := ScriptVector([optimizer], has_own_data=False))
    remove_file(Path(model.message.path))
    memory, before = take_vector(moments.path, 1000), fake.counts.copy()
    moments.write([optimizer], 1)
    memory.mul_(2)
    moments.read()
    if IS_FAKE:
        counts = fake.counts - before
        assert counts["to_device_bytes"] == memory.nbytes == counts["to_host_bytes"] - 4 * len(weights), counts
        assert counts["syncs"] <= 3, counts
    found = [round(1000 * optimizer.state[each]["exp_avg_sq"].mean().item()) for each in weights[:5]]
    assert found == [9, 9, 18, 18, 9]


if __name__ == "__main__":
    for name, check in [*globals().items()]:
        if name.startswith("check_"):
            check()
            print("passed", name)
