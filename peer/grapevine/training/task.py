"""Defines `Task`, the class that a user implements to train a model, and calls its methods.

A task defines the model, the data and the loss. It does not depend on the peers: other modules decide which peer trains on which samples
and how gradients are used. `examples/my_task.py` is a complete task.
"""

import dis
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from numbers import Integral
from types import MappingProxyType
from typing import Any, ClassVar, Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from grapevine.system.user_code import names_in, signature_of
from grapevine.system.user_errors import describe_error
from grapevine.training.devices import CPU, share_default_device
from grapevine.training.fake_quantizers import observe_weights
from grapevine.training.fetching import fetch
from grapevine.training.moving import moved
from grapevine.training.seeding import preserved_generators, seed_accelerators, seeded
from grapevine_topology.suggestion import closest_name

Optimizer = torch.optim.Optimizer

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
#: The optional methods that Grapevine calls with positional arguments. Do not add another method to `Task`, because existing tasks may
#: use its name: use a registration, or the return value of an existing method.
_OPTIONAL_METHODS: Final = (
    *("loss_and_outputs", "before_optimizer_step", "learning_rate_factor", "saved_state", "shard_stream"),
    *("accuracy", "evaluate"),
)
#: The advice for a program that does not fit a task.
AS_SCRIPT: Final = "train the program as a script, with `grapevine run train.py`"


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
        return Batch(*moved((self.arguments, self.targets), device))


class Task(ABC):
    """Base class for a training problem (model, data and loss) that Grapevine trains with its own loop.

    The commands `up`, `peer`, `simulate` and `compare` load a subclass with `--task job.py:Job` or `--task module:Class`, and `fit`
    takes the class. Implement the four abstract methods, and override others if necessary. Declare hyperparameters with `option`, and
    react to epochs and validations with `hook`. Each peer calls the constructor once, without arguments, and uses this
    object and its one model for training, evaluation and saving. The global random generators are seeded first, so all peers get the
    same problem. The methods run on several threads, so open an SQLite connection with `check_same_thread=False`.

    Attributes:
        name: The name of the task in logs and metrics. The default is the name of the class.
        defaults: Default values of options for this task, such as `lr`, `batch_size`, `chunks` (micro-batches per batch) and `optimizer`.
            The keys are the names in the config file. `lr` applies to every optimizer, unless `optimizer` is `sgd` or `momentum` here.
        repeatable: Whether the gradient depends only on the samples and the parameters. Set it only if the task has no dropout, no random
            augmentation and no state. Grapevine then saves the time for seeding generators, and simulated peers share one model.
        loader: Keyword arguments for `DataLoader`: `collate_fn`, and for training also `sampler`, `batch_sampler`, `num_workers` and the
            others. With workers, the random numbers that a dataset draws depend on the number of workers. `collate_fn` runs in a worker, or
            in the process that computes the gradients.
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
    _has_options_per_object: ClassVar[bool] = True  # see `DeclaredOption`

    @abstractmethod
    def model(self) -> nn.Module:
        """Build the model, or return one that the constructor has built. Each peer calls this once, with the same seed.

        Peers average trainable parameters and persistent float buffers (BatchNorm statistics). Each peer keeps its own integer buffers
        and frozen parameters, such as an EMA teacher. Checkpoints and the final model contain all of them that have changed.

        This method runs before the data methods, and again if they change an attribute that it reads. If a layer initializes itself in
        its first forward pass, all peers run one pass on the same batch. With private data, they average their own initializations.

        Returns:
            The model, on the CPU or already on `--device`. Its trainable parameters are float32 or bfloat16; the optimizer always
            gets them in float32. `channels_last` applies to the forward and backward passes.
        """

    @abstractmethod
    def train_data(self) -> Dataset[Any]:
        """Load the full training set. Grapevine shards it among the peers, except with `--partition own`.

        A `TensorDataset` is read without a Python loop over its samples. An `IterableDataset` keeps its order, and each of N peers gets
        every N-th sample, or its `shard_stream`. Grapevine calls the dataset's `set_epoch`, also in the workers of `loader`. A map-style
        dataset must keep its length. The dataset may be on the GPU, unless `loader` has workers.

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

        Override this method for `torch.autocast`, or for a loss that needs the model. Do not call `backward()`, and use no
        `GradScaler`: Grapevine scales the loss if the model computes in float16. It repeats a pass that overflows with a smaller scale, so
        side effects other than those on buffers repeat too. Backward hooks see scaled gradients, and `before_optimizer_step` unscaled ones.

        Args:
            model: The model, on the peer's device. In an evaluation, `model.training` is False and gradients are disabled.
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
        DDP. It must then compute the same result on all peers. With gossip or local steps, it gets the peer's own gradient. If a late
        batch and the next one finish in one round, that is their sum.

        Args:
            params: The trainable parameters by name, in float32. They are on the CPU or on `--device`, so create new tensors on
                their device. `.grad` is None if the batch did not use the parameter, or if its gradients cancel exactly. The parameter
                then gets no weight decay or momentum.
        """

    def accuracy(self, outputs: Any, targets: Any) -> float | None:
        """Compute the top-1 accuracy of a batch. An override always gets tensors on the CPU.

        Args:
            outputs: Class scores of shape `[batch, classes]`, or an object that has them as `logits`, as with Hugging Face.
            targets: Integer class labels of shape `[batch]`, or a dict that has them as `labels` or `label`.

        Returns:
            The fraction of correct predictions, or None if the arguments have another form.
        """
        outputs = outputs.get("logits") if isinstance(outputs, Mapping) else getattr(outputs, "logits", outputs)
        if isinstance(targets, Mapping):
            targets = targets.get("labels", targets.get("label"))
        if not isinstance(outputs, Tensor) or not isinstance(targets, Tensor):
            return None
        if outputs.ndim != 2 or targets.ndim != 1 or targets.is_floating_point():
            return None
        return (outputs.argmax(1) == targets).float().mean().item()

    def evaluate(self, model: nn.Module) -> Mapping[str, float]:
        """Compute additional metrics, which are shown beside loss and accuracy.

        One peer calls this method in each validation, and its training waits for it. What the method stores in the task is kept, except
        in a rehearsal at the start, or if Grapevine interrupts a validation that is too slow. A change of the training that not all peers
        would get ends the run: make it in a `hook`. If the method fails on an accelerator, Grapevine calls it again on the CPU.

        Args:
            model: The model, on `--device` and in evaluation mode. Gradients are disabled. If you call it with tensors on the CPU, it
                computes on the device, and returns tensors on the CPU.

        Returns:
            The metrics by name, such as `{"BLEU": 31.2}`. By default there are none. A tensor or a list becomes `recall/0`, `recall/1`
            and so on. The other peers show only the first 64 metrics.
        """
        return {}

    def optimizer(self, params: Mapping[str, nn.Parameter], name: str, lr: float) -> Optimizer | Any:
        """Build the optimizer. Override this method for parameter groups, a scheduler or several optimizers.

        Args:
            params: The trainable parameters by name. A task that keeps its model can also use the model's `parameters()`.
            name: The value of `--optimizer`.
            lr: The value of `--lr`. If no rate is given and the method passes this one on, it is called again with the default of the
                optimizer's class (the lowest of several), except for SGD.

        If your method has a further parameter ``num_training_steps``, it gets the length of the run for its scheduler.
        Grapevine makes your `Adam` or `AdamW` fused, unless you set `fused` or `foreach`. It calls `train()` of a schedule-free
        optimizer, and validates and saves the weights of its `eval()`.

        Returns:
            An optimizer, a pair of it and a scheduler, a list of these, or any form of Lightning's `configure_optimizers`. Several
            optimizers need disjoint parameters, and all step after each backward pass. A bare scheduler in a pair counts steps;
            `{"scheduler": ..., "interval": "epoch"}` counts epochs. `ReduceLROnPlateau` gets the validations. Grapevine multiplies
            the resulting rates by `learning_rate_factor`.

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
            planned: The value of `samples` at the end of the run, or None if it is unknown. With only `--max-rounds` or
                `--max-seconds`, it is extrapolated in each round, so that ``samples / planned`` is the fraction of the rounds or the time.

        Returns:
            The current multiplier of the learning rate.
        """
        return 1.0

    def saved_state(self, model: nn.Module) -> Mapping[str, Tensor]:
        """Select what `--save` and `grapevine export` write, for example only an adapter. Checkpoints do not depend on it.

        If it fails, Grapevine saves the model's `state_dict()`, and then reports the error.

        For LoRA, return `peft.get_peft_model_state_dict(model)`. `PeftModel.from_pretrained` loads the file if you name it
        `adapter_model.safetensors`, and write the configuration to its folder with `LoraConfig.save_pretrained`.

        Args:
            model: The model with the final weights, on the CPU. This method may change it.

        Returns:
            The tensors by name. The default is `model.state_dict()`.
        """
        return model.state_dict()

    def shard_stream(self, dataset: IterableDataset[Any], index: int, count: int) -> IterableDataset[Any]:
        """Select one peer's shard of a stream, such as some of its files, so that the peer need not read the rest.

        Without an override, each peer reads the whole stream and keeps every N-th sample. The method is not called with `--partition own`,
        or with `shared-batch`, where any peer may compute any sample. An open run uses up to eight shards, however many peers join.

        For Hugging Face, return `datasets.distributed.split_dataset_by_node(dataset, rank=index, world_size=count)`.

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
            labels = np.asarray(moved(dataset.targets, CPU))
        else:
            samples = fetch(dataset, range(num_samples(dataset)))
            if samples and isinstance(samples[0], Mapping):
                raise TaskError(
                    f"the samples of task {self.name!r} are dicts, without labels: use --partition iid or override targets()."
                )
            labels = np.asarray(moved([sample[-1] for sample in samples], CPU))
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
        name = type(dataset).__name__
        if isinstance(dataset, DataLoader):
            raise TaskError(
                f"train_data() and test_data() must return a dataset, not a {name}: return its dataset, and put its arguments "
                "into the task's loader, as in loader = {'batch_size': 32, 'num_workers': 2}."
            )
        lacks = "can't be indexed" if hasattr(dataset, "__len__") else "has no length"
        raise TaskError(f"{name} {lacks}: give it __len__ and __getitem__, or make it an IterableDataset.")
    return len(dataset)


def build_model(task: Task, seed: int) -> nn.Module:
    """Call `Task.model` with seeded generators, and restore them. Raises TaskError."""
    with preserved_generators(), seeded(seed, CPU):
        seed_accelerators(seed)
        with explained(f"model() of task {task.name!r} failed"):
            module = task.model()
        share_default_device()
    if not isinstance(module, nn.Module):
        raise TaskError(f"model() of task {task.name!r} returns {type(module).__name__}, not a torch.nn.Module.")
    observe_weights(module)
    return module


def stream_shard(task: Task, dataset: IterableDataset[Any], index: int, count: int) -> IterableDataset[Any]:
    """Return the checked result of `Task.shard_stream`. Raises TaskError."""
    with explained(f"shard_stream() of task {task.name!r} failed"):
        shard: object = task.shard_stream(dataset, index, count)
    if shard is dataset or not isinstance(shard, IterableDataset):
        found = "its argument" if shard is dataset else type(shard).__name__
        raise TaskError(f"shard_stream() of task {task.name!r} must return a new IterableDataset, not {found}.")
    return shard


def overrides(task: Task, method: str) -> bool:
    """Return whether a task has its own version of a method of `Task`."""
    return inspect.getattr_static(task, method) is not vars(Task)[method]


def check_attributes(task: Task) -> None:
    """Raise TaskError if an attribute of a task can't take the place of its namesake in `Task`."""
    for method in _OPTIONAL_METHODS:
        own: object = getattr(task, method)
        is_submodule = isinstance(own, nn.Module) and method != "accuracy"  # a metric of TorchMetrics is a module
        if is_submodule or not callable(own):
            raise TaskError(
                f"the attribute {method} of task {task.name!r} hides Task.{method}(); give it another name."
            )
        arguments = list(signature_of(getattr(Task, method)).parameters)
        try:
            signature_of(own, follow_wrapped=False).bind(*arguments[1:])
        except TypeError:
            raise TaskError(
                f"{method}() of task {task.name!r} must take the arguments ({', '.join(arguments)}), or have another name."
            ) from None
    size: object = task.eval_batch_size
    if size is not None and not (isinstance(size, Integral) and int(size) >= 0):
        raise TaskError(f"eval_batch_size of task {task.name!r} is {size!r}; use a positive integer, or None.")


def has_step_code(task: Task) -> bool:
    """Return whether an optimizer step involves objects of the task."""
    return overrides(task, "optimizer") or overrides(task, "before_optimizer_step")


def mentions(task_class: type[Task], name: str) -> bool:
    """Return whether the methods that a subclass adds to `Task` use an attribute or a global variable with this name."""
    bases = (base for base in task_class.__mro__ if base not in Task.__mro__)
    return any(name in _names(member) for base in bases for member in vars(base).values())


def uses(task: Task, method: str, name: str) -> bool:
    """Return whether a method of the task, or another one that it calls, uses an attribute with this name."""
    found, pending = set[str](), [method]
    while pending:
        member = getattr(type(task), pending.pop(), None)
        pending += (new := _names(member.fget if isinstance(member, property) else member) - found)
        found |= new
    return name in found


def share_attribute(task: Task, writer: str, reader: str) -> bool:
    """Return whether one method may leave a value in the task that another one uses."""
    code = getattr(inspect.unwrap(getattr(task, writer)), "__code__", None)
    stored = [each.argval for each in (dis.get_instructions(code) if code else ()) if each.opname == "STORE_ATTR"]
    return any(uses(task, writer, name) and uses(task, reader, name) for name in (*stored, *vars(task)))


def _names(code: object) -> set[str]:
    if inspect.isfunction(code):
        code = getattr(inspect.unwrap(code), "__code__", None)
    return {*names_in(code)} if inspect.iscode(code) else set()


@contextmanager
def explained(what: str) -> Iterator[None]:
    """Convert any exception in a `with` block to a TaskError with a one-line message that starts with `what`."""
    try:
        yield
    except TaskError:
        raise
    except (Exception, SystemExit) as error:
        raise TaskError(f"{what}: {describe_error(error)}.") from error
