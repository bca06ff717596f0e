"""How the tests start a script whose loader is split."""

from __future__ import annotations

from typing import Final

#: The words after `grapevine`.
RUN: Final = ("run", "--split", "loader")
#: The lines with which a program gets the function `join`.
JOIN: Final = """
import functools

import grapevine

join = functools.partial(grapevine.join, split="loader")
"""
