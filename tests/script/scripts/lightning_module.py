"""Trains a LightningModule with the Trainer of Lightning."""

import lightning as L
import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split


class Digits(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 10))

    def training_step(self, batch, batch_idx):
        x, y = batch
        return F.cross_entropy(self.layers(x), y)

    def validation_step(self, batch, batch_idx):
        x, y = batch
        self.log("val_loss", F.cross_entropy(self.layers(x), y))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=3e-4)


L.seed_everything(0)
digits = np.load("digits.npz")
images = torch.tensor(digits["images"], dtype=torch.float32) / 16
labels = torch.tensor(digits["labels"], dtype=torch.long)
train, test = random_split(TensorDataset(images, labels), [1400, len(labels) - 1400])
trainer = L.Trainer(
    max_epochs=4, logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False
)
trainer.fit(Digits(), DataLoader(train, batch_size=32, shuffle=True), DataLoader(test, batch_size=397))
print(f"validation loss {trainer.callback_metrics['val_loss'].item():.4f}")
