"""Tests that the installer needs nothing that a fresh host lacks."""

import re
import sys
from importlib import resources

from grapevine.scripts.checkpoints import script_checkpoints
from grapevine.scripts.launch.ssh import transfer
from grapevine.scripts.launch.ssh.install.client import MODULES


def test_each_module_imports_only_the_standard_library_and_earlier_modules() -> None:
    sent: set[str] = set()
    for name in MODULES:
        source = resources.files("grapevine").joinpath(f"{name.replace('.', '/')}.py").read_text()
        for imported in re.findall(r"^(?:from|import) ([\w.]+)(?: import |$)", source, re.MULTILINE):
            assert imported in sent or imported.partition(".")[0] in sys.stdlib_module_names, name
        sent.add(f"grapevine.{name}")


def test_the_transfer_knows_the_suffix_of_the_log() -> None:
    assert transfer.LOG_SUFFIX == script_checkpoints.LOG_SUFFIX
