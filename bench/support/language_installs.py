"""Installs the other contenders of bench/language_model.py into the folder `build`: torchft and hivemind."""

import subprocess
import sys
import sysconfig
from pathlib import Path

from support.results_page import ROOT

TORCHFT, HIVEMIND = "0.2.0", "1.1.12"
#: hivemind's 8-bit compression converts an array to an int, which NumPy 2.4 refuses.
PACKAGES = f"torchft=={TORCHFT}", f"hivemind=={HIVEMIND}", "numpy<2.4"


def rivals_python() -> Path:
    """Return the interpreter of a virtual environment with torchft and hivemind. It shares PyTorch with this environment."""
    folder = ROOT / "build" / f"torchft-{TORCHFT}-hivemind-{HIVEMIND}"
    python, marker = folder / "bin" / "python", folder / "installed"
    if not marker.exists():
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
        (packages,) = folder.glob("lib/python*/site-packages")
        (packages / "shared.pth").write_text(sysconfig.get_path("purelib"))
        subprocess.run([python, "-m", "pip", "install", "--quiet", "--no-warn-conflicts", *PACKAGES], check=True)
        marker.touch()
    return python
