"""Lightning with its strategy "ddp", once with automatic and once with manual optimization."""

import lightning as L
import torch
import torch.nn.functional as F
from emulation import Slow, report
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(L.LightningModule):
    def __init__(self, is_automatic):
        super().__init__()
        self.automatic_optimization = is_automatic
        self.layers = nn.Sequential(nn.Linear(4, 16), Slow(), nn.Tanh(), nn.Linear(16, 2))

    def training_step(self, batch, batch_idx):
        loss = F.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=1e-2)


L.seed_everything(0)
points = torch.randn(96, 4)
quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
for name in ("automatic", "manual"):
    trainer, model = (
        L.Trainer(max_epochs=4, accelerator="cpu", strategy="ddp", **quiet),
        Classifier(name == "automatic"),
    )
    trainer.fit(model, DataLoader(TensorDataset(points, (points.sum(1) > 0).long()), batch_size=12, shuffle=True))
    report(name, model, {key: float(value) for key, value in trainer.callback_metrics.items()})
