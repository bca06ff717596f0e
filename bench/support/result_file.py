"""A file that keeps the finished runs of a benchmark, so that the benchmark can continue after an interruption."""

import json
import subprocess
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context
from pathlib import Path
from typing import Any


class ResultFile:
    """Stores the finished runs of a benchmark. The file is replaced atomically after each run.

    The constructor exits with an error message if the file contains runs with different settings.

    Attributes:
        runs: The results, by run key.
    """

    def __init__(self, path: Path, settings: dict[str, Any]) -> None:
        self.runs: dict[str, dict[str, Any]] = {}
        self._path, self._settings, self._lock = path, settings, threading.Lock()
        self._commits: list[str] = []
        path.parent.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            return
        content = json.loads(path.read_text())
        different = {name: old for name, old in content["settings"].items() if settings.get(name, old) != old}
        if different:
            raise SystemExit(
                f"{path} has runs with different settings ({different}): use these, or choose another --out"
            )
        self.runs, self._commits = content["runs"], content.get("commits", [])

    def add(self, key: str, run: dict[str, Any]) -> None:
        """Add a finished run and write the file."""
        with self._lock:
            self.runs[key] = run
            if (now := commit()) not in self._commits:
                self._commits.append(now)
            partial = self._path.with_suffix(".partial")
            partial.write_text(self._text())
            partial.replace(self._path)

    def complete(
        self,
        runs: Mapping[str, tuple[Callable[..., dict[str, Any]], tuple[Any, ...]]],
        processes: int,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        """Execute the missing runs in parallel processes.

        Args:
            runs: For each run, its key in the file and a function with its arguments.
            prepare: Called once in each process.
        """
        with ProcessPoolExecutor(processes, mp_context=get_context("spawn"), initializer=prepare) as pool:
            futures = {
                pool.submit(run, *arguments): key for key, (run, arguments) in runs.items() if key not in self.runs
            }
            for future in as_completed(futures):
                self.add(futures[future], future.result())
                print(f"{futures[future]}: {future.result()}", flush=True)

    def _text(self) -> str:
        """Return the new content of the file: JSON with one line for each run."""
        runs = ",\n".join(f"  {json.dumps(key)}: {json.dumps(run)}" for key, run in self.runs.items())
        head = f' "settings": {json.dumps(self._settings)},\n "commits": {json.dumps(self._commits)}'
        return f'{{\n{head},\n "runs": {{\n{runs}\n }}\n}}\n'


def commit(here: Path = Path(__file__).parents[2]) -> str:
    """Return the short hash of the current git commit. If the code has changes that are not committed, add a +."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=here, capture_output=True, text=True, check=False).stdout.strip()

    return git("rev-parse", "--short", "HEAD") + (
        "+" if git("status", "--porcelain", "peer", "topology", "bench/*.py") else ""
    )
