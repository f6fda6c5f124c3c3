"""Runs make's targets one after the other, keeps their results in build/release-check/, and makes one table of them.

A step's result holds for one state of all files. A test's result also outlasts a change of another test file, since
nothing imports those. So the repair of a test does not repeat the hours before it.
"""

import hashlib
import json
import re
import shlex
import subprocess
import time

from tests.release.record import digest, read_outcomes

STEPS = (
    "lint",
    "test",
    "docs",
    "test-rest",
    "test-packages",
    "test-containers",
    "test-docker",
    "test-previous",
    "test-long",
    "test-machines DEBIAN=12",
    "test-machines DEBIAN=13",
    "test-planted",
    "mutants",
    "site-programs",
    "simulate SEEDS=30",
    "soak MINUTES=60",
    "packages",
)
"""The arguments of make for each step."""


def fingerprints(root):
    """Return a hash of all files, and a hash of those on which any test may depend."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = sorted(subprocess.check_output(command, cwd=root, text=True).split("\0"))
    files = [root / name for name in names if (root / name).is_file()]
    shared = [file for file in files if not file.match("test_*.py")]

    def hash_of(some):
        listed = [(str(file.relative_to(root)), digest(file)) for file in some]
        return hashlib.sha256(repr(listed).encode()).hexdigest()[:12]

    return hash_of(files), hash_of(shared)


class ReleaseCheck:
    def __init__(self, root):
        self._root = root
        self._files, shared = fingerprints(root)
        self.folder = root / "build/release-check" / shared
        self.folder.mkdir(parents=True, exist_ok=True)

    def path(self, step, suffix):
        return self.folder / (re.sub(r"\W+", "-", step) + suffix)

    def result(self, step):
        saved = self._saved(step)
        return saved["result"] if saved["files"] == self._files else "not run"

    def run(self, step):
        """Run a step, without those of its tests that have passed."""
        record, began_s, result = self.path(step, ".jsonl"), time.monotonic(), "interrupted"
        command = ["make", *shlex.split(step), f"OPTIONS=--record={record.relative_to(self._root)}"]
        try:
            with self.path(step, ".log").open("a") as log:
                code = subprocess.call(command, cwd=self._root, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            result = "FAILED" if code else "passed"
        finally:
            if fingerprints(self._root)[0] != self._files:
                result = "FILES CHANGED"
                record.unlink(missing_ok=True)
            seconds = self._saved(step)["seconds"] + time.monotonic() - began_s
            draft = self.path(step, ".part")
            draft.write_text(json.dumps({"files": self._files, "result": result, "seconds": seconds}))
            draft.replace(self.path(step, ".json"))

    def table(self, steps):
        """Return a row for each step, and below them the tests that have failed, also if they passed later."""
        lines, named = [f"{'step':28}{'result':14}{'passed':>8}{'failed':>8}{'minutes':>9}"], []
        for step in steps:
            outcomes = read_outcomes(self.path(step, ".jsonl"), self._root)
            passed = sum(seen[-1] == "passed" for seen in outcomes.values())
            counts = f"{passed:8}{len(outcomes) - passed:8}" if outcomes else ""
            lines.append(f"{step:28}{self.result(step):14}{counts:16}{self._saved(step)['seconds'] / 60:9.1f}")
            named += [f"{', then '.join(seen)}: {test}" for test, seen in outcomes.items() if seen != ["passed"]]
        return "\n".join([*lines, *named])

    def _saved(self, step):
        file = self.path(step, ".json")
        return json.loads(file.read_text()) if file.exists() else {"files": "", "seconds": 0}
