"""A script whose batches are objects with lists of images. It logs each loaded sample to LOADED.

Environment variables change its course, because a checkpoint belongs to the arguments."""

import itertools
import os
import time
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset


def setting(name: str, default: int = 0) -> int:
    return int(os.environ.get(name, default))


class Images(Dataset[Tensor]):
    def __len__(self) -> int:
        return setting("SAMPLES", 80)

    def __getitem__(self, index: int) -> Tensor:
        with Path(os.environ.get("LOADED", os.devnull)).open("a") as log:
            log.write(".")
        return torch.randn(2 + index % 3, 4, generator=torch.Generator().manual_seed(index))


class Batch:
    def __init__(self, images: list[Tensor]) -> None:
        self.images = images


def pause(step: int) -> None:
    """From step SLOW on, take time until the file GO exists. Stop for good at step STOP."""
    if step >= setting("SLOW", 10**6) and not Path(os.environ["GO"]).exists():
        time.sleep(0.3)
    if step == setting("STOP"):
        time.sleep(100)
    if step == setting("WAIT"):
        while not Path(os.environ["READY"]).exists():
            time.sleep(0.02)


def main() -> None:
    torch.manual_seed(setting("SEED"))
    loader = DataLoader(Images(), batch_size=8, shuffle=True, collate_fn=Batch)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(setting("DROPOUT") / 10), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.03, total_steps=80)
    cycled = itertools.cycle(loader) if setting("CYCLE") else None
    step, best = 0, ""
    for epoch in range(setting("EPOCHS", 8)):
        if epoch == 2:
            optimizer = torch.optim.AdamW(model.parameters())
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.03, total_steps=60)
        batches: Iterable[Batch] = loader if cycled is None else itertools.islice(cycled, 10)
        for batch in batches:
            x = torch.stack([image.mean(0) for image in batch.images])
            if cycled is None:
                batch.images.clear()
            optimizer.zero_grad()
            loss = nn.functional.binary_cross_entropy_with_logits(model(x)[:, 0], (x.sum(1) > 0).float())
            torch.autograd.backward(loss * (1 + step / 10))
            optimizer.step()
            scheduler.step()
            step += 1
            print(f"step {step} has {len(x)} samples", flush=True)
            pause(step)
        # This evaluation draws a random number, so the shuffling depends on a text about the weights.
        if epoch < 3 and (score := str(next(model.parameters()))) != best:
            best = score
            with torch.no_grad():
                list(DataLoader(torch.utils.data.TensorDataset(torch.zeros(2))))
        torch.save(model.state_dict(), f"epoch-{epoch}.pt")
    torch.save(model.state_dict(), "model.pt")
    print("weights", nn.utils.parameters_to_vector(model.parameters()).tolist())


if __name__ == "__main__":
    main()
