"""Fine-tunes a pretrained ResNet-18 with class weights on an imbalanced Fashion-MNIST, in which five classes are ten times rarer.

pip install timm
grapevine up --task examples.resnet_task:RareClasses --algorithm dpsgd --peers 3 --straggler 0=4x --max-samples 4800

The first start downloads the model from Hugging Face (47 MB), and the images unless the Debian package dataset-fashion-mnist is installed.
"""

from collections.abc import Mapping

import timm
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from grapevine import Task
from grapevine.training.tasks.vision_data import read_fashion_mnist

#: The number of training images of each class.
COUNTS = torch.tensor([2000] * 5 + [200] * 5)


def images(counts: list[int], train: bool) -> TensorDataset:
    """Return the first `counts[c]` images of each class c, normalized."""
    pixels, labels = read_fashion_mnist(train=train)
    rows = torch.cat([torch.where(labels == c)[0][:count] for c, count in enumerate(counts)]).sort().values
    return TensorDataset((pixels[rows] / 255 - 0.286) / 0.353, labels[rows])


class RareClasses(Task):
    defaults = {"lr": 1e-2, "optimizer": "adamw", "batch_size": 32, "eval_samples": 256}  # noqa: RUF012
    eval_batch_size = 128

    def model(self) -> nn.Module:
        model: nn.Module = timm.create_model("resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10)
        return model

    def train_data(self) -> TensorDataset:
        return images(COUNTS.tolist(), train=True)

    def test_data(self) -> TensorDataset:
        return images([200] * 10, train=False)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets, weight=1 / COUNTS.to(outputs))

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:
        nn.utils.clip_grad_norm_(params.values(), 1.0)

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        return max(1 - samples / planned, 0.0) if planned else 1.0

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        data = self.test_data()
        correct = torch.cat([model(x).argmax(1) == y for x, y in DataLoader(data, self.eval_batch_size)]).float()
        is_rare = COUNTS[data.tensors[1]] == COUNTS.min()
        return {"balanced accuracy": correct.mean().item(), "recall of rare classes": correct[is_rare].mean().item()}
