"""No command loses the model in a file that it replaces."""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file, save

from grapevine.members.validation import Best
from grapevine.monitoring.report.best_model import BestFile
from grapevine.monitoring.report.earlier_models import replace_model
from grapevine.monitoring.report.model_file import ModelFile, PackedModel
from grapevine.options.config import validated
from grapevine.sites.export import write_state_dict
from grapevine.system.output import OutputFile
from grapevine.tasks.launch.last_model import LastModel


def content(value: float, facts: Mapping[str, object] | None = None) -> bytes:
    return save(
        {"weight": torch.tensor([float(value)])}, {name: str(each) for name, each in (facts or {}).items()} or None
    )


def packed(value: float, facts: Mapping[str, object] | None = None) -> PackedModel:
    return PackedModel(memoryview(each) for each in [content(value, facts)])


def models_in(folder: Path) -> dict[str, float]:
    return {each.name: float(load_file(each)["weight"]) for each in folder.iterdir() if each.is_file()}


def save_final(path: Path, value: float, **facts: object) -> None:
    with closing(ModelFile(OutputFile("--save", path))) as file:
        file.write(packed(value, facts))


def save_last(path: Path, value: float) -> None:
    path.with_name(f".{path.name}.last").write_bytes(content(value))
    assert LastModel(path).move_into_place()


def export_script(path: Path, value: float) -> None:
    write_state_dict({"weight": torch.tensor([float(value)])}, 1, 1, 1, "", path, Mock())


def best_file(folder: Path, peer: int = 0, *, continues: bool = False, **options: object) -> BestFile:
    file = BestFile(validated({"save": folder / "m.st", "monitor": "loss", **options}), peer, "Task")
    file.begin(continues=continues)
    return file


def save_best(file: BestFile, value: float) -> Best:
    best = Best(value, 0, 1, 1, value, 1, 1)
    file.write(best, {"loss": value, "F1": 0.5}, lambda facts: packed(value, facts))
    return best


@pytest.mark.parametrize("write", [save_final, save_last, export_script])
def test_ten_runs_lose_no_model(
    write: Callable[[Path, float], None], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for value in range(1, 12):
        write(tmp_path / "m.st", value)
    assert models_in(tmp_path) == {"m.st": 11} | {f"m.old-{value}.st": value for value in range(1, 11)}
    assert caplog.messages[-1] == f"the earlier m.st is kept as {tmp_path / 'm.old-10.st'}"


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [({}, False), ({"model": "final"}, True), ({"run_id": "3"}, True), ({"run_id": ""}, True), ({"rounds": 10}, True)],
    ids=str,
)
def test_a_resumed_run_replaces_only_the_model_of_its_stop(
    change: dict[str, object], is_kept: bool, tmp_path: Path
) -> None:
    save_final(tmp_path / "m.st", 1, **{"model": "replica", "run_id": "1 2", "rounds": 5, **change})
    save_final(tmp_path / "m.st", 2, model="final", run_id="2", rounds=9)
    assert (tmp_path / "m.old-1.st").exists() == is_kept


def test_equal_weights_are_kept_once(tmp_path: Path) -> None:
    for number, value in enumerate([1, 1, 2, 1, 2, 2]):
        save_final(tmp_path / "m.st", value, peer="1" * number)
    assert models_in(tmp_path) == {"m.st": 2, "m.old-1.st": 1, "m.old-2.st": 2}


@pytest.mark.parametrize("old", [b"", b"x", b"\xff" * 99, b"\x02" + bytes(7) + b"[]", content(2)[:-1]])
def test_any_other_file_is_kept_unless_it_is_empty(old: bytes, tmp_path: Path) -> None:
    (tmp_path / "m").write_bytes(old)
    save_final(tmp_path / "m", 2)
    assert [each.read_bytes() for each in tmp_path.glob("m.*")] == [old] * bool(old)


def test_the_copy_is_beside_the_target_of_a_symlink_also_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "hardlink_to", Mock(side_effect=PermissionError))
    (tmp_path / "disk").mkdir()
    (link := tmp_path / "link").symlink_to("disk/m.st")
    for value in (1, 2):
        save_final(link, value)
    assert link.is_symlink()
    assert models_in(tmp_path / "disk") == {"m.st": 2, "m.old-1.st": 1}


def test_concurrent_writers_lose_no_model(tmp_path: Path) -> None:
    for value in range(6):
        (tmp_path / str(value)).write_bytes(content(value))
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda value: replace_model(tmp_path / str(value), tmp_path / "m.st"), range(6)))
    assert sorted(models_in(tmp_path).values()) == [*range(6)]


def test_a_best_model_replaces_only_those_of_its_own_run(tmp_path: Path) -> None:
    save_best(best_file(tmp_path), 1)
    peers = [best_file(tmp_path, peer) for peer in range(2)]
    for value in (9, 8, 7):
        best = save_best(peers[value % 2], value)
    late = best_file(tmp_path, 2)
    late.recognize(best)
    save_best(late, 6)
    assert models_in(tmp_path) == {"m.best.st": 6, "m.best.old-1.st": 1}


def test_a_resumed_run_keeps_the_best_model_of_another_run_and_has_the_results_of_its_own(tmp_path: Path) -> None:
    best = save_best(best_file(tmp_path, checkpoint=tmp_path / "saved"), 5)
    save_best(best_file(tmp_path), 1)
    resumed = best_file(tmp_path, continues=True, checkpoint=tmp_path / "saved")
    assert resumed.restore(best)
    assert resumed.values(best) == {"loss": 5, "F1": 0.5}
    save_best(resumed, 4)
    save_best(best_file(tmp_path, continues=True, checkpoint=tmp_path / "saved"), 3)
    assert models_in(tmp_path) == {"m.best.st": 3, "m.best.old-1.st": 5, "m.best.old-2.st": 1}
    assert models_in(tmp_path / "saved/peer-0/best") == {"model.safetensors": 3}


def test_the_last_model_of_a_killed_run_is_kept_once_and_replaces_nothing(tmp_path: Path) -> None:
    save_final(path := tmp_path / "m.st", 1)
    (tmp_path / ".m.st.last").write_bytes(content(2))
    for _ in range(2):
        LastModel(path).keep_as_earlier()
    assert models_in(tmp_path) == {"m.st": 1, "m.old-1.st": 2}
