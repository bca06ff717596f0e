"""Defines `Task`, the class that a user implements to train a model, and loads a task by its name on the command line.

A task defines the model, the data and the loss. It does not depend on the peers: other modules decide which peer trains on which samples
and how gradients are used. `examples/my_task.py` is a complete task.
"""

from __future__ import annotations

import importlib
import inspect
import math
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType, ModuleType
from typing import Any, ClassVar, NamedTuple, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from grapevine.system.generators import seed_cpu_generators
from grapevine.system.user_modules import searched_first
from grapevine.training.devices import has_pinned_memory, is_accelerator, seed_accelerator
from grapevine.training.fake_quantizers import observe_weights
from grapevine.training.streams import peek
from grapevine_topology.suggestion import closest_name

Optimizer: TypeAlias = torch.optim.Optimizer

OPTIMIZERS: Mapping[str, Callable[[list[nn.Parameter], float], Optimizer]] = MappingProxyType(
    {
        "sgd": lambda params, lr: torch.optim.SGD(params, lr=lr),
        "momentum": lambda params, lr: torch.optim.SGD(params, lr=lr, momentum=0.9, fused=True),
        "adam": lambda params, lr: torch.optim.Adam(params, lr=lr, fused=True),
        "adamw": lambda params, lr: torch.optim.AdamW(params, lr=lr, fused=True),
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
        if device.type == "cpu":
            return self
        arguments = _moved(self.arguments, device)
        return Batch(arguments, arguments if self.targets is self.arguments else _moved(self.targets, device))


def _moved(value: Any, device: torch.device) -> Any:
    """Copy all tensors in a value to a device. The value can be a tensor, or dicts, tuples and lists of tensors. Return the new value."""
    if isinstance(value, Mapping):
        return {name: _moved(part, device) for name, part in value.items()}
    if isinstance(value, tuple | list):
        return tuple(_moved(part, device) for part in value)
    if not isinstance(value, Tensor):
        return value
    if has_pinned_memory(device) and value.is_cpu and value.layout == torch.strided and not value.is_nested:
        # A copy from pageable memory would synchronize.
        return torch.empty_like(value, pin_memory=True).copy_(value).to(device, non_blocking=True)
    return value.to(device)


class Task(ABC):
    """Base class for a training problem (model, data and loss) that Grapevine trains with its own loop.

    The commands `up`, `peer`, `simulate` and `compare` load a subclass with `--task module:Class`. Implement the four abstract methods,
    and override others if necessary. Every peer calls the constructor without arguments, and must get the same problem.

    Attributes:
        name: The name of the task in logs and metrics. The default is the name of the class.
        defaults: Default values of options for this task, such as `lr`, `batch_size`, `chunks` (micro-batches per batch) and `optimizer`.
        repeatable: Whether the gradient depends only on the samples and the parameters. Set it only if the task has no dropout, no random
            augmentation and no state. Grapevine then saves the time for seeding generators.
        loader: Keyword arguments for `DataLoader`: `collate_fn`, and for training also `num_workers`, `prefetch_factor` and others that do
            not select samples. With workers, the random numbers that a dataset draws depend on the number of workers. The workers load
            samples, and `collate_fn` runs in the process that computes the gradients.
        eval_batch_size: The batch size of evaluations. The default is `--batch-size`, but at most 128. It is halved whenever the device
            runs out of memory.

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
    eval_batch_size: int | None = None

    @abstractmethod
    def model(self) -> nn.Module:
        """Build the model. torch's generator is seeded before the call, so all peers start with the same weights.

        Peers average trainable parameters and persistent float buffers (BatchNorm statistics). Integer buffers and non-persistent buffers
        stay local. The model must change its buffers in place.

        Returns:
            A newly initialised model. Its trainable parameters are float32 or bfloat16; the optimizer always gets float32 copies.
        """

    @abstractmethod
    def train_data(self) -> Dataset[Any]:
        """Load the full training set. Grapevine shards it among the peers, except with `--partition own`.

        A `TensorDataset` is read without a Python loop over its samples. An `IterableDataset` keeps its order, and each of N peers gets
        every N-th sample, or its `shard_stream`.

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

    def loss_and_outputs(self, model: nn.Module, batch: Batch) -> tuple[Tensor, Any]:
        """Run the forward pass and compute the loss, in training and in evaluation.

        Override this method for `torch.autocast`, or for a loss that needs the model. Do not call `backward()`.

        Args:
            model: The model, on the peer's device. `model.training` is False in an evaluation.
            batch: The samples, on the same device. `batch.arguments` is a tuple or a dict of the model's inputs, `batch.outputs(model)`
                calls the model with them, and `batch.targets` is the second argument of `loss`.

        Returns:
            The mean loss as a scalar tensor, and the outputs that `accuracy` gets.
        """
        outputs = batch.outputs(model)
        return self.loss(outputs, batch.targets), outputs

    def before_optimizer_step(self, params: Mapping[str, nn.Parameter]) -> None:  # noqa: B027, it is optional
        """Change the gradients before each optimizer step, for example with `torch.nn.utils.clip_grad_norm_`.

        The gradients are those of the whole batch. If the algorithm all-reduces gradients, the method runs after the all-reduce, as with
        DDP. It must then compute the same result on all peers.

        Args:
            params: The trainable parameters by name, in float32. They are on the CPU or on `--device`, so create new tensors on
                their device. `.grad` is None if the batch did not use the parameter.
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
            samples: The number of samples on which the cluster has trained, at most `planned`.
            planned: The value of `samples` at the end of the run, or None if it is unknown. With only `--max-rounds`, it is
                extrapolated in each round, so that ``samples / planned`` is the fraction of the rounds.

        Returns:
            The current multiplier of the learning rate.
        """
        return 1.0

    def saved_state(self, model: nn.Module) -> Mapping[str, Tensor]:
        """Select what `--save` and `grapevine export` write, for example only an adapter. Checkpoints do not depend on it.

        It is also called before training, to reserve disk space.

        Args:
            model: A copy of the model on the CPU, which this method may change.

        Returns:
            The tensors by name. The default is `model.state_dict()`.
        """
        return model.state_dict()

    def shard_stream(self, dataset: IterableDataset[Any], index: int, count: int) -> IterableDataset[Any]:
        """Select one peer's shard of a stream, such as some of its files, so that the peer need not read the rest.

        Without an override, each peer reads the whole stream and keeps every N-th sample. The method is not called with `--partition own`,
        or with `shared-batch`, where any peer may compute any sample.

        Args:
            dataset: The result of `train_data`. Do not change it.
            index: The number of the shard, from 0 to `count - 1`.
            count: The number of shards.

        Returns:
            A new stream. The shards must be disjoint and should have similar sizes, because each peer repeats its own.
        """
        return dataset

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
        seed_cpu_generators(seed)
        if is_accelerator(device):
            seed_accelerator(device, seed)
        yield


@contextmanager
def preserved_generator() -> Iterator[None]:
    """Restore the state of torch's global random generator at the end of a `with` block."""
    with _GENERATORS, torch.random.fork_rng(devices=[]):
        yield


def release_generators() -> None:
    """Make the generators usable again after a thread was abandoned inside `seeded`. Saving a model needs them."""
    global _GENERATORS
    _GENERATORS = threading.Lock()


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
    observe_weights(module)
    return module


def stream_shard(task: Task, dataset: IterableDataset[Any], index: int, count: int) -> IterableDataset[Any]:
    """Return the checked result of `Task.shard_stream`. Raises TaskError."""
    with _explained(f"shard_stream() of task {task.name!r} failed"):
        shard: object = task.shard_stream(dataset, index, count)
    if shard is dataset or not isinstance(shard, IterableDataset):
        found = "its argument" if shard is dataset else type(shard).__name__
        raise TaskError(f"shard_stream() of task {task.name!r} must return a new IterableDataset, not {found}.")
    return shard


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
    size: object = task.eval_batch_size
    if size is not None and not (isinstance(size, int) and size > 0):
        raise TaskError(f"eval_batch_size of task {task.name!r} is {size!r}, but must be a positive integer or None.")
    module = build_model(task, seed=0)
    dataset, samples = _two_samples(task, "train_data")
    _two_samples(task, "test_data")
    with _explained(f"two samples of task {task.name!r} do not form a batch"):
        batch = Batch.of(task.loader.get("collate_fn", default_collate)(samples))
    saved = module.state_dict().keys()
    shapes = [(name, b, b.shape) for name, b in module.named_buffers() if name in saved and not is_lazy(b)]
    method = "loss_and_outputs" if overrides(task, "loss_and_outputs") else "loss"
    subject = f"{method}() of task {task.name!r}"
    with _explained(f"{subject} fails on two training samples"), preserved_generator():
        loss = _first_loss(task, module, batch)
    for name, buffer, shape in shapes:
        if buffer.is_floating_point() and buffer.shape != shape:
            raise TaskError(
                f"the forward pass resizes the buffer {name!r}: send one sample through the model in model()."
            )
    if not isinstance(loss, Tensor) or loss.ndim != 0:
        found = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
        raise TaskError(f"{subject} must return the mean over samples, a scalar tensor, not {found}.")
    if not loss.requires_grad:
        raise TaskError(f"{subject} does not depend on trainable parameters: there is no gradient.")
    if not math.isfinite(loss.item()):
        raise TaskError(f"{subject} is {loss.item()} at the start; check inputs and targets.")
    if overrides(task, "before_optimizer_step"):
        with _explained(f"the backward pass of task {task.name!r} fails"), preserved_generator():
            loss.backward()  # type: ignore[no-untyped-call]
        params = {name: param for name, param in module.named_parameters() if param.requires_grad}
        for name, param in params.items():
            params[name] = nn.Parameter(param.detach().float())
            params[name].grad = None if param.grad is None else param.grad.to_dense().float()
        with _explained(f"before_optimizer_step() of task {task.name!r} fails"), preserved_generator(), torch.no_grad():
            task.before_optimizer_step(params)
    return dataset


def overrides(task: Task, method: str) -> bool:
    """Return whether a task has its own version of a method of `Task`."""
    return getattr(getattr(task, method), "__func__", None) is not getattr(Task, method)


def _first_loss(task: Task, module: nn.Module, batch: Batch) -> object:
    if not overrides(task, "loss_and_outputs"):
        with _explained(f"the model of task {task.name!r} fails on two training samples"):
            outputs = batch.outputs(module)
        return task.loss(outputs, batch.targets)
    result: object = task.loss_and_outputs(module, batch)
    if not isinstance(result, tuple | list) or len(result) != 2:
        raise TaskError(f"loss_and_outputs() of task {task.name!r} must return a pair: the loss and the outputs.")
    return result[0]


def _two_samples(task: Task, method: str) -> tuple[Dataset[Any], list[Any]]:
    """Load a data set and return it with its first two samples."""
    with _explained(f"{method}() of task {task.name!r} failed"):
        dataset: Dataset[Any] = getattr(task, method)()
        if isinstance(dataset, IterableDataset):
            samples = peek(dataset, 2)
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
