"""Lightning with validation, accumulation and clipping."""

import lightning as L
import torch
import torch.nn.functional as F
from emulation import Slow, report
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

figures = {}


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 16), Slow(), nn.Tanh(), nn.Linear(16, 2))

    def forward(self, x):
        return self.layers(x)

    def training_step(self, batch, batch_idx):
        loss = F.cross_entropy(self(batch[0]), batch[1])
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("accuracy", (self(batch[0]).argmax(1) == batch[1]).float().mean())

    def on_train_epoch_end(self):
        figures.update({f"{self.current_epoch} {name}": float(x) for name, x in self.trainer.callback_metrics.items()})

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=1e-2)


L.seed_everything(0)
points = torch.randn(120, 4)
train, test = random_split(TensorDataset(points, (points.sum(1) > 0).long()), [96, 24])
quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
trainer = L.Trainer(max_epochs=4, accelerator="cpu", accumulate_grad_batches=2, gradient_clip_val=0.5, **quiet)
model = Classifier()
trainer.fit(model, DataLoader(train, batch_size=12, shuffle=True), DataLoader(test, batch_size=12))
report("lightning_module", model, figures)
