"""Tests bench/costs.py, which measures each feature beside a baseline."""

import sys
from pathlib import Path

import costs
import pytest
from costing.recording import Mark, Recording
from costing.row import Amount, Cost, Row
from costing.workload import Workload
from support import results_page


def test_rows_are_selected_by_name_or_pattern() -> None:
    assert len({row.name for row in costs.ROWS}) == len(costs.ROWS)
    assert [row.name for row in costs.select(["images*", "up-1"])] == ["up-1", "images", "images-collate"]
    assert costs.select(["main"]) == [row for row in costs.ROWS if row.is_main]
    with pytest.raises(SystemExit, match="no row is named up-3"):
        costs.select(["up-1", "up-3"])


def test_a_second_call_measures_only_what_has_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, out = list[int](), ["--out", str(tmp_path / "costs.json")]

    def measure(size: int) -> Cost:
        sizes.append(size)
        if len(sizes) == 1:
            raise RuntimeError("the exit codes are [1]")
        return Amount(3e-5 * size, 4e-5 * size), Amount(2e-5 * size, 2e-5 * size)

    monkeypatch.setattr(costs, "ROWS", [Row("step", "a step", "a loop", measure, 1000, is_main=True)])
    with pytest.raises(SystemExit, match=r"failed: step x1$"):
        costs.main(out)
    costs.main(out)
    assert sizes == [1000, 10_000, 1000]

    copies = [tmp_path / page.name for page in results_page.PAGES]
    for page, copy in zip(results_page.PAGES, copies, strict=True):
        copy.write_text(page.read_text())
    monkeypatch.setattr(results_page, "PAGES", copies)
    costs.main([*out, "--insert"])
    line = "| a step (`step`) | a loop | 1k parameters | 1.50 (2.00) x 20 ms | 1.50 (2.00) x 200 ms |"
    assert line in (tmp_path / "results.md").read_text()


def test_the_time_for_a_batch_omits_the_warm_up_and_the_wait_for_a_late_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    alone = [Mark("pass", 1, float(second), 0.0, 32) for second in range(50)]
    checks = [Mark("pass", 2, 50.0 + 5 * number, 0.0, 2) for number in range(4)]
    shared = [Mark("pass", 1 + number % 2, 70.0 + number, 0.0, 16) for number in range(40)]
    with Recording(Workload(batch_size=32)) as recording:
        monkeypatch.setattr(recording, "_read_marks", lambda: [*alone, *checks, *shared])
    monkeypatch.setattr(recording, "_cpu_curve", [(0.0, 0.0), (200.0, 300.0)])
    assert recording.per_batch() == pytest.approx((4.0, 3.0))
    recording._recorded += [Mark("pass", 1, 110.0 + 2 * number, 0.0, 16) for number in range(20)]
    assert recording.per_batch().value == pytest.approx(4.0), "peer 2 is idle"


@pytest.mark.nightly
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="it reads the CPU clocks of other processes")
@pytest.mark.parametrize("name", ["up-2", "images-collate", "gossip-chunks"])
def test_a_row_runs(name: str) -> None:
    (row,) = costs.select([name])
    for value, cpu in row.measure(max(round(row.size / 1000), 2)):
        assert value > 0
        assert cpu
