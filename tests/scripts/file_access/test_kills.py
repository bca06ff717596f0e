"""Kills a script at seeded random moments, and compares its files with those of plain Python."""

import re
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest
import torch
from safetensors.torch import load_file

from grapevine.scripts.checkpoints.script_checkpoints import files_in
from grapevine.scripts.runtime.file_access.paths import OWN_NAMES
from tests.scripts.file_access import writers
from tests.scripts.machines import Start, machines

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ENGINES: Final = {
    "default": "--local 1",
    "loader": "--local 1 --split loader",
    "ring": "--local 2 --algorithm ring-all-reduce --closing barrier --split loader",
    "federated": "--local 2 --partition own",
    "dpsgd": "--local 2 --algorithm dpsgd --closing barrier --weighting peers --split loader",
}
PAUSE: Final = 0.04


def numbers_in(path: Path) -> Any:
    if path.suffix == ".safetensors":
        return load_file(path)
    if path.suffix == ".db":
        with closing(sqlite3.connect(path)) as database:
            return database.execute("SELECT * FROM scores").fetchall()
    return torch.load(path) if path.suffix == ".pt" else [*map(float, path.read_text().split())]


def results_in(out: Path) -> dict[str, Any]:
    events = [*out.glob("events.*")]
    epochs = re.findall(rb"epoch-(\d+)-score", b"".join(each.read_bytes() for each in events))
    found = {each.name: numbers_in(each) for each in out.glob("[!.]*") if each not in events}
    return found | {"events": sorted(map(int, epochs))}


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    with machines(folder := tmp_path_factory.mktemp("plain")) as start:
        start(writers.__file__).finish()
    return results_in(folder / "out")


@pytest.mark.parametrize(
    ("engine", "seed"),
    [
        pytest.param(engine, seed, marks=[pytest.mark.nightly] * (seed > 2))
        for seed, engine in enumerate([*ENGINES] * 3)
    ],
)
@pytest.mark.nightly
def test_no_finished_file_is_lost_or_changed(
    engine: str, seed: int, machine: Start, expected: dict[str, Any], tmp_path: Path
) -> None:
    (home := tmp_path / "run").mkdir()
    shutil.copy(writers.__file__, home)
    words = f"run --metrics-port -1 {ENGINES[engine]} --checkpoint saved --checkpoint-every 0.1 writers.py".split()
    random, finished = Random(seed), set[str]()
    for first_epoch in (4, 0)[: 1 if seed % 3 == 2 else 2]:
        killed = machine(*words, folder=home, PAUSE=str(PAUSE))
        killed.wait_for(f"^saving {random.randrange(first_epoch, writers.EPOCHS - 1)}")
        while killed.is_running and not (files_in(home / "saved") or any(home.glob("saved/peer-*/*.safetensors"))):
            time.sleep(PAUSE)
        time.sleep(random.choice((0, random.uniform(0, PAUSE * writers.EPOCH_STEPS))))
        killed.kill()
        epochs = re.findall(r"^finished (\d+)", killed.output, re.MULTILINE)
        finished.update(epochs[:-1] if finished else epochs)  # a replay is published in the next step
        for name in (each for each in expected if each.partition(".")[0] in finished):
            torch.testing.assert_close(numbers_in(home / "out" / name), expected[name], rtol=1e-4, atol=1e-4)
    output = machine(*words, folder=home).finish()
    torch.testing.assert_close(
        results_in(home / "out"), expected, rtol=1e-4, atol=1e-4, msg=lambda text: f"{output}\n{text}"
    )
    assert all(OWN_NAMES.fullmatch(each.name) for each in home.glob("saved/[!.]*"))
    assert not re.search("not written|outside this run", output)
