"""Tests `--install` with the real pip and tiny packages. Instead of ssh, a shell runs on this machine with another home folder."""

import asyncio
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from importlib.metadata import distributions
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zipfile import ZipFile

import pytest

from grapevine.scripts.launch.ssh.connection import Lost, Unusable
from grapevine.scripts.launch.ssh.install.client import Installations
from grapevine.scripts.launch.ssh.install.plan import make_plan
from grapevine.scripts.launch.ssh.messages import ROOT
from grapevine.system.exit_codes import ConfigError

pytestmark = [pytest.mark.scripts, pytest.mark.timeout(600)]


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


class World:
    """site: the packages of the launcher. index: the host's folder of wheels. shown: the lines for the user."""

    def __init__(self, folder: Path) -> None:
        self.site, self.index, self.home = folder / "site-packages", folder / "index", folder / "home"
        self.index.mkdir()
        self.shown: list[str] = []
        self.variables: dict[str, str] = {}
        self.source = write(folder / "clone/src/vine/__init__.py", "value = 'first'")
        self.add("heavy", "1")
        self.publish("heavy", "1")
        self.publish("heavy", "2")
        self.add_editable("grapevine_train", folder / "clone", "heavy", "rare; extra == 'more'")

    def _files(self, name: str, version: str, *requires: str) -> dict[str, str]:
        info = f"{name}-{version}.dist-info"
        return {
            f"{name}.py": f"value = {version!r}\ndef main(): import vine; print(vine.value)",
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
            + "Provides-Extra: runtime\n"
            + "".join(f"Requires-Dist: {each}\n" for each in requires),
            f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
            f"{info}/RECORD": f"{name}.py,,\n",
        }

    def publish(self, name: str, version: str, *requires: str) -> Path:
        with ZipFile(path := self.index / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
            for each in self._files(name, version, *requires).items():
                wheel.writestr(*each)
        return path

    def add(self, name: str, version: str, *requires: str, **origin: object) -> Path:
        for file, text in self._files(name, version, *requires).items():
            write(self.site / file, text)
        return write(self.site / f"{name}-{version}.dist-info/direct_url.json", json.dumps(origin)).parent

    def add_editable(self, name: str, project: Path, *requires: str) -> None:
        info = self.add(name, "1", *requires, url=project.as_uri(), dir_info={"editable": True})
        write(info / "RECORD", f"{name}.pth,,\n")
        write(self.site / f"{name}.pth", str(project / "src"))

    async def install(self, requirements: str | None = None, python: str = sys.executable) -> str:
        file = None if requirements is None else write(Path("requirements.txt"), requirements)
        terminal: Any = SimpleNamespace(notify=self.shown.append, log=lambda *_: None)
        return await Installations(make_plan(file, self.variables), [python], terminal).prepare("alice")

    def count(self, text: str) -> int:
        return sum(text in line for line in self.shown)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    made = World(tmp_path)
    elsewhere = f"[install]\nuser = true\ntarget = {made.home}/target\n"
    write(made.home / ".config/pip/pip.conf", f"[global]\nno-index = true\nfind-links = {made.index}\n{elsewhere}")
    write(tmp_path / "bin/ssh", f"#!/bin/sh\ncd {made.home}; exec env -i HOME={made.home} PATH=/usr/bin:/bin sh\n")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    monkeypatch.setattr(
        "grapevine.scripts.launch.ssh.install.plan.distributions", lambda: distributions(path=[str(made.site)])
    )
    monkeypatch.chdir(tmp_path)
    return made


def output(*words: str | Path) -> list[str]:
    return subprocess.check_output(words, text=True).split()


def values(python: str, *modules: str) -> list[str]:
    return output(python, "-Ic", f"for name in {modules}: print(__import__(name).value)")


@pytest.mark.nightly
async def test_hosts_with_one_home_install_once_and_a_changed_source_needs_no_index(world: World) -> None:
    (first,) = {*await asyncio.gather(*(world.install() for _ in range(3)))}
    assert world.count("installing") == 1
    shutil.rmtree(world.index)
    world.shown.clear()
    assert await world.install() == first
    assert not world.shown
    write(world.source, "value = 'second'")
    second = await world.install()
    assert values(first, "heavy", "vine") == ["1", "first"]
    assert values(second, "heavy", "vine") == ["1", "second"]
    assert output(Path(second).with_name("heavy")) == ["second"]
    assert {path.name for path in world.home.glob("*/*")} == {"pip", "grapevine-environments"}


@pytest.mark.nightly
async def test_a_changed_environment_installs_only_the_difference(world: World) -> None:
    world.add("rare", "1")
    world.publish("rare", "1")
    first = await world.install()
    shutil.rmtree(world.site / "rare-1.dist-info")
    world.add("rare", "2")
    world.variables["PIP_FIND_LINKS"] = "wheels"
    with pytest.raises(ConfigError, match="no folder wheels"):
        await world.install()
    os.mkdir("wheels")
    shutil.move(world.publish("rare", "2"), "wheels")
    os.symlink("can't be sent", "wheels/heavy-1-py3-none-any.whl")
    shutil.rmtree(world.index)
    second = await world.install()
    assert values(first, "heavy", "rare") == ["1", "1"]
    shutil.rmtree(Path(first).parents[2])
    assert values(second, "heavy", "rare") == ["1", "2"]
    assert output(Path(second).with_name("heavy")) == ["first"]


async def test_each_kind_of_package_arrives(world: World, tmp_path: Path) -> None:
    shutil.rmtree(world.site / "grapevine_train-1.dist-info")
    world.add("grapevine_train", "3")  # from a wheel
    world.add("cloned", "4", url="file:///gone", vcs_info={"vcs": "git"})
    write(world.add("snake", "5", url="file:///build", dir_info={}) / "INSTALLER", "conda")
    write(world.site / "snake.py", "import only_in_conda")
    world.publish("snake", "5", "heavy>1")
    world.add("exact", "6+cpu")
    world.publish("exact", "6+cpu")
    world.publish("exact", "6+gpu")
    world.add("flame", "7+cpu")
    world.publish("flame", "7", "driver; os_name == 'posix'", "windows; os_name == 'nt'")
    world.publish("driver", "8")
    world.add_editable("project", tmp_path / "project")
    for name, text in {
        "__init__.py": "from ._version import *",
        "_version.py": "value = 9",
        "keys.py": "",
        "token": "",
        ".gitignore": "token\nkeys.py\n_version.py",
    }.items():
        write(tmp_path / "project/src/mine" / name, text)
    found = values(
        await world.install(), "heavy", "grapevine_train", "cloned", "snake", "exact", "flame", "driver", "mine"
    )
    assert found == ["1", "3", "4", "5", "6+cpu", "7", "8", "9"]
    assert world.count("did not get flame==7+cpu, so the host has flame==7")
    assert not world.count("can't")
    assert not [*world.home.rglob("token"), *world.home.rglob("keys.py")]


async def test_another_build_gets_its_own_dependencies(world: World) -> None:
    world.add("flame", "7+cu12")
    world.add("toolkit", "12")
    world.publish("toolkit", "12")
    world.publish("flame", "7", "toolkit[runtime]==13; os_name == 'posix'")
    world.publish("toolkit", "13", "runtime; extra == 'runtime'")
    world.publish("runtime", "13")
    assert values(await world.install(), "flame", "toolkit", "runtime") == ["7", "13", "13"]


@pytest.mark.nightly
async def test_an_editable_project_stays_the_code_of_the_user(world: World, tmp_path: Path) -> None:
    world.add_editable("project", Path.cwd())
    source = write(Path.cwd() / "src/mine.py", "value = __file__")
    copy = write(Path(f"{tmp_path}/copy{source}"), source.read_text())
    python = await world.install()
    assert "site-packages" not in values(python, "mine")[0]
    assert output("env", f"{ROOT}={tmp_path}/copy", python, "-Ic", "import mine; print(mine.value)") == [str(copy)]


@pytest.mark.nightly
async def test_a_package_that_fails_is_named_and_tried_again(world: World) -> None:
    world.add("rare", "1")
    write(world.index / "heavy-1-py3-none-any.whl", "damaged")
    with pytest.raises(Unusable, match=r"(?s)can't install heavy==1 .*--requirements.*invalid"):
        await world.install()
    world.publish("heavy", "1")
    assert values(await world.install(), "heavy") == ["1"]
    assert world.count("can't install rare==1, so the script runs without it") == 1
    os.mkdir(folder := "wheels")
    world.variables["PIP_FIND_LINKS"] = folder
    shutil.move(world.publish("rare", "1"), folder)
    assert values(await world.install(), "rare") == ["1"]


@pytest.mark.parametrize("end", ["ctrl-C", "crash"])
@pytest.mark.nightly
async def test_an_interrupted_installation_is_not_used(end: str, world: World, tmp_path: Path) -> None:
    """The build of a package reports its process group, which is that of pip, and then hangs."""
    world.add("slow", "1")
    write(
        tmp_path / "slow/pyproject.toml", "[build-system]\nrequires = []\nbuild-backend = 'hang'\nbackend-path = ['.']"
    )
    write(tmp_path / "slow/hang.py", f"import os, time; os.mkdir(f'{tmp_path}/pip.{{os.getpgrp()}}'); time.sleep(600)")
    with tarfile.open(world.index / "slow-1.tar.gz", "w:gz") as archive:
        archive.add("slow")
    installing = asyncio.create_task(world.install())
    while not (found := [name for name in os.listdir() if name.startswith("pip.")]):
        assert not installing.done(), world.shown
        await asyncio.sleep(0.05)
    pip = int(found[0].removeprefix("pip."))
    if end == "crash":
        os.kill(int(output("cat", f"/proc/{pip}/stat")[3]), signal.SIGKILL)
        os.killpg(pip, signal.SIGKILL)
    else:
        installing.cancel()
    with pytest.raises(Lost if end == "crash" else asyncio.CancelledError):
        await installing
    assert any(world.home.rglob("pyvenv.cfg")) == (end == "crash")
    world.publish("slow", "1")
    assert values(await world.install(), "slow", "heavy") == ["1", "1"]
    assert not [*world.home.rglob("*.tmp")]


@pytest.mark.nightly
async def test_a_requirements_file_brings_what_it_names(world: World, tmp_path: Path) -> None:
    world.add("unwanted", "1")
    world.publish("rare", "3")
    world.publish("rare", "4")
    write(tmp_path / "more/versions.txt", "rare<4")
    write(tmp_path / "more/list.txt", "--constraint=versions.txt\n-f .\nlinked  # a comment")
    shutil.move(world.publish("linked", "5"), "more")
    archive = shutil.move(world.publish("archive", "6"), ".")
    digest = hashlib.sha256(world.publish("hashed", "7").read_bytes()).hexdigest()
    python = await world.install(
        f"-r more/list.txt\n-e ./clone[more]\n{archive}\nhashed==7 \\\n  --hash=sha256:{digest}"
    )
    assert values(python, "vine", "heavy", "rare", "linked", "archive", "hashed") == ["first", "2", "3", "5", "6", "7"]
    assert not world.count("unwanted")
    with pytest.raises(Unusable, match="No matching distribution found for absent"):
        await world.install("grapevine-train==1\nabsent")
    with pytest.raises(Unusable, match="hashed==7"):
        await world.install(f"hashed==7 --hash=sha256:{'0' * 64}")
    with pytest.raises(ConfigError, match="pip install -e more"):
        await world.install("-e ./more")
    with pytest.raises(ConfigError, match="includes itself"):
        await world.install("-r requirements.txt")


@pytest.mark.nightly
async def test_an_old_python_and_a_cache_without_room_are_named(world: World, tmp_path: Path) -> None:
    old = write(tmp_path / "old", '#!/bin/sh\n[ "$1" = -V ] && echo Python 3.11.2')
    with pytest.raises(Unusable, match=r"old is Python 3\.11\.2; install Python 3\.15 or newer"):
        await world.install(python=str(old))
    write(world.home / ".cache")
    with pytest.raises(Unusable, match=r"can't create its environment: .*XDG_CACHE_HOME"):
        await world.install()
