"""How the tests start a script whose loader is split."""

from pathlib import Path
from typing import Final

#: The words after `grapevine`.
RUN: Final = ("run", "--split", "loader")
#: A program that takes the place of `grapevine` if the test needs all machines in all steps.
PATIENT: Final = str(Path(__file__).with_name("patient.py"))
#: The lines with which a program gets the function `join`.
JOIN: Final = """
import functools

import grapevine

join = functools.partial(grapevine.join, split="loader")
"""
