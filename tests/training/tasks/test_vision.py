"""Tests the tasks for Fashion-MNIST and CIFAR. No test downloads from another host."""

import gzip
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from grapevine.options.config import validated
from grapevine.options.sources import DATA_VARIABLE, load
from grapevine.sim.simulate import simulate
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError
from grapevine.training.tasks.vision import CropAndFlip
from grapevine.training.tasks.vision_data import DEBIAN_FOLDER, read_fashion_mnist
from tests.training.tasks.torchvision_checks import fashion_files

#: The Makefile installs torchvision and timm outside of site-packages, because other frameworks import them if they find them.
TORCHVISION = Path(sys.prefix) / "vision"


@pytest.fixture(autouse=True)
def without_torchvision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    monkeypatch.setitem(sys.modules, "torchvision.datasets", None)


@pytest.mark.slow
@pytest.mark.skipif(not DEBIAN_FOLDER.is_dir(), reason="SKIPPED: apt install dataset-fashion-mnist")
def test_the_cnn_learns_from_the_debian_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(DATA_VARIABLE)
    options = {"task": "fashion-mnist", "peers": 2, "batch_size": 64, "max_rounds": 50, "eval_every": 10}
    report = simulate(validated(options))
    assert (report["train_samples"], report["test_samples"]) == (60_000, 10_000)
    assert report["test_accuracy"] > 0.5


@pytest.mark.parametrize(("folder", "suffix"), [(".", ".gz"), ("FashionMNIST/raw", "")])
def test_files_are_read_in_place_and_damage_is_reported(tmp_path: Path, folder: str, suffix: str) -> None:
    (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    for name, content in fashion_files().items():
        (tmp_path / folder / f"{name}{suffix}").write_bytes(gzip.compress(content) if suffix else content)
    before = set(tmp_path.rglob("*"))
    images, labels = read_fashion_mnist(train=True)
    assert images[:, 0, 27, 27].tolist() == labels.tolist() == list(range(10))
    assert set(tmp_path.rglob("*")) == before
    os.truncate(tmp_path / folder / f"t10k-labels-idx1-ubyte{suffix}", 11)
    with pytest.raises(TaskError, match=r"can't read .*t10k-labels"):
        Replica.load("fashion-mnist", 0).check()


def test_an_empty_folder_and_another_dataset_are_reported(tmp_path: Path) -> None:
    with pytest.raises(TaskError, match=f"is not in .*; set {DATA_VARIABLE}"):
        read_fashion_mnist(train=False)
    (tmp_path / "t10k-images-idx3-ubyte").write_bytes(bytes(16 + 10_000 * 784))
    (tmp_path / "t10k-labels-idx1-ubyte").write_bytes(bytes(8 + 10_000))
    with pytest.raises(TaskError, match="another dataset"):
        read_fashion_mnist(train=False)


@pytest.mark.parametrize("name", ["fashion-mnist", "cifar10"])
def test_the_error_without_torchvision_names_the_extra(name: str) -> None:
    with pytest.raises(TaskError, match=r"grapevine-train\[vision\]"):
        Replica.load(load({"task": name}, {DATA_VARIABLE: "data"}).task, 0).check()


@pytest.mark.parametrize(("name", "size"), [("fashion-mnist", 9_226), ("cifar10", 269_722), ("cifar100", 275_572)])
def test_the_models_have_the_documented_sizes(name: str, size: int) -> None:
    assert sum(each.numel() for each in load_task(name).model().parameters()) == size


def test_images_are_shifted_and_mirrored_only_in_training() -> None:
    images = torch.zeros(1000, 1, 32, 32)
    images[:, :, 10, 5] = 1
    _, _, rows, columns = CropAndFlip()(images).nonzero().T.tolist()
    assert (set(rows), set(columns)) == ({*range(6, 15)}, {*range(1, 10), *range(22, 31)})
    assert torch.equal(CropAndFlip().eval()(images), images)


@pytest.mark.scripts
@pytest.mark.skipif(not TORCHVISION.is_dir(), reason="SKIPPED: `make test-scripts` installs torchvision")
def test_torchvision_downloads_generated_datasets_and_the_tasks_train(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, str(Path(__file__).with_name("torchvision_checks.py"))],
        env={**os.environ, "PYTHONPATH": str(TORCHVISION), "no_proxy": "127.0.0.1", DATA_VARIABLE: "data"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=170,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("downloading CIFAR100") == 1
