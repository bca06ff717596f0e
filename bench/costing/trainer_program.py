"""Trains the workload with the Hugging Face `Trainer`: `trainer_program.py [ADDRESS]`. With an address, it is one of two sites."""

import os
import sys

from torch import Tensor, nn
from transformers import Trainer, TrainingArguments

from costing.models import RATE, make_model, marked_loss
from costing.samples import DATA, TRAIN_SAMPLES
from costing.workload import Workload
from grapevine.callbacks import for_trainer


class WithLoss(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": marked_loss(self.model(inputs), labels)}


def main() -> None:
    workload = Workload.of_process()
    arguments = TrainingArguments(
        f"trainer-{os.getpid()}",
        max_steps=workload.steps,
        per_device_train_batch_size=workload.batch_size,
        learning_rate=RATE,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    samples = [{"inputs": inputs, "labels": label} for inputs, label in DATA[workload.data][0](TRAIN_SAMPLES)]
    callbacks = [for_trainer(address, peers=2) for address in sys.argv[1:]]
    Trainer(WithLoss(make_model(workload)), arguments, train_dataset=samples, callbacks=callbacks).train()


if __name__ == "__main__":
    main()
