"""Prints the exchanges, requests and function calls of each step, for models with as many blocks as the arguments say.

Each model trains until DIRECT_STEPS of its steps had only direct exchanges. Those succeed on all peers or on none, so all stop together."""

import cProfile
import math
import os
import sys
import time
from contextlib import nullcontext

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from grapevine.protocols.shared_calls import direct
from grapevine.script import progress
from grapevine.script.shared_calls import link
from grapevine.script.shared_calls.calls.module_call import ModuleCall
from grapevine.script.shared_calls.communicator import Communicator
from grapevine.script.shared_calls.loading import skipping
from grapevine.script.shared_calls.profile import time_breakdown

BATCH_SIZE, WIDTH = 32, 52
MIN_STEPS, MAX_STEPS = 20, 400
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
vars(direct).update(WAIT_SECONDS=5.0)
torch.manual_seed(0)
data = TensorDataset(*torch.randn(2, MAX_STEPS * BATCH_SIZE, WIDTH))
for depth in map(int, sys.argv[1:]):
    model = Model(*(nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(depth)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    batches = iter(DataLoader(data, BATCH_SIZE))
    num_missing = int(os.environ.get("DIRECT_STEPS", "0"))
    for step in range(MAX_STEPS):
        if step >= MIN_STEPS and num_missing <= 0:
            break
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
        num_direct = sum(each.callcount for each in stats if each.code is link.DaemonLink.add_direct.__code__)
        num_calls = sum(each.callcount for each in stats)
        num_missing -= num_direct == 2
        print(f"depth {depth} {kind}: {num_direct} direct, {num_requests} requests, {num_calls} calls")
