"""Hashes the user's source and configuration files. Checkpoints store the digests, because a fast-forward can't detect a changed script."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from grapevine.scripts.checkpoints.script_checkpoints import digest_of
from grapevine.scripts.system.mirror import original
from grapevine.system.user_code import file_of_module, is_user_file

#: A script argument with one of these suffixes names a configuration file. JSON is omitted, because it is just as often an output.
CONFIGURATIONS: Final = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin")


class SourceDigests:
    """Collects the digests of the files that define a training run.

    Args:
        words: The path of the script, followed by its arguments.

    Attributes:
        digests: The digest of each file when it was first seen. Module paths are relative, because folders can differ between hosts.
    """

    def __init__(self, words: Sequence[str]) -> None:
        digest = digest_of(Path(words[0]))
        self.digests = {words[0]: digest} if digest else {}
        self._working_directory = original(Path.cwd())
        self._arguments = words[1:]
        self._seen: set[str] = set()

    def current(self) -> dict[str, str]:
        """Return the digests, including those of newly imported modules."""
        self.update()
        return self.digests

    def update(self) -> None:
        """Add the configurations, and the modules that the script has imported from its own folder or from the current one."""
        files = map(file_of_module, [*sys.modules.values()])
        module_files = {each for each in files if isinstance(each, str)}
        config_files = {word.rpartition("=")[2] for word in self._arguments if word.endswith(CONFIGURATIONS)}
        configurations = {name: digest_of(self._working_directory / name) for name in config_files - self._seen}
        self.digests = {name: digest for name, digest in configurations.items() if digest} | self.digests
        script = original(self._working_directory / (file_of_module(sys.modules["__main__"]) or "__main__"))
        own, new = (self._working_directory, script.parent), module_files - self._seen
        names = new if new and script.is_symlink() else filter(is_user_file, new)  # libraries have thousands
        for path in (_beside(script, original(self._working_directory / name)) for name in names):
            if not (any(map(path.is_relative_to, own)) and is_user_file(str(path))):
                continue
            if digest := digest_of(path):
                self.digests.setdefault(os.path.relpath(path, self._working_directory), digest)
        self._seen |= module_files | config_files


def _beside(script: Path, path: Path) -> Path:
    """Return a module's path next to the script's symlink, if it has one. The real folder of a ConfigMap differs between pods."""
    with suppress(ValueError, OSError):
        if script.is_symlink():
            near = script.parent / path.relative_to(script.resolve().parent)
            if near.samefile(path):
                return near
    return path
