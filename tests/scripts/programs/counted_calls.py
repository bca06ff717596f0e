"""Prints the requests and function calls of each step, for models with as many blocks as the arguments say."""

import cProfile
import math
import sys
import threading
import time
from contextlib import nullcontext

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from grapevine.scripts.forward.hooks import link
from grapevine.scripts.forward.hooks.calls.module_call import ModuleCall
from grapevine.scripts.forward.hooks.communicator import Communicator
from grapevine.scripts.forward.hooks.loading import skipping
from grapevine.scripts.forward.hooks.profile import time_breakdown
from grapevine.scripts.runtime import progress

BATCH_SIZE, WIDTH = 32, 52
NUM_STEPS = 20
NUM_WARM_UP_STEPS = 6


class Model(nn.Sequential):
    def forward(self, x: Tensor) -> Tensor:
        time.sleep(0.006 * len(x))
        for block in self:
            x = x + block(x) / len(self)
        return x


# A busy computer must not add work that is due by the clock.
vars(progress).update(REPORT_SECONDS=math.inf)
vars(skipping).update(SLOW_SECONDS=math.inf)
vars(time_breakdown).update(CONTENDED_SECONDS=math.inf)
vars(link).update(MIN_RENEWAL_SECONDS=5.0, MAX_RENEWAL_SECONDS=5.0, SHARING_REPORT_SECONDS=5.0)
for thread in threading.enumerate():
    if thread.name == "watch":  # cProfile counts the calls of all threads. The module of this one was `__main__`.
        vars(thread)["_target"].__globals__.update(WATCH_SECONDS=3600.0)
torch.manual_seed(0)
data = TensorDataset(*torch.randn(2, NUM_STEPS * BATCH_SIZE, WIDTH))
for depth in map(int, sys.argv[1:]):
    model = Model(*(nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(depth)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    batches = iter(DataLoader(data, BATCH_SIZE))
    for step in range(NUM_STEPS):
        with nullcontext() if step < NUM_WARM_UP_STEPS else cProfile.Profile() as profile:
            inputs, targets = next(batches)
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs), targets)
            loss.backward()  # type: ignore[no-untyped-call]
            nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
            optimizer.step()
            loss.item()
        if profile is None:
            continue
        stats = profile.getstats()
        kind = "sharded" if any(each.code is ModuleCall.shard.__code__ for each in stats) else "full"
        num_requests = sum(each.callcount for each in stats if each.code is Communicator._request.__code__)
        num_calls = sum(each.callcount for each in stats)
        print(f"depth {depth} {kind}: {num_requests} requests, {num_calls} calls")
