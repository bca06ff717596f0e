"""Lets the fork server import more modules than it does for users. Otherwise each of the hundreds of processes in the tests would need
a second or more for them. Each worker of pytest has one fork server.

`python -m tests.forks` imports all these modules, so that Python compiles them after an installation."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from multiprocessing import forkserver
from typing import Any, Final

from grapevine.launch.forking.forkserver import OPTIMIZER_MODULE, PRELOAD

#: What the fork server imports for users.
USUAL: Final = tuple(PRELOAD)
FOR_TESTS: Final = (
    OPTIMIZER_MODULE,
    "grapevine.scripts.launch.sessions.loop_daemon",
    "grapevine.sites.daemon.gossip_session",
    "grapevine.scripts.launch.sessions.sharing_session",
    "grapevine.scripts.launch.ssh.launcher",
    "grapevine.scripts.cluster",
    "grapevine.scripts.forward.hooks.call_loop",
    "grapevine.scripts.loader.hooks.shared_loop",
    "grapevine.scripts.gossip.hooks.gossip_loop",
    "numpy.ma",
    "pytest",
)
#: The imports of the scripts in tests/scripts/programs, which take 10 s or more.
FRAMEWORKS: Final = (
    "datasets",
    "lightning",
    "sentence_transformers",
    "transformers.models.bert.modeling_bert",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.trainer",
    "trl.trainer.dpo_trainer",
    "trl.trainer.sft_trainer",
)


def preload(modules: Sequence[str] = ()) -> None:
    """Let the next fork server import the modules for all tests, and these."""
    PRELOAD[:] = *USUAL, *FOR_TESTS, *modules


@contextmanager
def preloaded(modules: Sequence[str]) -> Iterator[None]:
    """Use a new fork server that has imported these modules too, inside a `with` block."""
    server: Any = forkserver._forkserver
    server._stop()
    preload(modules)
    try:
        yield
    finally:
        server._stop()
        preload()


if __name__ == "__main__":
    for name in (*USUAL, *FOR_TESTS, *FRAMEWORKS):
        import_module(name)
