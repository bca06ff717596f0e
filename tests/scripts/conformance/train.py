"""A training script with the common kinds of state and output files. It writes them all to the folder `out`.

The samples of a batch have equal inputs, so values per shard, such as a running mean of outputs, are those of plain Python. But each sample
also trains its own element of `seen`, which shows whether a shard has missed or repeated it. The validation loss is lowest after epoch 1,
and the training stops early after epoch 7.

The variable PACE names a folder in which the file `slow` slows the script down from step HOLD_STEP on."""

# ruff: noqa: T201

import copy
import io
import json
import os
import pickle
import posix  # unlike `os`, it always shows the real files
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from tests.scripts.programs import open_end

BATCH_SIZE, EPOCH_STEPS, HOLD_STEP, PATIENCE = 8, 10, 45, 6
WITH_WORKER: dict[str, Any] = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}


def pace(step: int, num_samples: int) -> None:
    if (folder := os.environ.get("PACE")) is not None:
        print("step", step, flush=True)
        # The speeds of the peers change at different steps, so that their shards change too.
        time.sleep(num_samples * (0.006 if (step + 7 * os.getpid()) % 30 < 15 else 0.002))
        open_end.reach(step)
        if step >= HOLD_STEP and posix.access(f"{folder}/slow", os.F_OK):
            time.sleep(0.1 * num_samples)


class ImagePool:
    """Keeps some earlier outputs, as the discriminator of a GAN does."""

    def __init__(self) -> None:
        self.images: list[Tensor] = []

    def add(self, output: Tensor) -> None:
        self.images = [*self.images[-7:], output.detach().repeat(10_000)]


def main() -> None:
    open_end.reach(0)
    torch.manual_seed(0)
    x = (1 + 0.05 * torch.randn(EPOCH_STEPS, 4)).repeat_interleave(BATCH_SIZE, 0)
    data = TensorDataset(x, torch.full_like(x, 10.0), torch.arange(len(x)))
    loader = DataLoader(data, BATCH_SIZE, **(WITH_WORKER if "WORKERS" in os.environ else {}))
    model = nn.Linear(4, 4)
    seen = nn.Embedding.from_pretrained(torch.zeros(len(x), 1), freeze=False)  # type: ignore[no-untyped-call]
    optimizer = torch.optim.SGD([*model.parameters(), *seen.parameters()], lr=0.004, momentum=0.5)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.8, patience=1)
    ema_module = copy.deepcopy(model).requires_grad_(False)
    ema_dict = {name: each.detach().clone() for name, each in model.named_parameters()}
    ema_vector = nn.utils.parameters_to_vector(model.parameters()).detach()
    center, pool, step, best, num_bad = torch.zeros(4), ImagePool(), 0, float("inf"), 0
    history, training_losses, first_models = [], [], list[Any]()
    ema_array, replay_buffer = np.zeros((4, 4)), np.zeros((64, 4))
    (out := Path("out")).mkdir(exist_ok=True)
    log = (out / "open.txt").open("w")

    for epoch in range(int(os.environ.get("EPOCHS", 20))):
        model.train()
        total, num_batches = 0.0, 0
        for inputs, targets, indices in loader:
            optimizer.zero_grad()
            outputs = model(inputs)
            loss: Any = nn.functional.mse_loss(outputs + (marks := seen(indices)) - marks.detach(), targets)
            loss.backward()
            optimizer.step()
            total, num_batches = total + loss.item(), num_batches + 1
            with torch.no_grad():
                for (name, each), average in zip(model.named_parameters(), ema_module.parameters(), strict=True):
                    average.lerp_(each, 0.01)
                    ema_dict[name].lerp_(each, 0.01)
                ema_vector.lerp_(nn.utils.parameters_to_vector(model.parameters()), 0.01)
                center = center.lerp(outputs.mean(0), 0.01)
            ema_array = 0.99 * ema_array + 0.01 * model.weight.detach().numpy()
            replay_buffer[step % 64] = outputs[0].detach().numpy()
            if step % EPOCH_STEPS == 5:
                pool.add(outputs[0])
            pace(step := step + 1, len(inputs))

        model.eval()
        with torch.no_grad():
            predictions = model(x[:2])
            score = 5 + (predictions - 3).abs().mean().item()
        plateau.step(score)
        history.append(score)
        training_losses.append(total / num_batches)
        if epoch < 2:
            first_models.append(copy.deepcopy(model.state_dict()))
        print(epoch, score, file=log, flush=True)
        with (out / "appended.txt").open("a") as file:
            print(epoch, score, file=file)
        np.savetxt(out / f"predictions-{epoch}.txt", predictions.numpy())
        torch.save(model.state_dict(), out / f"epoch-{epoch}.pt")
        (out / f"epoch-{epoch - 2}.pt").unlink(missing_ok=True)
        if score < best:
            best, num_bad, best_weights, best_predictions = score, 0, copy.deepcopy(model.state_dict()), predictions
            best_array, best_pickle = model.weight.detach().clone().numpy(), pickle.dumps(model.state_dict())
            torch.save(best_weights, best_file := io.BytesIO())
            torch.save(best_weights, out / "best.pt")
            save_file(best_weights, out / "best.safetensors")
        elif (num_bad := num_bad + 1) == PATIENCE:
            break

    log.close()
    variables = {
        "weights": model.weight.tolist(),
        "samples seen": seen.weight.tolist(),
        "learning rate": optimizer.param_groups[0]["lr"],
        "steps": step,
        "EMA module": ema_module.weight.tolist(),
        "EMA dict": ema_dict["weight"].tolist(),
        "EMA vector": ema_vector.tolist(),
        "running mean": center.tolist(),
        "image pool": [each[-4:].tolist() for each in pool.images],
        "validation history": history,
        "training losses": training_losses,
        "list of models": [each["weight"].tolist() for each in first_models],
        "best weights": best_weights["weight"].tolist(),
        "EMA array": ema_array.tolist(),
        "replay buffer": replay_buffer.tolist(),
        "best array": best_array.tolist(),
        "best pickle": pickle.loads(best_pickle)["weight"].tolist(),
        "best file in memory": torch.load(io.BytesIO(best_file.getvalue()))["weight"].tolist(),
        "best predictions": best_predictions.tolist(),
    }
    (out / "variables.json").write_text(json.dumps(variables))


if __name__ == "__main__":
    main()
