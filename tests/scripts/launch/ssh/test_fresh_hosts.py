"""Three hosts that have only sshd and Python train after one command: `make test-clusters`."""

import re
import shlex
import subprocess
import sys
import sysconfig
import venv
from importlib.metadata import distribution
from pathlib import Path

import pytest
from support import slow_links

from grapevine.scripts.launch.ssh.install.pip_runs import name_of, site_of
from grapevine.scripts.launch.ssh.install.plan import make_plan
from tests.scripts.launch.ssh.lab import NAMES, ROOT, Expected, Lab, guide_commands, laboratory

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not slow_links.is_possible(), reason="needs root and iproute2"),
    pytest.mark.skipif(not Path("/usr/sbin/sshd").exists(), reason="needs the server of OpenSSH"),
]


def prepare_laptop(lab: Lab) -> None:
    """Give it an environment without the tools of the tests, and download the same versions into the project."""
    plan = make_plan(None, {}).message
    venv.create(own := lab.home("laptop") / "venv", symlinks=True)
    for name in {file.parts[0] for each in plan.needed for file in distribution(each).files or ()} - {".."}:
        (site_of(own) / name).symlink_to(Path(sysconfig.get_path("purelib"), name))
    (command := lab.folder / "bin/grapevine").write_text(f'#!/bin/sh\nexec {own}/bin/python -m grapevine "$@"\n')
    command.chmod(0o755)
    pins = [each for each in plan.pins if name_of(each) in plan.needed]
    subprocess.run(
        [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", lab.project / "wheels", *pins], check=True
    )


def start_fresh_hosts(lab: Lab) -> None:
    """Their Python has neither pip nor ensurepip, as on Debian. They do not see Grapevine. Bob and Carol share their cache."""
    system = Path(f"/usr/bin/python3.{sys.version_info.minor}")
    python = system if system.exists() else Path(sys.executable).resolve()
    program = "import os, site; print(os.path.dirname(os.__file__) + '/ensurepip', *site.getsitepackages(), sep='\\n')"
    hidden = [
        *subprocess.check_output([python, "-Ic", program], text=True).splitlines(),
        sys.prefix,
        str(ROOT / "peer"),
    ]
    lab.start_sshd(hidden=[each for each in hidden if Path(each).is_dir()])
    for name in NAMES[1:]:
        (lab.home(name) / ".bashrc").write_text(f"PATH={shlex.quote(str(python.parent))}:/usr/bin:/bin\n")
    (lab.home("bob") / ".cache").mkdir()
    (lab.home("carol") / ".cache").symlink_to(lab.home("bob") / ".cache")


def test_fresh_hosts_train_after_the_command_of_the_guide(tmp_path_factory: pytest.TempPathFactory) -> None:
    expected = Expected(tmp_path_factory.mktemp("python"))
    with laboratory(tmp_path_factory.mktemp("lab")) as lab:
        try:
            prepare_laptop(lab)
            start_fresh_hosts(lab)
            lab.start(f"ssh alice python3.{sys.version_info.minor} -m pip").finish(1)
            assert "; add --install" in lab.start("grapevine run --hosts alice train.py").finish(2).err

            command = guide_commands("PIP_FIND_LINKS").splitlines()[-1]
            run = lab.start(command.replace("train.py", "--min-peers 3 train.py --epochs 3"))
            run.process.wait()
            expected.check(run.finish(), lab.project)
            assert "3 peers: " in run.err
            assert len(re.findall(r"installing \d+ packages in", run.err)) == 2, run.err
            assert re.search(r"\d+ of \d+ packages", run.err)
            assert {path.name for path in lab.home("alice").glob("*/*")} == {"grapevine-environments"}
            assert not any(lab.processes(name, "grapevine") for name in NAMES)
        finally:  # pytest keeps its folders, and these have gigabytes
            subprocess.run(["rm", "-rf", lab.project / "wheels", *lab.folder.glob("*/.cache")], check=False)
