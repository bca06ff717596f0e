"""Installs the other contenders of bench/language_model.py into the folder `build`: torchft and hivemind."""

import shutil
import subprocess
from importlib.metadata import version
from pathlib import Path

from support.results_page import ROOT

TORCHFT, HIVEMIND = "0.2.0", "1.1.12"
#: torchft has no wheel for a later Python.
PYTHON = "python3.13"
#: hivemind's 8-bit compression converts an array to an int, which NumPy 2.4 refuses. torchft imports `LoggingHandler`, which
#: OpenTelemetry has removed.
PACKAGES = f"torchft=={TORCHFT}", f"hivemind=={HIVEMIND}", "numpy<2.4", "opentelemetry-sdk<1.41"


def rivals_python() -> Path:
    """Return the interpreter of a virtual environment with torchft, hivemind, and this environment's version of PyTorch."""
    folder = ROOT / "build" / f"torchft-{TORCHFT}-hivemind-{HIVEMIND}"
    python, marker = folder / "bin" / "python", folder / "installed"
    if not marker.exists():
        if shutil.which(PYTHON) is None or subprocess.call([PYTHON, "-m", "venv", folder]):
            raise SystemExit(f"torchft {TORCHFT} needs {PYTHON} on the PATH, with its module venv")
        torch = f"torch=={version('torch').partition('+')[0]}"
        subprocess.run([python, "-m", "pip", "install", "--quiet", *PACKAGES, torch], check=True)
        marker.touch()
    return python
