"""Declares everything that Grapevine patches, once and with its reason. patching.py refuses any other target.

`python -m bench.pages.patches_page` generates the table in docs/reference/patches.md from `GROUPS`.
"""

import sys
from multiprocessing.process import BaseProcess
from multiprocessing.reduction import ForkingPickler
from types import CellType
from typing import Any, Final, NamedTuple

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from grapevine.scripts.system import torch_internals
from grapevine.scripts.system.torch_internals import (
    GET_ITERATOR,
    NEXT_INDEX,
    REGISTER_BUILTIN_HOOK,
    RUN_BACKWARD,
    UNSCALE_GRADIENTS,
    LoaderIterator,
    MapFetcher,
    StreamFetcher,
)
from grapevine.sites.torch_internals import NormBase
from grapevine.training.torch_internals import BatchNorm

EVERY: Final = "every engine"
RUN: Final = "`grapevine run`"
JOIN: Final = "`grapevine.join`"
DEFAULT: Final = "the default engine"
LOADER: Final = "`--split loader`"
GOSSIP: Final = "gossip"
FEDERATED: Final = "`--partition own`"


class Targets(NamedTuple):
    """Some attributes of one owner.

    Attributes:
        owner: A class, "module", or "module:Class". Names are looked up late, and import nothing.
            `CellType` stands for closure cells.
        names: The attributes, separated by spaces.
        are_values: Whether they are set with `replaced_value`, instead of being wrapped.
    """

    owner: type | str
    names: str
    are_values: bool = False

    def find_owner(self) -> Any:
        """Return the class or the module, or None if it is not loaded."""
        if not isinstance(self.owner, str):
            return self.owner
        module, _, name = self.owner.partition(":")
        return getattr(sys.modules.get(module), name, None) if name else sys.modules.get(module)


class Group:
    """Targets that are patched for the same reason."""

    def __init__(self, used_with: str, reason: str, *targets: Targets) -> None:
        self.used_with = used_with
        self.reason = reason
        self.targets = targets


GROUPS: Final = (
    Group(
        EVERY,
        "to see losses, and to all-reduce before a gradient is used",
        Targets("torch.autograd", "backward"),
        Targets(GradScaler, f"__init__ scale unscale_ step {UNSCALE_GRADIENTS}"),
    ),
    Group(
        EVERY,
        f"to reach the code inside torch's decorators: gradient clipping, and with {FEDERATED} an optimizer's update rule",
        Targets(CellType, "cell_contents"),
    ),
    Group(
        EVERY,
        "[a process group of size 1](../scripts/own-script.md#scripts-for-torchrun), and to notice FSDP",
        Targets(DistributedDataParallel, f"__init__ __setstate__ forward register_comm_hook {REGISTER_BUILTIN_HOOK}"),
        Targets(DistributedDataParallel, "__call__", are_values=True),
        # Some builds lack torch.distributed.
        Targets("torch.distributed:Reducer", getattr(torch_internals, "START_REDUCER", "")),
        Targets("torch.distributed.rendezvous", getattr(torch_internals, "CREATE_STORE", "")),
        Targets("torch.nn:Module", "register_forward_pre_hook"),
    ),
    Group(
        EVERY,
        "to notice an unsupported device",
        Targets("torch.nn:Module", "to"),
        Targets(Optimizer, "add_param_group"),
    ),
    Group(
        EVERY,
        "the same random numbers on all peers, also in workers; to keep loader workers alive until the checkpoint of a stop",
        Targets("numpy.random", "default_rng"),
        Targets(BaseProcess, "start"),
    ),
    Group(
        EVERY,
        "to send workers a function that was imported before its patch",
        Targets(ForkingPickler, "reducer_override", are_values=True),
    ),
    Group(
        EVERY,
        "the same order of files",
        Targets("os", "listdir scandir"),
    ),
    Group(
        EVERY,
        "to keep stale weights out of your files",
        Targets("torch", "save load"),
        Targets("torch.export", "save load"),
        Targets("safetensors", "safe_open"),
        Targets("safetensors.torch", "save_file serialize_file load_file safe_open"),
    ),
    Group(
        EVERY,
        "[one process writes the results](../scripts/limits.md#files-and-output)",
        Targets("builtins", "open"),
        Targets("io", "open"),
        Targets("tempfile", "mkdtemp"),
        Targets("shutil", "rmtree"),
        Targets("sqlite3", "connect"),
        Targets("sqlite3.dbapi2", "connect"),
        Targets("os", "open stat lstat access chmod utime listxattr truncate"),
        Targets("os", "link readlink symlink chdir getcwd mkdir rmdir rename replace remove unlink"),
    ),
    Group(
        EVERY,
        "to record the values that the script reads, and to replay them in a fast-forward",
        Targets(Tensor, "item tolist numpy __bool__ __float__ __int__ __index__ __repr__ equal allclose is_nonzero"),
        Targets("torch", "equal allclose is_nonzero"),
    ),
    Group(
        EVERY,
        "to notice when a batch is loaded, and to load only what is needed",
        Targets(LoaderIterator, "__next__"),
        Targets(MapFetcher, "fetch"),
        Targets(StreamFetcher, "fetch"),
    ),
    Group(
        RUN,
        "to find a training in a child process",
        Targets("subprocess:Popen", "__init__ wait"),
        Targets("os", "system"),
    ),
    Group(
        RUN,
        "[the same input for all processes](../scripts/limits.md#files-and-output) of `--local`",
        Targets("sys", "stdin __stdin__", are_values=True),
        Targets("builtins", "input"),
        Targets("numpy.lib.npyio:DataSource", "open"),
    ),
    Group(
        f"{RUN}, `--checkpoint`",
        "to tell a stopped script from a finished one, to save before it stops, and to deliver Slurm's warning only once",
        Targets("signal", "signal getsignal"),
    ),
    Group(JOIN, "to notice copies of the model", Targets("torch.nn:Module", "__setstate__")),
    Group(
        EVERY,
        "to shard a forward pass, and to notice the outputs of private models and the inputs of BatchNorm; with gossip, "
        "to notice evaluations, to count samples and to pause tracing",
        Targets("torch.nn:Module", "__call__"),
    ),
    Group(
        DEFAULT, "to all-reduce at the first read of a gradient", Targets("torch.nn:Parameter", "grad", are_values=True)
    ),
    Group(
        DEFAULT,
        "to skip the gradients in a fast-forward",
        Targets("torch.nn:Module", "zero_grad"),
        Targets("torch.autograd", RUN_BACKWARD),
    ),
    Group(
        EVERY,
        "[the same decisions by elapsed time](../scripts/limits.md#the-clock), and time limits after a resume",
        Targets("time", "time monotonic perf_counter"),
        Targets("timeit", "default_timer"),
    ),
    Group(
        DEFAULT,
        "[to skip batches, and to load them once per host](../scripts/restarts.md#fast-forward)",
        Targets(DataLoader, GET_ITERATOR),
        Targets("torch", "tensor as_tensor asarray"),
        Targets(Tensor, "new_tensor"),
        Targets("torch.autograd:Variable", "__new__"),
    ),
    Group(
        DEFAULT,
        "to assign micro-batches to peers",
        Targets(DataLoader, "__init__"),
        Targets("transformers.trainer:Trainer", "get_batch_samples"),
    ),
    Group(
        f"{DEFAULT}, {FEDERATED}",
        "to skip the gradients in a fast-forward; at a site, to notice the start of the training",
        Targets(Optimizer, "zero_grad"),
    ),
    Group(
        f"{DEFAULT}, {FEDERATED}",
        "the same seeds for new generators; at a site, to notice a fixed seed",
        Targets("random", "seed"),
        Targets("random:Random", "seed"),
        Targets("torch", "seed"),
        Targets("torch.random", "seed"),
        Targets("numpy.random.bit_generator", "randbits"),
    ),
    Group(
        f"{LOADER}, {GOSSIP}",
        "to give each peer its shard of the training batches",
        Targets(DataLoader, "__iter__"),
        Targets(LoaderIterator, f"__init__ {NEXT_INDEX}"),
        Targets(StreamFetcher, "__init__"),
        Targets("torch.nn:Module", "train"),
        Targets(BatchNorm, "__init__"),
        Targets(Optimizer, "__init__"),
    ),
    Group(
        GOSSIP,
        "[other batches on each peer](../scripts/gossip.md#the-order-of-the-data) in a loop without a `DataLoader`",
        Targets("torch", "randint randperm multinomial rand randn"),
        Targets("numpy.random", "randint choice permutation random rand randn uniform normal"),
        Targets("random", "randint randrange choice choices sample"),
    ),
    Group(GOSSIP, "to notice weights that the script loads", Targets("torch.nn:Module", "load_state_dict")),
    Group(
        GOSSIP,
        "to [evaluate and save the mean](../scripts/gossip.md#evaluating-and-saving) of all replicas",
        Targets("torch.nn:Module", "state_dict __getstate__"),
        Targets("torch.autograd", "grad"),
    ),
    Group(
        FEDERATED,
        "to keep a site's random numbers private, and to warn about noise under a fixed seed",
        Targets("torch.nn:Module", "__init__"),
        Targets("torch.utils.data.dataset", "randperm"),
        Targets("random", "setstate"),
        Targets("numpy.random", "seed set_state"),
    ),
    Group(
        FEDERATED,
        "to [freeze the statistics of BatchNorm](../guides/federated.md#batchnorm)",
        Targets(NormBase, "reset_running_stats"),
    ),
)

_by_name: dict[str, list[Targets]] = {}
for _targets in (each for group in GROUPS for each in group.targets):
    for _name in _targets.names.split():
        _by_name.setdefault(_name, []).append(_targets)


def check_declared(owner: object, name: str) -> None:
    """Raise LookupError unless this attribute is in `GROUPS`."""
    wanted = CellType if isinstance(owner, CellType) else owner
    if not any(each.find_owner() is wanted for each in _by_name.get(name, ())):
        raise LookupError(f"{name} of {owner!r} is not declared in {__name__}")
