"""Serves generated datasets on the loopback interface, lets torchvision download them, and trains on them.

test_vision.py runs this in a separate process and an empty folder. Only the URLs and checksums of torchvision's datasets are replaced.
"""

import gzip
import hashlib
import importlib
import pickle
import shutil
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from grapevine.options.config import validated
from grapevine.sim.simulate import simulate
from grapevine.training.loading import load_task
from grapevine.training.model.replica import Replica
from grapevine.training.task import TaskError
from grapevine.training.tasks.vision_data import data_folder, read_cifar

PIXELS = np.random.default_rng(0).integers(256, size=(4, 3072), dtype=np.uint8)


def fashion_files() -> dict[str, bytes]:
    """Return the four IDX files by name. All pixels of an image are equal to its label."""
    files = {}
    for part, count in (("train", 10), ("t10k", 4)):
        labels = np.arange(count, dtype=np.uint8)
        files[f"{part}-images-idx3-ubyte"] = struct.pack(">4i", 0x803, count, 28, 28) + labels.repeat(784).tobytes()
        files[f"{part}-labels-idx1-ubyte"] = struct.pack(">2i", 0x801, count) + labels.tobytes()
    return files


def write(path: Path, content: bytes) -> str:
    """Write a file, and return its checksum."""
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content)
    return hashlib.md5(content).hexdigest()


def publish_cifar(kind: Any, classes: int, url: str) -> None:
    folder = Path(kind.base_folder)
    batch = {"data": PIXELS, "labels" if classes == 10 else "fine_labels": [0, 1, 2, classes - 1]}
    for entry in (*kind.train_list, *kind.test_list):
        entry[1] = write(folder / entry[0], pickle.dumps(batch))
    kind.meta["md5"] = write(folder / kind.meta["filename"], pickle.dumps({kind.meta["key"]: [*range(classes)]}))
    archive = shutil.make_archive(kind.filename.removesuffix(".tar.gz"), "gztar", base_dir=folder)
    kind.url, kind.tgz_md5 = url + kind.filename, hashlib.md5(Path(archive).read_bytes()).hexdigest()


def main() -> None:
    datasets = importlib.import_module("torchvision.datasets")
    server = HTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url, fashion = f"http://127.0.0.1:{server.server_port}/", datasets.FashionMNIST
    publish_cifar(datasets.CIFAR10, 10, url)
    publish_cifar(datasets.CIFAR100, 100, url)
    fashion.mirrors = [url]
    with pytest.raises(TaskError, match=r"can't download FashionMNIST.*404"):
        Replica.load("fashion-mnist", 0).check()
    files = {f"{name}.gz": gzip.compress(content) for name, content in fashion_files().items()}
    fashion.resources = [(name, write(Path(name), content)) for name, content in files.items()]
    assert load_task("fashion-mnist").train_data()[7][1] == 7

    with ThreadPoolExecutor() as peers:
        for images, labels in peers.map(lambda _: read_cifar(100, train=True), range(3)):
            assert np.array_equal(images.flatten(1).numpy(), PIXELS)
            assert labels.tolist() == [0, 1, 2, 99]
    shutil.move(datasets.CIFAR10.filename, data_folder())  # an archive in the folder needs no server
    options = {"algorithm": "dpsgd", "peers": 2, "batch_size": 4, "chunks": 1, "max_rounds": 3, "lr": 0.01}
    for task in ("cifar10", "cifar100"):
        report = simulate(validated({"task": task, **options}))
        assert report["train_loss"] < report["curve"][0]["loss"], report["curve"]

    (data_folder() / datasets.CIFAR10.base_folder / "test_batch").write_bytes(b"")
    with pytest.raises(TaskError, match="damaged files"):
        Replica.load("cifar10", 0).check()


if __name__ == "__main__":
    main()
