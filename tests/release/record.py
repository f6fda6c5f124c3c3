"""Records each test's outcome as it ends, so that an interrupted run continues with the tests that have not passed."""

import hashlib
import json
from collections import defaultdict
from contextlib import suppress
from functools import cache

import pytest


def digest(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()[:16] if path.is_file() else ""


def read_outcomes(file, root):
    """Return the outcomes of each test, oldest first. Those of a test whose file has changed since are left out."""
    outcomes, digest_once = defaultdict(list), cache(digest)
    for line in file.read_text(encoding="utf-8").splitlines() if file.exists() else ():
        with suppress(json.JSONDecodeError):  # a run was killed while it wrote this line
            entry = json.loads(line)
            if entry["digest"] == digest_once(root / entry["test"].partition("::")[0]):
                outcomes[entry["test"]].append(entry["outcome"])
    return outcomes


class Recorder:
    """The pytest plugin for `--record FILE`."""

    def __init__(self, config, file):
        self._config, self._file = config, file
        self._passed = {test for test, seen in read_outcomes(file, config.rootpath).items() if seen[-1] == "passed"}
        self._reports = defaultdict(list)

    def pytest_collection_modifyitems(self, items):
        self._config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = [item for item in items if item.nodeid not in self._passed]

    def pytest_runtest_logreport(self, report):
        if hasattr(self._config, "workerinput"):
            return  # xdist sends the report to the first process, which alone writes
        self._reports[report.nodeid].append(report)
        if report.when in ("setup", "call"):
            return
        reports = self._reports.pop(report.nodeid)
        worst = next((one for one in reports if not one.passed), report)
        entry = {
            "test": report.nodeid,
            "digest": digest(self._config.rootpath / report.nodeid.partition("::")[0]),
            "outcome": worst.outcome,
            "seconds": round(sum(one.duration for one in reports), 2),
            "error": worst.longreprtext,
        }
        with self._file.open("a", encoding="utf-8") as file:
            file.write(f"{json.dumps(entry)}\n")

    def pytest_sessionfinish(self, session):
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed:
            session.exitstatus = pytest.ExitCode.OK
