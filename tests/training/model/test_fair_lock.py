"""Tests the lock with which threads take turns at the objects of a task."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from grapevine.training.model.fair_lock import FairLock

SECONDS = 20.0


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def test_threads_get_the_lock_in_the_order_of_their_requests() -> None:
    lock, order = FairLock(), []

    def take_turn(number: int, is_waiting: Event) -> None:
        def cancelled() -> bool:
            is_waiting.set()
            return False

        assert lock.acquire(SECONDS, cancelled)
        order.append(number)
        lock.release()

    with ThreadPoolExecutor(3) as threads:
        with lock:
            for number in range(3):
                threads.submit(take_turn, number, is_waiting := Event())
                assert is_waiting.wait(SECONDS)
            assert lock.is_awaited
        take_turn(3, Event())
    assert order == [0, 1, 2, 3]


def test_it_is_reentrant_and_a_thread_that_gives_up_leaves_the_queue() -> None:
    lock = FairLock()
    with ThreadPoolExecutor(1) as other:
        with lock:
            assert lock.acquire(0)
            lock.release()
            assert not other.submit(lock.acquire, 0).result()
            assert not other.submit(lock.acquire, cancelled=lambda: True).result(SECONDS)
            assert not lock.is_awaited
        assert other.submit(lock.acquire, 0).result()


def test_an_evicted_owner_does_not_release_the_lock_of_the_next_one() -> None:
    lock = FairLock()
    with ThreadPoolExecutor(1) as hung:
        assert hung.submit(lock.acquire).result()
        lock.evict_after(0)
        assert lock.acquire(0)
        hung.submit(lock.release).result()
        assert not hung.submit(lock.acquire, 0).result()
