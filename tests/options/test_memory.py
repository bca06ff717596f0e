"""Tests the estimate of a peer's memory, and where it is shown. bench/memory.py compares it with measurements."""

import json
import logging
from pathlib import Path
from typing import Any, Final, NoReturn, cast

import pytest
import torch
from torch import nn

from grapevine.assembly.parts import make_schedule
from grapevine.assembly.planning import memory_of, plan_of
from grapevine.gossip.mixing.references import MAX_EDGES
from grapevine.options.config import SCRIPT, validated
from grapevine.options.memory import MAX_KEPT_BYTES, MAX_REFERENCES, OTHER_ALGORITHMS, Footprint, MemoryNeed
from grapevine.options.methods import CHOICES
from grapevine.options.plan import Workload
from grapevine.system.host_memory import host_bytes
from grapevine.tasks import placement
from grapevine.tasks.parts import assemble
from grapevine.training.footprint import footprint_of, script_footprint
from grapevine.training.model.replica import Replica
from tests.conftest import Grapevine

N: Final = 1_000_000
CPU: Final = Footprint(N, 4 * N, state_bytes=8 * N)
GPU: Final = CPU._replace(device="cuda:0")
SAVES: Final = {"checkpoint": "folder"}


def need_of(model: Footprint, **options: Any) -> MemoryNeed:
    """Return the estimate for a ring, unless the options name another algorithm or graph. `topology=None` gives the default."""
    given = {
        "algorithm": "dpsgd",
        "peers": 8,
        "chunks": 0,
        "topology": None if "algorithm" in options else "ring",
    } | options
    config = validated({name: value for name, value in given.items() if value is not None})
    plan = plan_of(config, Workload(is_adam=model.state_bytes == 8 * N, fits_device=model.device != "cpu"))
    return memory_of(config, model, plan, make_schedule(config), 0)


@pytest.mark.parametrize(
    ("model", "options", "expected"),
    [
        (CPU, {}, (0, 54, 8)),
        (CPU, SAVES, (0, 62, 0)),
        (CPU, {"algorithm": "shared-batch"}, (0, 48, 8)),
        (CPU, {"algorithm": "shared-batch", "peers": 1}, (0, 44, 0)),
        (GPU, {}, (20, 18, 8)),
        (GPU, {"algorithm": "matcha", **SAVES}, (20, 20, 6)),
        (GPU._replace(state_bytes=0), SAVES, (12, 18, 0)),
        (GPU._replace(state_bytes=4 * N), {}, (16, 18, 4)),
        (GPU._replace(weight_bytes=2 * N), {}, (18, 18, 8)),
        (GPU._replace(frozen_bytes=100 * N, largest_bytes=N), {}, (121, 18, 8)),
        (GPU, {"chunks": 4}, (24, 18, 8)),
        (GPU, {"preset": "wan"}, (20, 14, 8)),
        (GPU, {"preset": "lan", "topology": "complete", "peers": 19}, (20, 50, 8)),
        (GPU, {"peers": 2}, (20, 14, 8)),
        (GPU, {"topology": "complete"}, (20, 38, 8)),
        (GPU, {"topology": None}, (20, 16, 8)),
        (GPU, {"topology": None, "peers": 32}, (20, 26, 8)),
        (GPU, {"closing": "barrier"}, (20, 16, 8)),
        (GPU, {"local_steps": 4}, (20, 22, 8)),
        (GPU, {"mix_gradients": True, "partition": "sorted"}, (20, 38, 8)),
        (GPU, {"mix_gradients": True, "partition": "sorted", "correct_drift": False}, (20, 34, 8)),
        (CPU, {"task": SCRIPT, "mix_gradients": False}, (0, 46, 4)),
        (GPU, {"task": SCRIPT, "mix_gradients": False, **SAVES}, (16, 30, 4)),
        (GPU, {"task": SCRIPT, "mix_gradients": True}, (16, 50, 4)),
    ],
)
def test_bytes_per_parameter(model: Footprint, options: dict[str, Any], expected: tuple[int, int, int]) -> None:
    """The three figures are those on the device, on the host, and of a join."""
    need = need_of(model, **options)
    assert tuple(round(each / N) for each in need[:3]) == expected
    assert not need.is_lower_bound


@pytest.mark.parametrize(
    "options", [*({"algorithm": name} for name in OTHER_ALGORITHMS), {"clipped_gossip": 1}], ids=str
)
def test_other_runs_get_a_lower_bound(options: dict[str, Any]) -> None:
    need = need_of(CPU._replace(state_bytes=0), preset="lan", **options)
    assert need.describe().startswith("memory per peer: at least ")


def test_compression_gets_a_lower_bound() -> None:
    assert need_of(CPU, algorithm="shared-batch", compress=True).is_lower_bound


def test_the_memory_that_the_allocator_keeps_is_bounded() -> None:
    large = Footprint(1000 * N, 4000 * N, state_bytes=8000 * N)
    assert need_of(large, algorithm="shared-batch").host_bytes == 40_000 * N + MAX_KEPT_BYTES


def test_only_one_peer_of_a_host_evaluates() -> None:
    need = MemoryNeed(0, 3 * 10**9, evaluation_bytes=10**9)
    assert not [*need.shortages(0, 7e9, on_host=3)]
    assert next(need.shortages(0, 6e9, on_host=3)).startswith("3 peers need about 7.0 GB on the host")


def test_the_constants_match_the_algorithms() -> None:
    assert MAX_REFERENCES == MAX_EDGES
    assert {*OTHER_ALGORITHMS, "dpsgd", "matcha"} == {*CHOICES["algorithm"]}


def test_the_peers_of_a_device_and_of_a_host_count_together() -> None:
    need = MemoryNeed(10**9, 2 * 10**9, device="cuda:1")
    assert not [*need.shortages(2e9, 6e9, on_device=2, on_host=3), *need.shortages(0, 0, 9, 9)]
    (device,), (host,) = need.shortages(0.9e9, 6e9), need.shortages(2e9, 6e9, on_host=4)
    assert device.startswith(
        "this peer needs about 1.0 GB on cuda:1 without activations, but only 900.0 MB are available"
    )
    assert host.startswith("4 peers need about 8.0 GB on the host without activations, but only 6.0 GB are available")


@pytest.mark.parametrize(
    ("line", "files"),
    [
        ("0::/", {"memory.max": "5000"}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "5000", "c/memory.max": "1"}),
        ("3:cpu:/c\n2:memory:/a", {"memory/a/memory.limit_in_bytes": "5000", "memory/c/memory.limit_in_bytes": "1"}),
    ],
)
def test_the_limit_of_a_cgroup_counts(tmp_path: Path, line: str, files: dict[str, str]) -> None:
    assert host_bytes(tmp_path) > 10**8
    for name, text in {"proc/self/cgroup": line, **{f"sys/fs/cgroup/{n}": t for n, t in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert host_bytes(tmp_path) == 5000


def test_a_footprint_follows_the_dtypes_and_the_optimizers() -> None:
    half, full = nn.Parameter(torch.ones(100, dtype=torch.bfloat16)), nn.Parameter(torch.ones(10))
    assert footprint_of([half, full], [torch.ones(7)], torch.device("cpu"))[:4] == (110, 240, 28, 200)
    for optimizers, expected in [
        ([torch.optim.AdamW([half]), torch.optim.SGD([full])], (400, False)),
        ([torch.optim.Adam([half], amsgrad=True), torch.optim.SGD([full], momentum=0.9)], (640, False)),
        ([torch.optim.RMSprop([half, full])], (480, True)),
    ]:
        assert script_footprint([half, full], cast(Any, optimizers))[4:6] == expected


def test_a_peer_warns_before_its_first_pass(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def die(*args: object, **options: object) -> NoReturn:
        raise MemoryError

    monkeypatch.setattr(Replica, "check", die)
    monkeypatch.setattr(logging.getLogger("grapevine"), "propagate", True)
    for size, peer, count in [(10**12, 0, 0), (1000, 1, 0), (1000, 0, 1)]:
        monkeypatch.setattr(placement, "host_bytes", lambda size=size: size)
        with pytest.raises(MemoryError):
            assemble(validated({"algorithm": "dpsgd", "peers": 3}), peer, lambda event: None)
        assert ("3 peers need about" in caplog.text) == count


@pytest.mark.slow
def test_the_command_plan_shows_the_memory(grapevine: Grapevine) -> None:
    words = ["plan", "--peers", "4", "--parameters", "1e9", "--optimizer", "adamw", "--device", "cuda"]
    assert "with adamw, memory per peer: about 20.0 GB on cuda and " in grapevine(*words, "--topology", "base").out
    assert json.loads(grapevine(*words, "--json").out)["memory"]["device_bytes"] == 20e9
    for size in ("1B", "1000m", "0.001T", "1_000_000_000"):
        assert grapevine(*words, "--json", "--parameters", size).out == grapevine(*words, "--json").out
    assert {grapevine("plan", "--parameters", each).code for each in ("0", "nan", "inf", "B", "7GB", "")} == {2}
