"""Trains the language model on one emulated device. The argument is the settings as JSON."""

import json
import sys

from workloads.language.device import device, model_on_device
from workloads.language.model import BATCH, adamw, backward, batches


def main(lr: float, batch_size: int = BATCH) -> None:
    model = model_on_device()
    optimizer = adamw(model.parameters(), lr)
    device().wait_for_others()
    for batch in batches(device().seed, size=batch_size):
        backward(model, batch)
        optimizer.param_groups[0]["lr"] = lr * device().learning_rate_factor()
        optimizer.step()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
