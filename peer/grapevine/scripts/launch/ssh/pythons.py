"""The shell scripts that find a Python on a host, and start the agent or the installer with it."""

import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from grapevine.system.version import __version__

#: The minor versions of Python 3 that a host is searched for. The first is the oldest that Grapevine supports.
MINORS: Final = range(15, 20)
MISSING: Final = "grapevine missing"
#: This goes to the input of `sh`, so it needs no quoting for the user's shell. It is one command, which `sh` reads before it runs it.
SEARCH: Final = """{{
found= old=
attempt() {{
  [ -n "$1" ] && command -v "$1" >/dev/null || return 0
  if "$1" -c 'import sys; sys.exit(sys.version_info < (3, {oldest}))' </dev/null >/dev/null 2>&1; then
    found=${{found:-$(command -v "$1")}}
    "$1" {check} </dev/null >/dev/null 2>&1 && exec "$1" {start}
  else
    old=${{old:-"$(command -v "$1") is $("$1" -V </dev/null 2>&1 | head -n 1)"}}
  fi
}}
{attempts}
echo; echo "{missing}|$found|$old"; exit
}}
"""
#: Tries the interpreter of the `grapevine` command, then `python3`, also in login and interactive shells, which activate conda.
USUAL: Final = """
attempt "$(sed -n '1s/^#!//p' "$(command -v grapevine)" 2>/dev/null)"
attempt python3
for flag in -lc -ic; do
  attempt "$("${SHELL:-sh}" $flag 'command -v python3' </dev/null 2>/dev/null | tail -n 1)"
done
"""


class Search(NamedTuple):
    """A search for a suitable Python on a host.

    Attributes:
        pythons: The values of `--python`.
        lack: Error text for an interpreter that is new enough but fails the check: what it lacks, and the fix.
    """

    script: str
    pythons: Sequence[str]
    lack: str

    def explain(self, line: str) -> str:
        """Return the reason and the fix for the script's line that begins with MISSING."""
        found, _, old = line.strip().removeprefix(f"{MISSING}|").partition("|")
        if found:
            return f"its {found} lacks {self.lack}, or name another Python with --python"
        reason = f"its {old}" if old else f"it has no {' or '.join(self.pythons) or 'python3'}"
        return f"{reason}; install Python 3.{MINORS[0]} or newer there, or name its path with --python"


def agent_search(pythons: Sequence[str]) -> Search:
    """Return the search that starts the agent. Without `--python`, it first tries the local interpreter's path."""
    same = [sys.executable]
    with suppress(ValueError, RuntimeError):
        same.append(f"~/{Path(sys.executable).relative_to(Path.home())}")
    script = _script(
        pythons, same, "-P -c 'import grapevine.scripts.launch.ssh'", "-P -m grapevine.scripts.launch.ssh.agent"
    )
    return Search(
        script, pythons, f"Grapevine {__version__}; add --install, which makes or reuses an environment in its cache"
    )


def installer_search(pythons: Sequence[str], program: str) -> Search:
    """Return the search that starts the installer. Without `--python`, it prefers the local version, for which the pins exist."""
    start = f"-IB -c 'exec(open(3).read())' grapevine-installer 3<<'PROGRAM'\n{program}\nPROGRAM"
    script = _script(pythons, [f"python3.{sys.version_info.minor}"], "-I -c 'import json, venv, zlib'", start)
    return Search(script, pythons, "a part of the standard library; install all of Python there")


def _script(pythons: Sequence[str], first: Sequence[str], check: str, start: str) -> str:
    attempts = _attempts(pythons) or _attempts(first) + USUAL + _attempts([f"python3.{minor}" for minor in MINORS])
    return SEARCH.format(oldest=MINORS[0], check=check, start=start, attempts=attempts, missing=MISSING)


def _attempts(paths: Sequence[str]) -> str:
    quoted = (f'"$HOME"/{shlex.quote(path[2:])}' if path[:2] == "~/" else shlex.quote(path) for path in paths)
    return "\n".join(f"attempt {path}" for path in quoted)
