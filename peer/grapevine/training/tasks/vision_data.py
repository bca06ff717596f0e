"""Find, download and read Fashion-MNIST and CIFAR.

The data folder is the `root` of torchvision's datasets, which download missing files and verify their checksums. Existing Fashion-MNIST
files are read without torchvision, because it can't read them compressed or from a flat folder, as Debian installs them.
"""

import gzip
import importlib
import logging
import os
import shutil
import socket
import zlib
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
import torch
from filelock import FileLock
from torch import Tensor

from grapevine.options.sources import DATA_VARIABLE
from grapevine.training.task import TaskError

DEBIAN_FOLDER: Final = Path("/usr/share/datasets/fashion-mnist")
#: The first labels of Fashion-MNIST's training and test set, by size. MNIST and KMNIST have the same file names and sizes.
_FIRST_LABELS: Final = {60_000: [9, 0, 0, 3, 0, 2, 7, 2], 10_000: [9, 2, 1, 1, 6, 1, 4, 6]}
#: A download fails after this many seconds without data.
STALL_SECONDS: Final = 60.0
#: How long a process waits for the download of another one.
LOCK_SECONDS: Final = 3600.0
log = logging.getLogger("grapevine.run")


def data_folder() -> Path:
    """Return the folder that the user chose for datasets, or else one in the user's cache."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache")
    return Path(os.environ.get(DATA_VARIABLE) or cache / "grapevine" / "datasets").expanduser()


def read_fashion_mnist(*, train: bool) -> tuple[Tensor, Tensor]:
    """Return the images, uint8 [N, 1, 28, 28], and the labels, int64 [N]. Raise TaskError."""
    root, part = data_folder(), "train" if train else "t10k"
    folders = [root / "FashionMNIST" / "raw", root / DEBIAN_FOLDER.name, root]
    if not os.environ.get(DATA_VARIABLE):
        folders.append(DEBIAN_FOLDER)
    folder = next((each for each in folders if any(each.glob("*-images-idx3-ubyte*"))), None)
    if folder is None:
        purpose = f"Fashion-MNIST is not in {root}; set {DATA_VARIABLE} to its folder. Downloading it"
        _download(_dataset_class("FashionMNIST", purpose), root / "FashionMNIST")
        folder = folders[0]
    images = _read_idx(folder / f"{part}-images-idx3-ubyte", (-1, 28, 28))
    labels = _read_idx(folder / f"{part}-labels-idx1-ubyte", (len(images),)).long()
    if (first := _FIRST_LABELS.get(len(labels))) and labels[: len(first)].tolist() != first:
        raise TaskError(f"{folder} has another dataset, such as MNIST; set {DATA_VARIABLE} to Fashion-MNIST's folder.")
    return images.unsqueeze(1), labels


def read_cifar(classes: int, *, train: bool) -> tuple[Tensor, Tensor]:
    """Return the images, uint8 [N, 3, 32, 32], and the labels, int64 [N], of CIFAR-10 or CIFAR-100. Raise TaskError."""
    kind, root = _dataset_class(f"CIFAR{classes}", f"CIFAR-{classes}"), data_folder()
    folder = root if root.name == kind.base_folder else root / kind.base_folder
    if not folder.exists():
        _download(kind, folder)
    try:
        dataset = kind(folder.parent, train=train)
    except RuntimeError:
        raise TaskError(f"{folder} has missing or damaged files; delete it to download it again.") from None
    return torch.from_numpy(dataset.data).permute(0, 3, 1, 2), torch.tensor(dataset.targets, device="cpu")


def _read_idx(path: Path, shape: tuple[int, ...]) -> Tensor:
    """Read an IDX file of bytes, or else its gzipped form. The header has 4 bytes, and 4 more for each dimension."""
    path = path if path.exists() else path.with_suffix(".gz")
    try:
        content = gzip.decompress(path.read_bytes()) if path.suffix else path.read_bytes()
        return torch.tensor(np.frombuffer(content, np.uint8, offset=4 + 4 * len(shape)).reshape(shape), device="cpu")
    except (OSError, EOFError, ValueError, zlib.error) as error:
        raise TaskError(f"can't read {path} ({error}); replace it, or set {DATA_VARIABLE} to another folder.") from None


def _dataset_class(name: str, purpose: str) -> Any:
    try:
        return getattr(importlib.import_module("torchvision.datasets"), name)
    except ModuleNotFoundError:
        raise TaskError(f"{purpose} needs torchvision: pip install 'grapevine-train[vision]'.") from None
    except Exception as error:  # the kind of error depends on how the two builds differ
        raise TaskError(
            f"{purpose} needs torchvision, but its import fails with torch {torch.__version__} ({error}); "
            "install both from the same package index."
        ) from None


def _download(kind: Any, folder: Path) -> None:
    """Create the `folder` of a torchvision dataset. It appears atomically, so no peer reads an incomplete download."""
    root, timeout = folder.parent, socket.getdefaulttimeout()
    try:
        root.mkdir(parents=True, exist_ok=True)
        with (
            FileLock(root / ".download.lock", timeout=LOCK_SECONDS),
            TemporaryDirectory(prefix=".download-", dir=root) as staging,
        ):
            if folder.exists():
                return
            if (archive := root / getattr(kind, "filename", "")).is_file():
                shutil.copy(archive, staging)
            else:
                log.warning("downloading %s to %s", kind.__name__, root)
            socket.setdefaulttimeout(STALL_SECONDS)  # torchvision sets no timeout
            kind(staging, download=True)
            Path(staging, folder.name).rename(folder)
    except (OSError, RuntimeError) as error:
        reason = " ".join(str(error).split())
        raise TaskError(
            f"can't download {kind.__name__} to {root} ({reason}); set {DATA_VARIABLE} to a folder that has it."
        ) from None
    finally:
        socket.setdefaulttimeout(timeout)
