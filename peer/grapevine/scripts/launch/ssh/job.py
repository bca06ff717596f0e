"""What `grapevine run --hosts` runs, and how a host is prepared for it."""

import hashlib
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final

from grapevine.options.request import SLOTS
from grapevine.options.scripts import ScriptOptions
from grapevine.scripts.launch.ssh.connection import Connection, Unusable
from grapevine.scripts.launch.ssh.folder import Copy
from grapevine.scripts.launch.ssh.hosts import Host
from grapevine.scripts.launch.ssh.install.plan import Plan
from grapevine.scripts.launch.ssh.messages import Listing, Ready, Setup
from grapevine.scripts.launch.ssh.transfer import checkpoint_files, is_present, parts
from grapevine.system.exit_codes import ConfigError

#: File in the `--checkpoint` folder whose key names the hosts' checkpoint folders. Deleting the local folder therefore starts afresh.
KEY_FILE: Final = "hosts.key"


@dataclass
class Job:
    """Describes what the hosts run. All paths are absolute.

    Attributes:
        script: The script's path, or None.
        words: The options that each host gets, the script and its arguments.
        named: The paths of `--copy`.
        variables: Environment variables for the script.
        options: The run's options.
        install: The installation plan, with `--install`.
    """

    hosts: Sequence[Host]
    script: Path | None
    words: Sequence[str]
    secret: str = field(repr=False)
    port: int
    pythons: Sequence[str]
    named: Sequence[Path]
    variables: Mapping[str, str] = field(repr=False)
    checkpoints: Path | None
    log_dir: Path | None
    options: ScriptOptions
    install: Plan | None = field(default=None, repr=False)

    def count_peers(self, present: int, absent: int) -> int | None:
        """Return the value of `--peers` for all starts of all hosts, or None if the run has no fixed size. Raise ConfigError.

        Args:
            present: The number of processes that start now.
            absent: The number of processes on hosts that may come later.
        """
        if not self.options.is_gossip:
            if present > SLOTS:
                raise ConfigError(
                    f"--hosts: a cluster has at most {SLOTS} processes, not {present}; use fewer hosts, or --local"
                )
            return None
        peers = int(self.options.request([], total=present + absent).options["peers"])
        if peers < present:
            raise ConfigError(f"--peers: the hosts start {present} processes, not {peers}; leave this option out")
        return peers

    def size_words(self, peers: int | None, present: int, *, is_late: bool) -> list[str]:
        """Return the `--peers` and `--min-peers` options for a host. Loader sharding waits for all processes that start now."""
        waits = self.options.splits_loader and "min_peers" not in self.options.given and not is_late
        return [f"--peers={peers}"] * (peers is not None) + [f"--min-peers={present}"] * (waits and present != peers)

    @property
    def cure_for_module(self) -> str:
        """What the user can do if a host lacks a module."""
        if self.install is None:
            return "add --install, which installs the packages of the local environment there"
        if self.install.message.requirements:
            return "add its package to the --requirements file"
        return (
            "if an earlier message says that the host can't install its package, fix that; otherwise install it locally"
        )

    @cached_property
    def folders(self) -> list[Path]:
        """The current folder, and that of the script if it is elsewhere."""
        here = Path.cwd()
        return [here, *([self.script.parent] if self.script and not self.script.is_relative_to(here) else [])]

    @cached_property
    def copy(self) -> Copy:
        """The files to send to the hosts. Raise ConfigError."""
        left_out = {path for path in (self.checkpoints, self.log_dir) if path}
        if self.install is not None:  # only the installer needs the wheels
            left_out |= {Path(os.path.abspath(each)) for each in self.install.files.values() if isinstance(each, Path)}
        return Copy(self.folders, [self.script] if self.script else [], self.named, left_out)

    @cached_property
    def key(self) -> str:
        """The key that names the checkpoint folders on the hosts. Raise ConfigError."""
        if self.checkpoints is None:
            return ""
        try:
            self.checkpoints.mkdir(parents=True, exist_ok=True)
            if not (path := self.checkpoints / KEY_FILE).exists():
                path.write_text(secrets.token_hex(8))
            return path.read_text(errors="replace")
        except OSError as error:
            raise ConfigError(f"--checkpoint: can't write {error.filename}: {error.strerror}") from None

    async def set_up(self, host: Host, connection: Connection) -> Ready:
        """Send `Setup` to a host, and return its answer. Raise Lost or Unusable."""
        # Hosts that share their home folder need different folders in it.
        key = hashlib.sha256(f"{self.key} {host.name}".encode()).hexdigest()[:16]
        with self._marker() as marker:
            setup = Setup(str(self.folders[0]), str(self.checkpoints or ""), marker, key, self.port)
            return await connection.ask(setup, Ready)

    async def upload(self, connection: Connection, ready: Ready) -> None:
        """Send the files and the checkpoints that a host lacks. Raise Lost or Unusable."""
        try:
            for part, data in () if ready.is_shared else self.copy.parts():
                await connection.send(part, data)
            if self.checkpoints is not None and not ready.shares_checkpoints:
                present = (await connection.ask(Listing({}), Listing)).stamps
                for path in checkpoint_files(self.checkpoints):
                    for part, data in () if is_present(path, present.get(path.name, [])) else parts(path.name, path):
                        await connection.send(part, data)
        except OSError as error:
            raise Unusable(f"can't copy {error.filename} to it: {error.strerror}") from None
        except ConfigError as error:  # a late host is the first that needs a copy
            raise Unusable(str(error)) from None

    @contextmanager
    def _marker(self) -> Iterator[str]:
        """Create a marker file in the working and checkpoint folders, and yield its name. A host that sees it shares that folder."""
        name = f".grapevine-{secrets.token_hex(8)}"
        paths = [folder / name for folder in (self.folders[0], self.checkpoints) if folder]
        try:
            for path in paths:
                with suppress(OSError):
                    path.touch()
            yield name
        finally:
            for path in paths:
                with suppress(OSError):
                    os.unlink(path)
