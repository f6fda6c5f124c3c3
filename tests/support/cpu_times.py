"""Reports which test files use the most CPU time, in pytest and in the processes that they start."""

import os
from collections import Counter

import psutil
import pytest


class CpuTimes:
    """The pytest plugin for `--cpu-times N`. A process counts for the file during which it is waited for."""

    def __init__(self, files_max, fork_server_pid):
        self._files_max, self._fork_server = files_max, psutil.Process(fork_server_pid)
        self._before_s = (0, 0)
        self._own_s, self._children_s, self._wall_s = Counter(), Counter(), Counter()

    def _since_last_s(self):
        times = os.times()
        now_s = sum(times[:2]), sum(times[2:4]) + sum(self._fork_server.cpu_times()[2:4])
        before_s, self._before_s = self._before_s, now_s
        return now_s[0] - before_s[0], now_s[1] - before_s[1]

    def pytest_collection_finish(self):
        self._since_last_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown":
            report.cpu_s = self._since_last_s()  # xdist sends the report to the first process
        return report

    def pytest_runtest_logreport(self, report):
        file, (own_s, children_s) = report.nodeid.partition("::")[0], getattr(report, "cpu_s", (0, 0))
        self._own_s[file] += own_s
        self._children_s[file] += children_s
        self._wall_s[file] += report.duration

    def pytest_terminal_summary(self, terminalreporter):
        columns = self._own_s, self._children_s, self._wall_s
        terminalreporter.section("seconds: CPU in pytest, CPU in child processes, and elapsed")
        for file, _ in (self._own_s + self._children_s).most_common(self._files_max):
            terminalreporter.line("".join(f"{column[file]:8.1f}" for column in columns) + f"  {file}")
        terminalreporter.line("".join(f"{column.total():8.1f}" for column in columns) + "  all files")
