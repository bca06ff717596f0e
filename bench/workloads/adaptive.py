"""An ordinary training loop with AdamW, clipping and a schedule, which needs almost no CPU time. bench/mixed_gradients.py runs it.

The model predicts the next word in the help texts of Python. With --sites, it classifies Fashion-MNIST, with different classes per site.
The emulated accelerator and the results are those of loop.py.
"""

import argparse
import json
import random
import re
import time
from collections import Counter
from pydoc_data.topics import topics

import torch
from loop import NUM_TEST, Accelerated, clothes, test_loss  # type: ignore[import-not-found]
from torch import nn
from torch.nn.functional import avg_pool2d, cross_entropy
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

#: The steps between two tests of the target loss.
TEST_EVERY = 5


def words() -> tuple[nn.Module, TensorDataset, TensorDataset]:
    """Return the model, the training data and the test data."""
    text = re.findall(r"\w+|[.,]", " ".join(topics.values()).lower())
    numbers = {word: number for number, (word, _) in enumerate(Counter(text).most_common(256))}
    rows = torch.tensor([numbers[word] for word in text if word in numbers]).unfold(0, 4, 1)
    test, training = rows[torch.randperm(len(rows))].tensor_split([NUM_TEST])
    embedding = nn.Embedding(256, 24)
    nn.init.normal_(embedding.weight, std=0.1)
    model = nn.Sequential(embedding, nn.Flatten(), nn.Linear(72, 48), nn.GELU(), nn.LayerNorm(48), nn.Linear(48, 256))
    return model, TensorDataset(training[:, :3], training[:, 3]), TensorDataset(test[:, :3], test[:, 3])


def pictures(site: int, sites: int) -> tuple[nn.Module, TensorDataset, TensorDataset]:
    training, test = (TensorDataset(avg_pool2d(each.tensors[0], 2), each.tensors[1]) for each in clothes())
    model = nn.Sequential(nn.Flatten(), nn.Linear(196, 48), nn.ReLU(), nn.Linear(48, 10))
    return model, TensorDataset(*training[training.tensors[1] % sites == site]), test


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, default=0)
    parser.add_argument("--machine", type=int, default=0)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch", type=int, default=64)
    parser.add_argument("--lr", type=float, default=0.028)
    parser.add_argument("--sgd", action="store_true")
    parser.add_argument("--sample-ms", type=float, default=0.0)
    parser.add_argument("--target-loss", nargs="+", default=[])
    return parser.parse_args()


def main() -> None:
    given = options()
    torch.manual_seed(0)
    model, data, test = pictures(given.machine, given.sites) if given.sites else words()
    loader = DataLoader(data, given.batch, sampler=RandomSampler(data, num_samples=given.batch * given.steps))
    optimizer = (torch.optim.SGD if given.sgd else torch.optim.AdamW)(model.parameters(), given.lr)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / 0.05, (given.steps - step) / 0.95) / given.steps
    )
    device, chance = Accelerated(model, 0.0), random.Random(given.machine)
    began, reached = 0.0, dict[str, dict[str, float]]()

    def check_targets(step: int) -> None:
        if missing := [target for target in given.target_loss if target not in reached]:
            loss, now = test_loss(model, test), {"step": step, "seconds": time.monotonic() - began}
            reached.update({target: now for target in missing if loss < float(target)})

    for step, (x, y) in enumerate(loader, 1):
        device.seconds = given.sample_ms / 1000 * (1 + chance.expovariate(1))
        optimizer.zero_grad()
        cross_entropy(device(x), y).backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
        schedule.step()
        began = began or time.monotonic()
        if step % TEST_EVERY == 0:
            check_targets(step)
    check_targets(given.steps)
    times = {"seconds": time.monotonic() - began, "steps": given.steps, "reached": reached}
    accuracy = (model(test.tensors[0]).argmax(1) == test.tensors[1]).float().mean().item()
    print(json.dumps({**times, "loss": test_loss(model, test), "accuracy": accuracy}), flush=True)


if __name__ == "__main__":
    main()
