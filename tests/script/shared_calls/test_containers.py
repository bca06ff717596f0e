"""Changes of watched containers are noticed and undone."""

from __future__ import annotations

from collections import Counter, deque

from grapevine.script.shared_calls.trials.containers import Containers


def test_only_changed_containers_are_named_and_all_get_their_items_back() -> None:
    counter, empty, same, queue = Counter(a=5), dict[str, int](), {"b": 1.5}, deque([1, 2], 2)
    containers = Containers([counter, empty, same], [queue])
    same["b"] += 0
    assert not any(containers.changes())
    counter["a"], empty["c"] = 6, 1
    queue.append(3)
    assert [each for each, _ in containers.changes()] == [counter, empty, queue]
    containers.restore()
    assert (counter, empty, [*queue]) == ({"a": 5}, {}, [1, 2])
