"""The files of `grapevine run --checkpoint`: no kill, full disk or damage loses more than the newest one."""

import errno
import os
import random
import sys
from pathlib import Path
from types import ModuleType

import pytest
from rich.console import Console

from grapevine.monitoring.terminal.console import Reporter
from grapevine.scripts.checkpoints import script_checkpoints as files
from grapevine.scripts.export import checkpoints_in, newest_state
from grapevine.scripts.runtime.recovery.sources import SourceDigests
from grapevine.system.exit_codes import ConfigError

MESSAGES = b"encoded messages"


def write(folder: Path, steps: int) -> Path:
    header = files.Header((steps, 2), (steps, 1), steps, 5, ["train.py"], {})
    return files.write(folder, header, MESSAGES, memoryview(b"state %d" % steps))


def newest(folder: Path) -> files.Checkpoint:
    found = files.read_newest(folder, lambda sentence: None)
    assert found is not None
    return found


def test_the_two_newest_checkpoints_stay(tmp_path: Path) -> None:
    paths = [write(tmp_path, steps) for steps in (9, 10, 200)]
    assert sorted(tmp_path.iterdir()) == paths[1:]
    found = newest(tmp_path)
    assert (found.header.position, bytes(found.log), bytes(found.state)) == ((200, 2), MESSAGES, b"state 200")


@pytest.mark.slow
def test_any_damage_leads_to_the_older_checkpoint(tmp_path: Path) -> None:
    write(tmp_path, 1)
    content, chance = (path := write(tmp_path, 2)).read_bytes(), random.Random(0)
    for place in range(len(content)):
        flipped = content[:place] + bytes([content[place] ^ 1 << chance.randrange(8)]) + content[place + 1 :]
        for damaged in (content[:place], flipped):
            path.write_bytes(damaged)
            assert newest(tmp_path).header.steps == 1
            assert path.with_suffix(".damaged").read_bytes() == damaged


def test_only_damaged_checkpoints_are_an_error_and_stay(tmp_path: Path) -> None:
    (path := write(tmp_path, 1)).write_bytes(b"")
    with pytest.raises(ConfigError, match="there is no intact checkpoint"):
        newest(tmp_path)
    assert path.exists()


def test_a_later_format_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(files, "FORMAT", 99)
        write(tmp_path, 1)
    with pytest.raises(ConfigError, match=r"has format 99, .* update Grapevine"):
        newest(tmp_path)


def test_a_full_disk_keeps_the_old_files_and_leaves_no_new_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    old = [write(tmp_path, 1), write(tmp_path, 2)]
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"):
        write(tmp_path, 3)
    assert sorted(tmp_path.iterdir()) == old


def test_the_file_of_a_killed_save_is_not_read_and_later_deleted(tmp_path: Path) -> None:
    write(tmp_path, 1)
    (left := tmp_path / "script-ab.partial").write_bytes(files.MAGIC)
    assert newest(tmp_path).header.steps == 1
    write(tmp_path, 2)
    assert left.exists()  # another machine may be writing it
    os.utime(left, (0, 0))
    write(tmp_path, 3)
    assert not left.exists()


@pytest.mark.parametrize(("digest", "exported"), [("same", b"final"), ("edited", b"newer")])
def test_export_skips_the_final_weights_of_an_earlier_script(tmp_path: Path, digest: str, exported: bytes) -> None:
    header = files.Header((9, 2), (9, 1), 9, 5, ["train.py"], {"train.py": "same"})
    os.utime(files.write(tmp_path, header, None, memoryview(b"final")), (0, 0))
    files.write(tmp_path, header._replace(position=(3, 2), sources={"train.py": digest}), b"", memoryview(b"newer"))
    assert newest_state(checkpoints_in([tmp_path]), Reporter(Console())) == exported


@pytest.mark.slow
def test_the_modules_in_a_config_map_have_the_same_path_in_each_pod(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (real := tmp_path / "..2026_01_02").mkdir()
    for module, name in (("__main__", "train.py"), ("helper", "helper.py")):
        (real / name).touch()
        (tmp_path / name).symlink_to(real / name)
        path = (tmp_path if module == "__main__" else real) / name  # Python imports from the real folder of the script
        monkeypatch.setitem(sys.modules, module, ModuleType(module))
        sys.modules[module].__file__ = str(path)
    monkeypatch.chdir(tmp_path)
    (sources := SourceDigests(["train.py"])).update()
    assert {*sources.digests} == {"train.py", "helper.py"}


@pytest.mark.slow
def test_a_configuration_outside_the_folder_is_a_source(tmp_path: Path) -> None:
    (path := tmp_path / "run.yaml").touch()
    (sources := SourceDigests(["absent.py", f"--config={path}"])).update()
    assert str(path) in sources.digests
