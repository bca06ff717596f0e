"""Defines `Task`, the class that a user implements to train a model, and loads a task by its name on the command line.

A task defines the model, the data and the loss. It does not depend on the peers: other modules decide which peer trains on which samples
and how gradients are used. `examples/my_task.py` is a complete task.
"""

from __future__ import annotations

import importlib
import inspect
import math
import os
import random
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from types import MappingProxyType, ModuleType
from typing import Any, ClassVar, NamedTuple, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from grapevine.system.user_modules import searched_first
from grapevine.training.devices import is_accelerator, seed_accelerator
from grapevine_topology.suggestion import closest_name

Optimizer: TypeAlias = torch.optim.Optimizer

OPTIMIZERS: Mapping[str, Callable[[list[nn.Parameter], float], Optimizer]] = MappingProxyType(
    {
        "sgd": lambda params, lr: torch.optim.SGD(params, lr=lr),
        "momentum": lambda params, lr: torch.optim.SGD(params, lr=lr, momentum=0.9),
        "adam": lambda params, lr: torch.optim.Adam(params, lr=lr),
        "adamw": lambda params, lr: torch.optim.AdamW(params, lr=lr),
    }
)

BUILT_IN: Mapping[str, str] = MappingProxyType(
    {
        "digits": "grapevine.training.tasks.digits:DigitsMLP",
        "digits-cnn": "grapevine.training.tasks.digits:DigitsCNN",
        "fashion-mnist": "grapevine.training.tasks.vision:FashionMNIST",
        "cifar10": "grapevine.training.tasks.vision:CIFAR10",
        "cifar100": "grapevine.training.tasks.vision:CIFAR100",
    }
)
#: The random generators are global in a process, and several peers may share a process, as in tests.
_GENERATORS = threading.Lock()


class TaskError(ValueError):
    """A task cannot be loaded or trained. The message is one sentence, which also explains how to correct the mistake."""


class Batch(NamedTuple):
    """A batch of samples.

    Attributes:
        arguments: The inputs of the model: a tuple of positional arguments, or a mapping of keyword arguments.
        targets: The second argument of the loss function.
    """

    arguments: tuple[Any, ...] | Mapping[str, Any]
    targets: Any

    @classmethod
    def of(cls, collated: Any) -> Batch:
        """Split a batch into the model's inputs and the targets.

        Args:
            collated: The output of the collate function: (input, ..., target), a dict of the model's arguments, or an input that is also
                the target.
        """
        if isinstance(collated, Mapping):
            return cls(collated, collated)
        if isinstance(collated, tuple | list) and len(collated) > 1:
            return cls(tuple(collated[:-1]), collated[-1])
        alone = collated[0] if isinstance(collated, tuple | list) else collated
        return cls((alone,), alone)

    def outputs(self, module: nn.Module) -> Any:
        return module(**self.arguments) if isinstance(self.arguments, Mapping) else module(*self.arguments)

    def to(self, device: torch.device) -> Batch:
        return self if device.type == "cpu" else Batch(_moved(self.arguments, device), _moved(self.targets, device))


def _moved(value: Any, device: torch.device) -> Any:
    """Copy all tensors in a value to a device. The value can be a tensor, or dicts, tuples and lists of tensors. Return the new value."""
    if isinstance(value, Mapping):
        return {name: _moved(part, device) for name, part in value.items()}
    if isinstance(value, tuple | list):
        return tuple(_moved(part, device) for part in value)
    return value.to(device) if isinstance(value, Tensor) else value


class Task(ABC):
    """Base class for a training problem (model, data and loss) that Grapevine trains with its own loop.

    The commands `up`, `peer`, `simulate` and `compare` load a subclass with `--task module:Class`. Implement the four abstract methods,
    and override others if necessary. Every peer calls the constructor without arguments, and must get the same problem.

    Attributes:
        name: The name of the task in logs and metrics. The default is the name of the class.
        defaults: Default values of options for this task, such as `lr`, `batch_size`, `chunks` (micro-batches per batch) and `optimizer`.
        repeatable: Whether the gradient depends only on the samples and the parameters. Set it only if the task has no dropout, no random
            augmentation and no state. Grapevine then saves the time for seeding generators, and a long simulation may use two processes.
        loader: Keyword arguments for `DataLoader`: `collate_fn`, and for training also `num_workers`, `prefetch_factor` and others that do
            not select samples. With workers, the random numbers that a dataset draws depend on the number of workers.

    Example:
        Save this as the module `signs`, and run `grapevine up --task signs:Signs --peers 2 --max-rounds 100`.

        ```python
        import torch
        import grapevine


        def points(count, seed):
            x = torch.randn(count, 2, generator=torch.Generator().manual_seed(seed))
            return torch.utils.data.TensorDataset(x, (x.sum(dim=1) > 0).long())


        class Signs(grapevine.Task):
            def model(self):
                return torch.nn.Linear(2, 2)

            def train_data(self):
                return points(2000, seed=1)

            def test_data(self):
                return points(500, seed=2)

            def loss(self, outputs, targets):
                return torch.nn.functional.cross_entropy(outputs, targets)
        ```
    """

    name: str = ""
    defaults: ClassVar[Mapping[str, object]] = MappingProxyType({})
    repeatable: ClassVar[bool] = False
    loader: ClassVar[Mapping[str, Any]] = MappingProxyType({})

    @abstractmethod
    def model(self) -> nn.Module:
        """Build the model. torch's generator is seeded before the call, so all peers start with the same weights.

        Peers average trainable parameters and persistent float buffers (BatchNorm statistics). Integer buffers and non-persistent buffers
        stay local. The model must change its buffers in place.

        Returns:
            A newly initialised float32 model.
        """

    @abstractmethod
    def train_data(self) -> Dataset[Any]:
        """Load the full training set. Grapevine shards it among the peers, except with `--partition own`.

        A `TensorDataset` is read without a Python loop over its samples. An `IterableDataset` keeps its order, and each of N peers gets
        every N-th sample.

        Returns:
            A dataset whose samples have one of these forms:

            - `(input, target)`
            - `(input, ..., target)`, for a model with several inputs
            - a dict of the model's keyword arguments; `loss` gets the same dict as `targets`
            - an input that is also the target
        """

    @abstractmethod
    def test_data(self) -> Dataset[Any]:
        """Load the test set, which is used only for evaluation.

        Returns:
            A dataset whose samples have the same form as the training samples.
        """

    @abstractmethod
    def loss(self, outputs: Any, targets: Any) -> Tensor:
        """Compute the loss of a batch.

        Args:
            outputs: The return value of the model, usually of shape `[batch, ...]`.
            targets: The collated targets from the dataset.

        Returns:
            The mean (not the sum) of the loss over the samples, as a scalar tensor.
        """

    def accuracy(self, outputs: Any, targets: Any) -> float | None:
        """Compute the top-1 accuracy of a batch.

        Args:
            outputs: Class scores of shape `[batch, classes]`.
            targets: Integer class labels of shape `[batch]`.

        Returns:
            The fraction of correct predictions, or None if the arguments have another form.
        """
        if not isinstance(outputs, Tensor) or not isinstance(targets, Tensor):
            return None
        if outputs.ndim != 2 or targets.ndim != 1 or targets.is_floating_point():
            return None
        return (outputs.argmax(1) == targets).float().mean().item()

    def evaluate(self, model: nn.Module) -> Mapping[str, float]:
        """Compute additional metrics, which are shown beside loss and accuracy.

        Args:
            model: The model, in evaluation mode. Gradients are disabled.

        Returns:
            The metrics by name, such as `{"BLEU": 31.2}`. By default there are none.
        """
        return {}

    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Optimizer:
        """Build the optimizer. Override this method for parameter groups or other settings.

        Args:
            params: The parameters by name.
            name: The value of `--optimizer`.
            lr: The value of `--lr`.

        Returns:
            The optimizer. Grapevine multiplies the learning rate of each group by `learning_rate_factor`.

        Raises:
            TaskError: If `name` is unknown. This is a subclass of `ValueError`.
        """
        if name not in OPTIMIZERS:
            raise TaskError(f"optimizer {name!r} is unknown; {suggest(name, OPTIMIZERS)}.")
        return OPTIMIZERS[name](list(params.values()), lr)

    def learning_rate_factor(self, samples: int, planned: int | None = None) -> float:
        """Define the learning-rate schedule. By default the learning rate is constant.

        Args:
            samples: The number of samples that all peers together have trained on. Many algorithms count full batches, even if a peer did
                not finish its batch. `relay` counts the samples that a single machine needs for the same progress.
            planned: The value of `samples` at the end of the run. None without `--max-samples` or `--max-rounds`.

        Returns:
            The current multiplier of the learning rate.
        """
        return 1.0

    def targets(self, dataset: Dataset[Any]) -> NDArray[np.int64]:
        """Read the class labels for a non-IID partition: `--partition sorted`, `shards` or `dirichlet`.

        Args:
            dataset: The training set.

        Returns:
            One integer label per sample.

        Raises:
            TaskError: If the dataset has no integer labels. This is a subclass of `ValueError`.
        """
        if isinstance(dataset, TensorDataset):
            labels = dataset.tensors[-1].numpy(force=True)
        elif hasattr(dataset, "targets"):
            labels = np.asarray(dataset.targets)
        else:
            samples = [dataset[i] for i in range(num_samples(dataset))]
            if samples and isinstance(samples[0], Mapping):
                raise TaskError(
                    f"the samples of task {self.name!r} are dicts, without labels: use --partition iid or override targets()."
                )
            labels = np.asarray([sample[-1] for sample in samples])
        if labels.ndim != 1 or not np.issubdtype(labels.dtype, np.integer):
            raise TaskError(
                f"task {self.name!r} has no integer class labels: use --partition iid or override targets()."
            )
        return labels.astype(np.int64)


def suggest(word: str, choices: Iterable[str]) -> str:
    """Return a hint for a misspelt name: "did you mean 'x'? (valid: ...)"."""
    names = sorted(choices)
    valid = "valid: " + ", ".join(names) if names else "there is nothing to choose from"
    close = closest_name(word, names)
    return f"did you mean {close!r}? ({valid})" if close is not None else valid


def num_samples(dataset: Dataset[Any]) -> int:
    """Return the number of samples in a data set. Raises TaskError if it has no length, or no access to a sample by its index."""
    if not hasattr(dataset, "__len__") or not hasattr(dataset, "__getitem__"):
        raise TaskError(
            f"{type(dataset).__name__} has no length: give it __len__ and __getitem__, or make it an IterableDataset."
        )
    return len(dataset)


@contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global generators of `random`, numpy, torch and this device for the code of a task, for instance for dropout.

    The seed of a chunk depends on the run, the peer and the position in its data. So the simulator draws the same numbers as the daemon,
    and so does a chunk that is computed again. Generators that the task creates itself are not seeded."""
    with _GENERATORS:
        random.seed(seed)
        np.random.seed(seed & 0xFFFFFFFF)
        # Each torch.manual_seed would also queue a lazy call for every uninitialized accelerator.
        torch.default_generator.manual_seed(seed)
        if is_accelerator(device):
            seed_accelerator(device, seed)
        yield


@contextmanager
def preserved_generator() -> Iterator[None]:
    """Restore the state of torch's global random generator at the end of a `with` block."""
    with _GENERATORS, torch.random.fork_rng(devices=[]):
        yield


def _has_accelerators() -> bool:
    """Return whether this build of torch supports an accelerator. This does not check whether the host has one."""
    built = torch.backends.cuda.is_built() or torch.backends.mps.is_built()  # type: ignore[no-untyped-call]
    return built or getattr(torch.version, "xpu", None) is not None


def build_model(task: Task, seed: int) -> nn.Module:
    """Return a new model whose parameters depend only on the seed. torch's global generator is not changed. Raises TaskError."""
    with preserved_generator():
        # torch.manual_seed would queue a lazy call, with a stack trace, for each backend that this build does not support.
        seed_all = torch.manual_seed if _has_accelerators() else torch.default_generator.manual_seed
        seed_all(seed)
        with _explained(f"model() of task {task.name!r} failed"):
            module = task.model()
    if not isinstance(module, nn.Module):
        raise TaskError(f"model() of task {task.name!r} returns {type(module).__name__}, not a torch.nn.Module.")
    return module


def load_task(spec: str, *, check: bool = True) -> Task:
    """Import and instantiate a task.

    Args:
        spec: A key of `BUILT_IN`, or "module:Class". The module is searched in the current folder first, as by `python -m`.
        check: Compute a loss with two samples, to find mistakes in the task before training starts.

    Raises:
        TaskError: If the task can't be loaded or fails the check.
    """
    if spec == "timing":
        raise TaskError("task 'timing' has no model, so it works with `grapevine simulate` only: choose another task.")
    if ":" not in spec and spec not in BUILT_IN:
        raise TaskError(f"task {spec!r} is unknown; {suggest(spec, BUILT_IN)}, or give your own as module:Class.")
    module_name, _, class_name = BUILT_IN.get(spec, spec).partition(":")
    if not module_name or not class_name:
        raise TaskError(f"task {spec!r} is incomplete; write module:Class, for instance examples.my_task:Spirals.")
    task_class = _find_class(_import(module_name), class_name)
    with _explained(f"task {spec!r} could not be built without arguments"):
        task = task_class()
    task.name = task.name or class_name
    if check:
        check_task(task)
    return task


def check_task(task: Task) -> Dataset[Any]:
    """Validate a task by computing the loss of two training samples with a temporary model.

    Returns:
        The training set, which may be slow to load again.

    Raises:
        TaskError: If the check fails.
    """
    module = build_model(task, seed=0)
    dataset, samples = _two_samples(task, "train_data")
    _two_samples(task, "test_data")
    with _explained(f"two samples of task {task.name!r} do not form a batch"):
        batch = Batch.of(task.loader.get("collate_fn", default_collate)(samples))
    with _explained(f"the model of task {task.name!r} fails on two training samples"), preserved_generator():
        outputs = batch.outputs(module)
    with _explained(f"loss() of task {task.name!r} fails on two training samples"):
        loss: object = task.loss(outputs, batch.targets)
    if not isinstance(loss, Tensor) or loss.ndim != 0:
        found = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
        raise TaskError(
            f"loss() of task {task.name!r} must return the mean over samples, a scalar tensor, not {found}."
        )
    if not loss.requires_grad:
        raise TaskError(f"loss() of task {task.name!r} does not depend on trainable parameters: there is no gradient.")
    if not math.isfinite(loss.item()):
        raise TaskError(f"loss() of task {task.name!r} is {loss.item()} at the start; check inputs and targets.")
    return dataset


def _two_samples(task: Task, method: str) -> tuple[Dataset[Any], list[Any]]:
    """Load a data set and return it with its first two samples."""
    with _explained(f"{method}() of task {task.name!r} failed"):
        dataset: Dataset[Any] = getattr(task, method)()
        if isinstance(dataset, IterableDataset):
            samples = list(islice(dataset, 2))
        else:
            samples = [dataset[i] for i in range(min(2, num_samples(dataset)))]
    if not samples:
        raise TaskError(f"{method}() of task {task.name!r} has no sample.")
    return dataset, samples


def _import(name: str) -> ModuleType:
    here = os.getcwd()
    with _explained(f"module {name!r} could not be imported"), searched_first(here):
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name and (name == error.name or name.startswith(error.name + ".")):
                raise TaskError(f"there is no module {name!r} in {here} or on the python path.") from error
            raise


def _find_class(module: ModuleType, name: str) -> type[Task]:
    found = getattr(module, name, None)
    if found is None:
        tasks = [n for n, v in vars(module).items() if inspect.isclass(v) and issubclass(v, Task) and v is not Task]
        raise TaskError(f"module {module.__name__!r} has no class {name!r}; {suggest(name, tasks)}.")
    if not inspect.isclass(found) or not issubclass(found, Task):
        raise TaskError(f"{module.__name__}:{name} is not a subclass of grapevine.Task.")
    return found


@contextmanager
def _explained(what: str) -> Iterator[None]:
    """Convert any exception in a `with` block to a TaskError with a one-line message that starts with `what`."""
    try:
        yield
    except TaskError:
        raise
    except Exception as error:
        text = " ".join(str(error).split()).rstrip(".")
        kind = type(error).__name__
        raise TaskError(f"{what}: {kind}: {text}." if text else f"{what}: {kind}.") from error
