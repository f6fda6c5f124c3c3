"""Starts no test after a deadline, and reports the tests that have not run."""

import time
from collections import Counter

import pytest


class Deadline:
    """The pytest plugin for `--deadline`. A test that has begun runs to its end, so a hang is still a failure."""

    def __init__(self, deadline_s):
        self._deadline_s = deadline_s
        self._collected, self._started = [], set()

    def pytest_collection_finish(self, session):
        self._collected = [item.nodeid for item in session.items]

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids):
        self._collected = ids

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self):
        return time.time() >= self._deadline_s or None  # True tells pytest that the test is dealt with

    def pytest_runtest_logstart(self, nodeid):
        self._started.add(nodeid)

    def pytest_terminal_summary(self, terminalreporter):
        left = Counter(test.partition("::")[0] for test in self._collected if test not in self._started)
        if left:
            terminalreporter.section(f"{left.total()} due tests have NOT RUN, because the budget of time was spent")
            for file, count in left.items():
                terminalreporter.line(f"{count:5}  {file}")
            terminalreporter.line("To give them more time, run: make test-due BUDGET_MINUTES=600")
