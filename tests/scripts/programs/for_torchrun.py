"""Trainings that need the variables of torchrun. The arguments are their names."""

import contextlib
import copy
import os
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from emulation import Slow, report
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


class Net(nn.Module):
    def __init__(self, classes=2):
        super().__init__()
        self.first, self.slow, self.last = nn.Linear(4, 8), Slow(), nn.Linear(8, classes)

    def forward(self, x):
        return self.last(self.slow(self.first(x)).tanh())


def fit(model, *, passes=1, make=torch.optim.SGD, use=lambda logits: 0.0):
    points = torch.randn(128, 4)
    data = TensorDataset(points, (points.sum(1) > 0).long())
    sampler, figures = DistributedSampler(data), {}
    optimizer = make(model.parameters(), lr=0.2, momentum=0.5, weight_decay=0.01)
    for epoch in range(2):
        sampler.set_epoch(epoch)
        for number, (x, y) in enumerate(DataLoader(data, 16, sampler=sampler), 1):
            with model.no_sync() if number % passes else contextlib.nullcontext():
                logits = model(x)
                figure = use(logits) + (loss := F.cross_entropy(logits, y)).detach()
                loss.backward()
            if not number % passes:
                optimizer.step()
                optimizer.zero_grad()
            dist.all_reduce(figure)
            figures[f"{epoch} {number}"] = float(figure)
        dist.barrier()
    return model, figures | dict.fromkeys(model.state_dict(), 0)


def plain():
    return fit(DistributedDataParallel(Net()))


def accumulated():
    return fit(DistributedDataParallel(Net(), gradient_as_bucket_view=True), passes=2)


def unused():
    net = Net()
    net.spare = nn.Linear(3, 3)
    return fit(DistributedDataParallel(net, find_unused_parameters=True))


def static_copy():
    return fit(copy.deepcopy(DistributedDataParallel(Net(), static_graph=True)))


def plain_hook():
    model = DistributedDataParallel(Net())
    model.register_comm_hook(None, allreduce_hook)
    return fit(model)


def clamping_hook():
    def clamp(state, bucket):
        bucket.buffer().clamp_(-0.02, 0.02)
        return allreduce_hook(state, bucket)

    model = DistributedDataParallel(Net())
    model(torch.zeros(16, 4))
    model.register_comm_hook(None, clamp)
    return fit(model)


def gathered():
    """These results are so large that they stay in shards until a collective reads them."""

    def gather(logits):
        parts, flat, own = [torch.empty(logits.shape)], torch.empty(logits.shape), logits.detach().clone()
        dist.all_gather(parts, logits)
        dist.all_gather_into_tensor(flat, logits.detach())
        dist.all_reduce(own)
        return (parts[0] + flat + own).std()

    return fit(DistributedDataParallel(Net(5000)), use=gather)


def zero_redundancy():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def make(parameters, **options):
        return ZeroRedundancyOptimizer(parameters, torch.optim.SGD, **options)

    return fit(DistributedDataParallel(Net()), make=make)


def for_compiler():
    net = Net()
    net.slow.forward = torch.compiler.disable(net.slow.forward)
    return net


def compiled_inside():
    return fit(DistributedDataParallel(torch.compile(for_compiler(), backend="aot_eager")))


def compiled_outside():
    return fit(torch.compile(DistributedDataParallel(for_compiler()), backend="aot_eager"), passes=2)


def fully_sharded():
    from torch.distributed.fsdp import fully_shard

    return fit(fully_shard(Net()))


def wrapped_in_fsdp():
    from torch.distributed.fsdp import FullyShardedDataParallel

    return fit(FullyShardedDataParallel(Net(), device_id=torch.device("cpu")))


def run(name):
    torch.manual_seed(rank)
    trained, logged = globals()[name]()
    report(name, trained.module, logged)


rank = int(os.environ["LOCAL_RANK"])
dist.init_process_group("gloo")
for each in sys.argv[1:-1]:
    run(each)
run(sys.argv[-1])  # with gossip, the mean of all models comes after the outermost loop
dist.destroy_process_group()
