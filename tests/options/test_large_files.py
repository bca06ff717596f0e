"""An oversized file is refused before it is parsed, with a message that names the limit."""

from pathlib import Path

import numpy as np
import pytest

from grapevine.options.config import validated
from grapevine.sim.simulator import Simulation
from grapevine.system.text_file import MAX_BYTES, MAX_ROWS, read_text


@pytest.mark.parametrize("option", ["topology", "scenario", "straggler"])
def test_too_many_bytes(option: str, tmp_path: Path) -> None:
    with (path := tmp_path / "large.toml").open("wb") as file:
        file.truncate(MAX_BYTES + 1)
    value = [f"0=trace:{path}"] if option == "straggler" else str(path)
    with pytest.raises(ValueError, match=r"large\.toml: the file exceeds the limit of 32 MB"):
        Simulation(validated({"algorithm": "dpsgd", option: value}))


@pytest.mark.parametrize("name", ["edges.txt", "edges.json", "edges.npy"])
def test_too_many_edges(name: str, tmp_path: Path) -> None:
    if (path := tmp_path / name).suffix == ".npy":
        np.save(path, np.zeros((MAX_ROWS + 1, 2), np.int8))
    else:
        path.write_text("0 1\n" * (MAX_ROWS + 1) if path.suffix == ".txt" else f"[{'[0,1],' * MAX_ROWS}[0,1]]")
    with pytest.raises(ValueError, match="exceeds the limit of 1,000,000 rows"):
        Simulation(validated({"algorithm": "dpsgd", "topology": str(path)}))


def test_a_file_without_an_end() -> None:
    with pytest.raises(OSError, match="limit of 32 MB"):
        read_text(Path("/dev/zero"))
