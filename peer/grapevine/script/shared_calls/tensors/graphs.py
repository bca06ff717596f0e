"""Reads and runs the autograd graph of one call."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from grapevine.script.shared_calls.tensors.subclasses import plain_alias
from grapevine.system.torch_internals import node_number


def backward(results: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
    with torch.enable_grad():  # inside another backward pass, an alias would have no graph
        pairs = [
            (plain_alias(result), each)
            for result, each in zip(results, gradients, strict=True)
            if each is not None and result.requires_grad
        ]
    if pairs:
        torch.autograd.backward([result for result, _ in pairs], [each for _, each in pairs])


def _nodes(results: Iterable[Tensor], ends: Collection[Any]) -> list[Any]:
    """Return the nodes behind these results, without those behind the ends."""
    nodes: list[Any] = list({each.grad_fn for each in results}.difference(ends) - {None})
    found = {*nodes, *ends, None}
    for node in nodes:
        following = {each for each, _ in node.next_functions} - found
        found |= following
        nodes += following
    return nodes


def uses_foreign(
    results: Sequence[Tensor], own: Sequence[Tensor], first: int, is_new: Callable[[Tensor], bool]
) -> bool:
    """Return whether gradients would flow to a tensor that is neither one of its own nor new. first: the number of its first node."""
    known = set(map(id, own))
    for node in _nodes(results, {each.grad_fn for each in own}):
        if (variable := getattr(node, "variable", None)) is None:
            if node_number(node) < first:
                return True
        elif id(variable) not in known and not is_new(variable):
            return True
    return False


def twins_of(results: Sequence[Tensor]) -> dict[int, int]:
    """Return the number of the earlier result for each one that is the same tensor."""
    firsts = {id(each): number for number, each in reversed([*enumerate(results)])}
    return {number: firsts[id(each)] for number, each in enumerate(results) if firsts[id(each)] != number}


def dependencies(results: Sequence[Tensor]) -> dict[int, frozenset[int]]:
    """Return the results on which each result depends directly, by their numbers. Of equal results, the first one counts.

    The keys have the order in which the call has computed them."""
    edges = {(each.grad_fn, each.output_nr): number for number, each in reversed([*enumerate(results)]) if each.grad_fn}
    if len(edges) < 2:
        return {}
    behind: dict[Any, frozenset[int]] = {}
    for node in sorted(_nodes(results, ()), key=node_number):
        found = ({edges[edge]} if edge in edges else behind.get(edge[0], ()) for edge in node.next_functions)
        behind[node] = frozenset().union(*found)
    in_order = sorted(edges.items(), key=lambda pair: node_number(pair[0][0]))
    return {number: behind[node] for (node, _), number in in_order if behind[node]}
