"""A plugin of pytest that appends the duration of each test to the file TEST_DURATIONS. .ci/run writes one file for each group.

A line has the seconds on the clock, the processor seconds of pytest's worker, and the test. Both include the fixtures. The processor time
hardly depends on the load of the host, but lacks the processes that the test starts. `sort -rn FILE | head` lists the longest tests.
"""

import os
import time
from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    began, used = time.monotonic(), time.process_time()
    result = yield
    if path := os.environ.get("TEST_DURATIONS"):
        with open(path, "a") as file:
            file.write(f"{time.monotonic() - began:.2f}\t{time.process_time() - used:.2f}\t{item.nodeid}\n")
    return result
