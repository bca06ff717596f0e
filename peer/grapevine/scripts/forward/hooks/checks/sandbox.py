"""Runs forward and backward passes for a shardability check, without side effects on the script."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from grapevine.scripts.forward.hooks.checks.operator_trace import SEED, OperatorTrace, OperatorTracer
from grapevine.scripts.forward.hooks.checks.output_attributes import OutputAttributes, possible_outputs
from grapevine.scripts.forward.hooks.checks.rounding import NUM_SUMS, folded
from grapevine.scripts.forward.hooks.checks.watch import StateWatcher
from grapevine.scripts.forward.hooks.profile.sharding_spec import RESULTS, NotShardable, side_effect
from grapevine.scripts.forward.hooks.reduction.gradients import captured
from grapevine.scripts.forward.hooks.tensors.call_context import Precision, running_statistics, seeded_rng
from grapevine.scripts.forward.hooks.tensors.graphs import (
    backward,
    dependencies,
    duplicate_outputs,
    reaches_outside_graph,
)
from grapevine.scripts.forward.hooks.tensors.inventory import ModuleInventory
from grapevine.scripts.forward.hooks.tensors.rows import Rows, slice_arguments
from grapevine.scripts.forward.hooks.tensors.trees import (
    FlatTree,
    OpaqueValue,
    OutputStructure,
    flatten_tree,
    has_changed,
    returns_input_dict,
    tensors_of,
)
from grapevine.sites.core.device_copies import fetch
from grapevine.system.torch_internals import is_compiler_loaded, own_buffers
from grapevine.training.torch_internals import next_node_number

#: Returns the `grad_outputs` for the backward pass of a run, given its outputs and its operator trace.
type GradOutputsFn = Callable[[list[Tensor], OperatorTrace], Sequence[Tensor | None]]


class SandboxOptions(NamedTuple):
    """The options of one run in the sandbox.

    Attributes:
        batch_dims: The batch dimension of each argument that has one, by leaf index.
        rows: The samples to compute, or None for all.
        grad_outputs_fn: Returns the `grad_outputs`. None skips the backward pass.
        random_value: The value that replaces random numbers that the model may branch on.
        jitters: Whether to inject rounding errors.
        repeats: Whether to run the forward pass twice, and use the second result.
    """

    batch_dims: Mapping[int, int] = {}
    rows: Rows | None = None
    grad_outputs_fn: GradOutputsFn | None = None
    random_value: float = 0.5
    jitters: bool = False
    repeats: bool = False


class RunResult(NamedTuple):
    """The outcome of one run in the sandbox.

    Attributes:
        results: The detached output tensors.
        structure: The structure of the output.
        trace: The operator trace.
        gradients: A short summary of the gradient of each trainable parameter and differentiable argument.
        fills_input_dict: Whether the module writes its outputs into the dict that is its first argument, and returns that dict.
        output_dependencies: The outputs from which each output was computed, by index.
        output_aliases: Maps each output that repeats an earlier one to the index of that one.
        reductions: For each output, the lengths of the reductions between the samples and it.
    """

    results: list[Tensor]
    structure: OutputStructure
    trace: OperatorTrace
    gradients: list[Tensor]
    fills_input_dict: bool
    output_dependencies: Mapping[int, frozenset[int]]
    output_aliases: Mapping[int, int]
    reductions: Sequence[frozenset[int]]


def _needs_graph(_: object) -> NoReturn:
    raise RuntimeError("the shardability check has no saved tensors for a backward pass")


class Sandbox:
    """Runs a module on copies of its arguments, and undoes its side effects.

    Args:
        module: The module to check.
        arguments: Its flattened arguments.
        compute: Calls the module with `(args, kwargs)`.
        attributes: The paths of the attributes to treat as outputs.

    Attributes:
        counters: The names of the global and closure variables that the runs changed, such as a call counter.
        assigned: The paths of other attributes to which a run assigned tensors.
    """

    def __init__(
        self, module: nn.Module, arguments: FlatTree, compute: Callable[[Any], Any], attributes: Sequence[str] = ()
    ) -> None:
        inventory = ModuleInventory(module)
        self.layers = inventory.layers
        self.parameters = inventory.parameters
        self.assigned: tuple[str, ...] = ()
        self._module = module
        self._attributes = OutputAttributes(module, attributes)
        self.counters: set[str] = set()
        self._arguments = arguments
        self._compute = compute
        self._precision = Precision(self.parameters[0].device)
        self._trained = [each for each in self.parameters if each.requires_grad and self._precision.is_grad_enabled]
        self._statistics = running_statistics(self.layers)
        self._needs_graph = False

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Allow runs inside a `with` block, with a fixed seed, copies of the running statistics, and `torch.compile` disabled."""
        device = self.parameters[0].device
        with ExitStack() as stack:
            # In inference mode, the tracer would see functions such as dropout instead of their operators.
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(seeded_rng(device, SEED))
            stack.enter_context(self._precision.restored(autocast=False))
            if is_compiler_loaded():
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            copies = {id(each): each.clone() for each in self._statistics}
            if copies:
                for buffers in map(own_buffers, self.layers):
                    if replaced := {name: each for name, each in buffers.items() if id(each) in copies}:
                        stack.callback(buffers.update, replaced)
                        buffers.update({name: copies[id(each)] for name, each in replaced.items()})
            self._copies = [*copies.values()]
            stack.enter_context(self._attributes.hidden())
            self._watch = StateWatcher(self.layers, self._copies)
            yield

    def run(self, leaves: Sequence[Any], options: SandboxOptions) -> RunResult:
        """Run the module on these flattened arguments. Its own errors propagate.

        Raises:
            NotShardable: If it has side effects or unsupported outputs.
        """
        if options.grad_outputs_fn is not None or self._needs_graph or not self._precision.is_grad_enabled:
            return self._run(leaves, options)
        try:
            # Dropping the saved tensors uses as little memory as `no_grad`, but the module still takes its training branches.
            with saved_tensors_hooks(lambda _: None, _needs_graph):
                return self._run(leaves, options)
        except RuntimeError as error:
            if "saved" not in str(error):
                raise
        self._needs_graph = True  # the module computes gradients inside its forward pass
        return self._run(leaves, options)

    def _run(self, leaves: Sequence[Any], options: SandboxOptions) -> RunResult:
        """Run the forward pass and the optional backward pass, look for side effects, and restore the script's state."""
        is_grad_enabled = self._precision.is_grad_enabled
        leaves = [
            each.detach().requires_grad_() if is_grad_enabled and _has_gradient(each) else each for each in leaves
        ]
        inputs = [each for each in leaves if is_grad_enabled and _has_gradient(each)]
        leaves = leaves if options.rows is None else slice_arguments(leaves, options.batch_dims, options.rows)
        arguments = self._arguments.build([each.clone() if isinstance(each, Tensor) else each for each in leaves])
        given = flatten_tree(arguments)
        first = next_node_number()
        gradients: dict[int, Tensor] = {}
        others = flatten_tree((arguments[0][1:], arguments[1]))
        tracer = OperatorTracer(
            self._copies, [each for each in tensors_of(given) if each.dim()], options.random_value, options.jitters
        )
        try:
            with captured([*self._trained, *inputs], gradients):
                with self._precision.restored(), tracer.tracing():
                    if options.repeats:
                        self._compute(given.build(given.leaves))
                    result = self._compute(arguments)
                self._attributes.check_copies(result, tracer.owns_memory)
                tree = flatten_tree(self._attributes.take_output(result), objects=True)
                fills_input_dict = returns_input_dict(arguments, result)
                results = tensors_of(tree)
                output_dependencies = {}
                structure = OutputStructure.of(tree, given)
                if any(each.layout is not torch.strided or each.is_nested or each.is_quantized for each in results):
                    raise OpaqueValue
                if fills_input_dict:  # the first argument is the output, so it may change
                    changed_arguments = has_changed(others, (arguments[0][1:], arguments[1]))
                else:
                    changed_arguments = has_changed(given, arguments)
                if changed_arguments:
                    raise NotShardable(side_effect("changes its arguments"))
                if changed := self._watch.find_change():
                    self.assigned = possible_outputs(self._module, self._watch.assigned_attributes())
                    raise NotShardable(side_effect(f"changes {changed}"))
                if options.rows is None and not options.jitters:
                    if reaches_outside_graph(results, [*self._trained, *tensors_of(given)], first, tracer.owns_memory):
                        raise NotShardable(
                            side_effect("sends gradients to a tensor that is neither an argument nor its parameter")
                        )
                    output_dependencies = dependencies(results) if options.grad_outputs_fn is not None else {}
                if options.grad_outputs_fn is not None and is_grad_enabled:
                    grad_outputs = options.grad_outputs_fn(results, tracer.trace)
                    with tracer.tracing():
                        backward(results, grad_outputs)
                    if changed := self._watch.find_change():
                        raise NotShardable(side_effect(f"changes {changed} in the backward pass"))
        except OpaqueValue:
            raise NotShardable(RESULTS) from None
        except Exception:
            if not tracer.obstacle:
                raise
        finally:
            self.counters |= self._watch.counters()
            self._watch.restore()
        has_unsupported_gradients = any(
            options.grad_outputs_fn is None or each.is_sparse or each.is_complex() for each in gradients.values()
        )
        if tracer.refused_write is not None:
            name = self._watch.name_of(self._watch.contents.sharing_memory(tracer.refused_write))
            raise NotShardable(side_effect(f"changes {name} in place"))
        if tracer.obstacle or has_unsupported_gradients:
            raise NotShardable(tracer.obstacle or side_effect("calls `backward`, or has sparse or complex gradients"))
        zeros = torch.zeros(NUM_SUMS, dtype=torch.float32, device="cpu")
        owners = () if options.grad_outputs_fn is None else (*self._trained, *inputs)
        sums = fetch([folded(gradients[each]) if each in gradients else zeros for each in map(id, owners)])
        values = [each.detach().as_subclass(Tensor) for each in results]
        aliases, reductions = duplicate_outputs(results), [*map(tracer.reductions_of, results)]
        return RunResult(
            values, structure, tracer.trace, sums, fills_input_dict, output_dependencies, aliases, reductions
        )


def _has_gradient(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.requires_grad
