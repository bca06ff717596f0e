"""Selects the source of an unseeded script's random numbers at a site.

- Constructors of modules draw from the common seed, so all sites have the same frozen weights and buffers.
- The rest of the setup, and `random_split` at any time, draw from the site's secret seed, so a restart keeps the split of the data.
- The training draws from new entropy of the operating system, so nobody can repeat its noise. It begins when the script has an optimizer
  and reads a loader, clears or computes gradients, or takes a step.
"""

import os
import secrets
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from pathlib import Path
from types import FrameType
from typing import Any, Final

import numpy
import torch
from torch import nn
from torch.optim.optimizer import Optimizer

from grapevine.options.request import ClusterRequest
from grapevine.scripts.checkpoints.site_seed import lacks_seeds, seed_file
from grapevine.scripts.runtime.global_hooks import BEFORE_STEP, hooked
from grapevine.scripts.runtime.patching import Method, patched
from grapevine.scripts.runtime.randomness.global_generators import FRESH, REPEATABLE, GlobalGenerators
from grapevine.scripts.runtime.randomness.noise_warning import NoiseWarning
from grapevine.scripts.runtime.state.read_keys import callers
from grapevine.scripts.system.torch_internals import NEXT_INDEX, LoaderIterator
from grapevine.sites.core.daemon_connection import ClusterError
from grapevine.system.exit_codes import ExitCode
from grapevine.system.generators import fill, words_of

#: This many results of `numpy.random.default_rng()` during setup are reproducible. Later ones differ in each process.
MAX_GENERATORS: Final = 10_000


@contextmanager
def private_randomness(request: ClusterRequest, number: int, *, is_whole_process: bool) -> Iterator[None]:
    """Keep the random numbers of a site private inside a `with` block. `number` is the script's index among those of its command."""

    @cache
    def secret() -> str:
        try:
            path = request.seed_file if is_whole_process else seed_file(request.checkpoint, sys.argv)
            return f"{Path(path).read_bytes().hex()} {number}" if path else secrets.token_hex()
        except OSError as error:
            raise ClusterError(f"can't keep the seed of this site: {error}", ExitCode.CONFIG) from None

    is_common = "seed" in request.options or lacks_seeds(request.checkpoint)
    if request.checkpoint is not None and not is_common:
        secret()  # the file must exist before the first checkpoint does
    generators = GlobalGenerators(has_run=not is_whole_process)
    site = SiteRandom(generators, int(request.options.get("seed", 0)), None if is_common else secret)
    with generators.watched(), NoiseWarning(generators).active(), site.active(has_setup=is_whole_process):
        yield


class SiteRandom:
    """Switches the global generators between the shared seed, the site's secret seed and fresh entropy.

    Args:
        seed: The seed that all sites share.
        secret: Returns the site's own seed. If None, the entire setup uses the shared seed.
    """

    def __init__(self, generators: GlobalGenerators, seed: int, secret: Callable[[], str] | None) -> None:
        self._generators, self._seed, self._secret = generators, seed, secret
        self._has_optimizer = self._is_training = self._has_stepped = False
        self._counts = Counter[str]()
        self._of_setup: list[numpy.random.Generator] = []
        self._constructor: FrameType | None = None  # the outermost one that is running
        self._pid = os.getpid()

    @contextmanager
    def active(self, *, has_setup: bool) -> Iterator[None]:
        if not has_setup:
            self._has_optimizer = True
            self._train()
        elif self._secret is None:
            self._generators.use_seed(self._seed, with_accelerators=True)
        self._next_setup_key()
        with ExitStack() as stack:
            for owner, name, replace in (
                (nn.Module, "__init__", self._calling(self._enter_constructor)),
                (Optimizer, "__init__", self._calling(self._see_optimizer)),
                (Optimizer, "zero_grad", self._calling(self._train)),
                (LoaderIterator, "__init__", self._calling(self._train)),
                (LoaderIterator, NEXT_INDEX, self._calling(self._train)),
                (torch.autograd, "backward", self._calling(self._train)),
                (torch.autograd, "grad", self._calling(self._train)),
                (torch.utils.data.dataset, "randperm", self._for_split),
                (numpy.random, "default_rng", self._for_numpy),
            ):
                stack.enter_context(patched(owner, name, replace))
            stack.enter_context(hooked(BEFORE_STEP, self._before_step))
            yield

    def _calling(self, hook: Callable[[], None]) -> Callable[[Method], Method]:
        def replace(old: Method) -> Method:
            @wraps(old)
            def new(*args: Any, **options: Any) -> Any:
                if not torch.compiler.is_compiling() and os.getpid() == self._pid:
                    hook()
                return old(*args, **options)

            return new

        return replace

    def _count(self, purpose: str) -> int:
        self._counts[purpose] += 1
        return self._counts[purpose] - 1

    # the setup

    def _next_setup_key(self) -> None:
        """Reseed the setup's generators after each module and optimizer.

        The script may draw weights outside constructors. These are sent to other sites, and reveal the state of their generator.
        """
        if self._secret is not None and not self._is_training and self._constructor is None:
            self._generators.use_key(f"{self._secret()} setup {self._count('setup')}", REPEATABLE)

    def _see_optimizer(self) -> None:
        self._has_optimizer = True
        self._next_setup_key()

    def _for_split(self, randperm: Method) -> Method:
        def new(length: int, *, generator: torch.Generator | None = None) -> Any:
            is_unseeded = generator in (None, torch.default_generator) and not self._generators.is_torch_seeded
            if is_unseeded and self._secret is not None:
                generator = fill(torch.Generator(), f"{self._secret()} split {self._count('split')}")
            elif is_unseeded and self._is_training:
                generator = torch.Generator().manual_seed((self._seed + self._count("split")) % 2**63)
            return randperm(length, generator=generator)

        return new

    def _for_numpy(self, make: Method) -> Method:
        @wraps(make)
        def new(seed: Any = None) -> Any:
            made = make(seed)
            is_setup = not self._is_training and os.getpid() == self._pid
            if seed is None and is_setup and len(self._of_setup) < MAX_GENERATORS:
                if self._secret is None or self._constructor is not None:
                    seed = numpy.random.randint(1 << 31)
                else:
                    seed = words_of(f"{self._secret()} default_rng {self._count('default_rng')}", 8)
                made.bit_generator.state = make(seed).bit_generator.state
                self._of_setup.append(made)
            return made

        return new

    # constructors

    def _enter_constructor(self) -> None:
        """Use the shared seed until the constructor that called `Module.__init__` returns. Only a profile hook can detect that return."""
        is_common = self._secret is None and not self._is_training
        if is_common or sys.getprofile() is not None or threading.current_thread() is not threading.main_thread():
            return
        if (found := _find_constructor()) is None:
            return
        (self._constructor, module), restore = found, self._generators.save()
        # Each class has its own sequence, because sites create different numbers of losses and transforms.
        name = f"class {type(module).__qualname__}"
        self._generators.use_seed(words_of(f"{self._seed} {name} {self._count(name)}", 1)[0])

        def see_return(frame: FrameType, event: str, _: object) -> None:
            if frame is self._constructor and event == "return":
                self._leave_constructor()
                restore()
                self._next_setup_key()

        sys.setprofile(see_return)

    def _leave_constructor(self) -> None:
        if self._constructor is not None:
            self._constructor = None
            sys.setprofile(None)

    # the training

    def _train(self) -> None:
        """Reseed from fresh entropy for training. This repeats, because Lightning restores the setup's state after its first validation."""
        if not self._has_optimizer:
            return
        if not self._has_stepped or self._constructor is not None or self._generators.is_torch_repeatable:
            self._leave_constructor()
            self._is_training = True
            self._generators.use_key(secrets.token_hex(), FRESH)
            while self._of_setup:
                bits = self._of_setup.pop().bit_generator
                bits.state = type(bits)().state

    def _before_step(self, *_: object) -> None:
        self._has_optimizer = True
        self._train()
        self._has_stepped = True


def _find_constructor() -> tuple[FrameType, nn.Module] | None:
    """Return the outermost running `__init__` of a module, and this module."""
    found = None
    for frame in callers():
        code = frame.f_code
        if code.co_name == "__init__" and code.co_argcount:
            owner = frame.f_locals.get(code.co_varnames[0])
            found = (frame, owner) if isinstance(owner, nn.Module) else found
    return found
