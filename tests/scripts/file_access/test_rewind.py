"""Tests that a script which resumes from its own checkpoint rejoins its run, and that the newest checkpoint survives this."""

import glob
import os
import re
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file, save_file

from grapevine.scripts.launch.folders.private_copy import PrivateCopy, save_start
from grapevine.scripts.runtime.file_access.journal import EVENTS
from grapevine.scripts.runtime.file_access.policy import paused
from grapevine.scripts.system.mirror import PREFIX
from tests.ports import free_address
from tests.scripts.file_access.peers import Peer
from tests.scripts.machines import Start
from tests.scripts.programs.open_end import OpenEnd


def in_place(epoch: int) -> None:
    torch.save(epoch, "last.pt")


def renamed(epoch: int) -> None:
    with open("last.tmp", "wb") as file:
        torch.save(epoch, file)
    os.replace("last.tmp", "last.pt")


def rotated(epoch: int) -> None:
    if os.path.exists("last.pt"):
        os.rename("last.pt", "previous.pt")
    in_place(epoch)


def through_temporary_file(epoch: int) -> None:
    with tempfile.NamedTemporaryFile(delete=False) as file:
        torch.save(epoch, file)
    shutil.move(file.name, "last.pt")


def numbered(epoch: int) -> None:
    os.makedirs("out", exist_ok=True)
    torch.save(epoch, f"out/{epoch}.pt")


def pruned_by_name(epoch: int) -> None:
    numbered(epoch)
    if epoch > 1:
        os.remove(f"out/{epoch - 1}.pt")


def pruned_by_glob(epoch: int) -> None:
    numbered(epoch)
    for old in sorted(Path("out").glob("*.pt"))[:-1]:
        old.unlink()


def pruned_by_scandir(epoch: int) -> None:
    numbered(epoch)
    with os.scandir("out") as entries:
        for old in sorted(each.path for each in entries)[:-1]:
            os.remove(old)


def linked(epoch: int) -> None:
    pruned_by_name(epoch)
    Path("last.pt").unlink(missing_ok=True)
    os.symlink(f"out/{epoch}.pt", "last.pt")


def with_pointer(epoch: int) -> None:
    pruned_by_name(epoch)
    Path("latest").write_text(f"out/{epoch}.pt")


def in_folder(epoch: int, staging: str = "") -> None:
    os.makedirs(folder := staging or f"out/{epoch}")
    save_file({"epoch": torch.tensor(epoch)}, f"{folder}/model.safetensors")
    Path(folder, "state.json").write_text(str(epoch))
    if staging:
        os.rename(staging, f"out/{epoch}")
    for old in sorted(os.listdir("out"))[:-1]:
        shutil.rmtree(f"out/{old}")


def pruned_file_by_file(epoch: int) -> None:
    os.makedirs(f"out/{epoch}")
    save_file({"epoch": torch.tensor(epoch)}, f"out/{epoch}/model.safetensors")
    Path(f"out/{epoch}/state.json").write_text(str(epoch))
    if epoch > 1:
        os.remove(f"out/{epoch - 1}/model.safetensors")
        os.remove(f"out/{epoch - 1}/state.json")
        os.rmdir(f"out/{epoch - 1}")


def load_last() -> int:
    return int(torch.load("last.pt")) if os.path.exists("last.pt") else 0


def load_numbered() -> int:
    return int(torch.load(max(found))) if (found := glob.glob("out/*.pt")) else 0


def load_pointer() -> int:
    return int(torch.load(Path("latest").read_text())) if Path("latest").is_file() else 0


def load_folder() -> int:
    if not os.path.isdir("out"):
        return 0
    folder = max(each for each in Path("out").iterdir() if each.is_dir())
    epoch = int(load_file(folder / "model.safetensors")["epoch"])
    assert (folder / "state.json").read_text() == str(epoch)
    return epoch


class Style(NamedTuple):
    save: Callable[[int], None]
    resume: Callable[[], int]


STYLES: Final = {
    **{save.__name__: Style(save, load_last) for save in (in_place, renamed, rotated, through_temporary_file, linked)},
    **{save.__name__: Style(save, load_numbered) for save in (numbered, pruned_by_name, pruned_by_glob)},
    "pruned_by_scandir": Style(pruned_by_scandir, load_numbered),
    "with_pointer": Style(with_pointer, load_pointer),
    "pruned_file_by_file": Style(pruned_file_by_file, load_folder),
    "in_folder": Style(in_folder, load_folder),
    "in_renamed_folder": Style(lambda epoch: in_folder(epoch, "out/staging"), load_folder),
}


@pytest.mark.parametrize("is_up_to_date", [True, False], ids=["replay", "fast-forward"])
@pytest.mark.parametrize("start", [0, 1], ids=["new", "resumed"])
@pytest.mark.parametrize("style", STYLES)
@pytest.mark.slow
def test_a_restart_begins_like_the_run_and_keeps_the_newest_checkpoint(
    style: str, start: int, is_up_to_date: bool
) -> None:
    save, resume = STYLES[style]
    if start:
        save(start)
    with Peer() as peer:
        peer.train(save, resume() + 1, 4)
    for killed_at in (start + 1, 6):
        with Peer() as peer:
            assert resume() == start
            if not is_up_to_date:
                peer.start_fast_forward()
            peer.train(save, start + 1, killed_at)
        assert resume() == (max(4, killed_at) if is_up_to_date else 4)
    with Peer() as peer:
        assert resume() == start
        if not is_up_to_date:
            peer.start_fast_forward()
        peer.train(save, start + 1, 7)
        peer.train(save, 8, 9, catches_up=True)
        peer.finish()
    assert resume() == 9
    assert len(glob.glob("out/*")) <= 1 or style == "numbered"


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.slow
def test_a_peer_that_falls_behind_keeps_its_newest_checkpoint_until_it_has_a_newer_one(style: str) -> None:
    save, resume = STYLES[style]
    with Peer() as peer:
        peer.train(save, 1, 2)
        peer.start_fast_forward()
        peer.train(save, 3, 4)
        peer.train(save, 5, 6, catches_up=True)
        assert resume() == 6
        with paused():
            assert len(os.listdir("out") if os.path.isdir("out") else ()) <= 1 or style == "numbered"
        peer.start_fast_forward()
        peer.train(save, 7, 8)
    with Peer("after all peers have stopped"):
        assert resume() == 6


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_small_binary_file_does_not_replace_the_newest_checkpoint(is_restarted: bool) -> None:
    if is_restarted:
        with Peer() as peer:
            peer.train(pruned_by_glob, 1, 2)
    with Peer() as peer:
        peer.train(pruned_by_name, 1, 2)
        peer.start_fast_forward()
        peer.train(pruned_by_name, 3, 4)
        peer.train(lambda _: Path("loss.png").write_bytes(b"\0" * 100), 5, 6, catches_up=True)
        peer.finish()
    assert load_numbered() == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_complete", [True, False])
def test_a_best_model_from_before_the_restart_is_used_if_it_is_complete(is_complete: bool) -> None:
    with Peer() as peer:
        peer.train(lambda _: torch.save("right", "best.pt"), 1, 1)
        if is_complete:
            peer.train(in_place, 2, 2)
    with Peer() as peer:
        peer.start_fast_forward()
        peer.train(lambda _: torch.save("wrong", "best.pt"), 1, 1)
        peer.step(catches_up=True)
        assert (torch.load("best.pt"), not peer.stale_reads) == (("right", True) if is_complete else ("wrong", False))


def test_downloaded_data_stay_visible_and_a_new_run_replaces_the_journal() -> None:
    with Peer() as peer:
        Path("data.bin").write_bytes(bytes(1 << 20))
        peer.train(in_place, 1, 2)
    with next(Path(".journal").rglob(EVENTS)).open("a") as events:
        events.write('\n["sav')
    with Peer():
        assert glob.glob("*") == ["data.bin"]
    with Peer("second") as peer:
        peer.train(in_place, load_last() + 1, 4)
    with Peer("second"):
        assert load_last() == 2
    assert [name.split(".")[0] for name in os.listdir(".journal")] == ["second"]


def test_the_script_saves_also_if_the_journal_cannot_be_written(capfd: pytest.CaptureFixture[str]) -> None:
    Path(".journal").touch()
    with Peer() as peer:
        peer.train(in_place, 1, 2)
    assert load_last() == 2
    assert capfd.readouterr().err.count("can't rejoin after a restart") == 1


@pytest.mark.parametrize(("start", "killed_at"), [(0, 0), (0, 2), (1, 1), (1, 2)])
@pytest.mark.parametrize("style", ["renamed", "pruned_by_glob", "in_folder"])
@pytest.mark.slow
def test_files_from_a_takeover_are_rewound(
    style: str, start: int, killed_at: int, tmp_path_factory: pytest.TempPathFactory
) -> None:
    save, resume = STYLES[style]
    if start:
        save(start)
    temporary = tmp_path_factory.mktemp(PREFIX)
    save_start([], temporary / "start.tar")
    copy = PrivateCopy(temporary / "0", temporary / "start.tar")
    with Peer() as peer:
        peer.train(save, resume() + 1, killed_at)
    with Peer(copy=copy) as standby:
        standby.train(save, resume() + 1, 6)
    copy.publish((), has_ended=True)
    with Peer() as peer:
        assert resume() == start
        peer.train(save, start + 1, 4)
    assert resume() == 6


@pytest.mark.slow
@pytest.mark.parametrize("killed_at", [3, 6])
def test_a_restarted_peer_saves_again_after_its_newest_checkpoint(killed_at: int) -> None:
    with Peer() as peer:
        peer.train(in_place, 1, 4)
    with Peer() as peer:
        peer.train(in_place, 1, 1)
        peer.train(in_place, 2, killed_at)
    assert load_last() == max(4, killed_at)


def test_a_new_run_sees_weights_that_the_user_has_copied_into_an_incomplete_folder() -> None:
    with Peer() as peer:
        peer.start_fast_forward()
        peer.train(in_folder, 1, 1)
        peer.step(catches_up=True)
    save_file({"epoch": torch.tensor(1)}, "out/1/model.safetensors")
    Path("out/1/state.json").write_text("1")
    with Peer("second"):
        assert load_folder() == 1


def test_a_delayed_deletion_spares_a_file_that_native_code_has_written_since() -> None:
    with Peer() as peer:
        peer.train(numbered, 1, 2)
        peer.start_fast_forward()
        peer.train(pruned_by_glob, 3, 3)
        peer.train(pruned_by_glob, 4, 4, catches_up=True)
        with paused():
            os.truncate("out/1.pt", 1)
        peer.finish()
    assert sorted(os.listdir("out")) == ["1.pt", "4.pt"]


def test_an_open_log_continues_if_it_is_on_another_file_system(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError))
    for last in (2, 4):
        with Peer() as peer:
            peer.train(in_place, 1, 1)
            with open("log.txt", "w") as log:
                for epoch in range(2, last + 1):
                    peer.train(in_place, epoch, epoch)
                    print(epoch, file=log, flush=True)
    assert Path("log.txt").read_text() == "2\n3\n4\n"


def test_the_script_can_copy_a_link() -> None:
    os.symlink("1.pt", "last.pt")
    with Peer():
        shutil.copy2("last.pt", "best.pt", follow_symlinks=False)
    assert os.readlink("best.pt") == "1.pt"


#: It does not save its random generator, so its result shows from which step it has resumed.
RESUMING: Final = """
import os, time, torch
from tests.scripts.programs import open_end

torch.manual_seed(0)
model, step = torch.nn.Linear(4, 1), 0
model.register_forward_pre_hook(lambda _, inputs: time.sleep(float(os.environ.get("PAUSE", 0.004)) * len(inputs[0])))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if os.path.exists("last.pt"):
    weights, step = torch.load("last.pt")
    model.load_state_dict(weights)
print("begins at", step)
while not open_end.has_ended(step):
    optimizer.zero_grad()
    (model(torch.randn(16, 4)) - torch.randn(16, 1)).square().mean().backward()
    optimizer.step()
    step += 1
    torch.save((model.state_dict(), step), "last.tmp")
    os.replace("last.tmp", "last.pt")
    print("saved", step)
    open_end.reach(step)
"""


def resumable_folders(*names: str) -> list[Path]:
    weights = torch.nn.Linear(4, 1).state_dict()
    for name in names:
        os.mkdir(name)
        Path(name, "train.py").write_text(RESUMING)
        torch.save((weights, 100), f"{name}/last.pt")
    return [Path(name).absolute() for name in names]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("options", [(), ("--checkpoint", "saved", "--local", "2")], ids=["plain", "checkpoint"])
@pytest.mark.nightly
def test_the_first_host_rejoins(options: tuple[str, ...], machine: Start, open_end: OpenEnd) -> None:
    home, other, alone = resumable_folders("a", "b", "alone")
    words = "run", "--metrics-port", "-1", "--join", free_address(), *options, "train.py"
    first = machine(*words, folder=home)
    first.wait_for("as peer")
    second = machine(*words, folder=other)
    first.wait_for("^saved", count=3)
    second.wait_for(f"^saved {torch.load(home / 'last.pt')[1] + 5}")
    while torch.load(other / "last.pt")[1] == 100:  # until it has the right weights
        second.wait_for_more("^saved", 1)
    first.kill()
    newest = torch.load(home / "last.pt")[1]
    first = machine(*words, folder=home)
    assert first.wait_for(r"begins at \d+") == "begins at 100"
    while (step := torch.load(home / "last.pt")[1]) == newest:
        first.wait_for_more("^saved", 1)
    assert step > newest
    open_end.end()
    assert not re.search("left the cluster|Traceback", first.finish() + second.finish())
    machine("train.py", folder=alone, PAUSE="0").finish()
    torch.testing.assert_close(torch.load(home / "last.pt"), torch.load(alone / "last.pt"))
    assert not [*home.glob(".grapevine*")]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_all_peers_restart(has_checkpoint: bool, machine: Start, open_end: OpenEnd) -> None:
    """The run continues from the checkpoint of Grapevine if there is one, and otherwise from that of the script."""
    home, alone = resumable_folders("a", "alone")
    options = "--checkpoint", "saved", "--checkpoint-every", "0.2" if has_checkpoint else "3000"
    words = "run", "--metrics-port", "-1", "--local", "1", *options, "train.py"
    first = machine(*words, folder=home)
    if has_checkpoint:
        first.wait_until(lambda: any(home.glob("saved/script-*.ckpt")), "a checkpoint")
    with first.held(103):
        first.kill()
    if not has_checkpoint:
        shutil.copy(home / "last.pt", alone)
    newest = torch.load(home / "last.pt")[1]
    again = machine(*words, folder=home)
    again.wait_for_step(newest + 3)
    open_end.end()
    again.finish()
    machine("train.py", folder=alone, PAUSE="0").finish()
    torch.testing.assert_close(torch.load(home / "last.pt"), torch.load(alone / "last.pt"))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.nightly
def test_a_gossip_peer_rejoins_without_a_checkpoint_of_grapevine(machine: Start, open_end: OpenEnd) -> None:
    home, other = resumable_folders("a", "b")
    words = f"run --metrics-port -1 --join {free_address()} --algorithm dpsgd --peers 2 train.py".split()
    first = machine(*words, folder=other)
    first.wait_for("grapevine: ")
    second = machine(*words, folder=home)
    second.wait_for_step(120)
    second.kill()
    newest = torch.load(home / "last.pt")[1]
    second = machine(*words, folder=home)
    second.wait_for("begins at 100")
    first.wait_until(lambda: torch.load(home / "last.pt")[1] > newest, "a newer checkpoint")
    open_end.end()
    first.finish()
    assert re.findall(r"begins at (\d+)", second.finish()) == [str(newest), "100"]
    assert torch.load(home / "last.pt")[1] == torch.load(other / "last.pt")[1]
