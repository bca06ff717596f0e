"""Inspects and runs the autograd graph of one forward pass."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from grapevine.scripts.forward.hooks.tensors.subclasses import plain_alias
from grapevine.scripts.system.torch_internals import node_number


def backward(results: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
    """Backpropagate from those outputs that require a gradient and are given one."""
    with torch.enable_grad():  # inside another backward pass, an alias would have no graph
        pairs = [
            (plain_alias(result), each)
            for result, each in zip(results, gradients, strict=True)
            if each is not None and result.requires_grad
        ]
    if pairs:
        torch.autograd.backward([result for result, _ in pairs], [each for _, each in pairs])


def _nodes(results: Iterable[Tensor], ends: Collection[Any]) -> list[Any]:
    """Return the autograd nodes that are reachable from these outputs, stopping at `ends`."""
    nodes: list[Any] = list({each.grad_fn for each in results}.difference(ends) - {None})
    found = {*nodes, *ends, None}
    for node in nodes:
        following = {each for each, _ in node.next_functions} - found
        found |= following
        nodes += following
    return nodes


def reaches_outside_graph(
    results: Sequence[Tensor], own: Sequence[Tensor], first: int, is_new: Callable[[Tensor], bool]
) -> bool:
    """Return whether gradients would flow to a tensor from outside the forward pass, such as a stored hidden state.

    Args:
        results: The outputs of the forward pass.
        own: Its arguments and trainable parameters.
        first: The sequence number of its first autograd node.
        is_new: Returns whether the forward pass created a tensor.
    """
    known = set(map(id, own))
    for node in _nodes(results, {each.grad_fn for each in own}):
        if (variable := getattr(node, "variable", None)) is None:
            if node_number(node) < first:
                return True
        elif id(variable) not in known and not is_new(variable):
            return True
    return False


def duplicate_outputs(results: Sequence[Tensor]) -> dict[int, int]:
    """Map the index of each repeated output tensor to the index of its first occurrence."""
    firsts = {id(each): number for number, each in reversed([*enumerate(results)])}
    return {number: firsts[id(each)] for number, each in enumerate(results) if firsts[id(each)] != number}


def dependencies(results: Sequence[Tensor]) -> dict[int, frozenset[int]]:
    """Map the index of each output to the indices of the outputs that it directly depends on, if there are any.

    The keys are in the order of computation. A repeated output has the index of its first occurrence.
    """
    edges = {(each.grad_fn, each.output_nr): number for number, each in reversed([*enumerate(results)]) if each.grad_fn}
    if len(edges) < 2:
        return {}
    behind: dict[Any, frozenset[int]] = {}
    for node in sorted(_nodes(results, ()), key=node_number):
        found = ({edges[edge]} if edge in edges else behind.get(edge[0], ()) for edge in node.next_functions)
        behind[node] = frozenset().union(*found)
    in_order = sorted(edges.items(), key=lambda pair: node_number(pair[0][0]))
    return {number: behind[node] for (node, _), number in in_order if behind[node]}
