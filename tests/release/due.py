"""Chooses the slow tests that a change concerns, and runs them within CI's budget of time.

A test file is linked to several sets of files: to itself, to what it imports or names, to the helpers and data in its
folder below tests/, to the source of each subject that lists it in subjects.toml, and to the modules in that source
after which it is named. It is due if a file in one of these sets has changed.

All due tests together may take hours, so the order matters. A file's relevance is the share of each set that has
changed, summed over its sets. Suppose that one of the 50 files of the subject `recovery` has changed. A test that
imports this file among 4 others has the relevance 1/5 + 1/50, and the subject's other tests have 1/50. A change of
`runtime/` concerns every test, but that set is large, so such a change does not displace the tests of another one.
"""

# ruff: noqa: T201

import argparse
import ast
import hashlib
import os
import subprocess
import sys
import time
import tomllib
from collections import defaultdict
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path, PurePosixPath
from typing import NamedTuple

BUDGET_MINUTES = 6

RECENT_S = 3 * 3600
"""Without CI_BASE, the change is what was not pushed, and what was committed this long before the last commit."""

_SELECTIONS = ("not (long or packages or arm64 or containers)", "long")
"""The `long` tests get the time that the others leave. The remaining markers belong to targets of make."""

_NO_TESTS = 5
"""pytest's exit code if the files have no test of a selection."""


class Plan(NamedTuple):
    files: dict[str, str]
    """The due test files, the most relevant first, each with a changed file that concerns it."""
    targets: dict[str, str]
    """The same for the due targets of make."""


def read_toml(root, name):
    return tomllib.loads((root / "tests/release" / name).read_text(encoding="utf-8"))


def promise_tests(root):
    return [test for tests in read_toml(root, "promises.toml").values() for test in tests]


def matching(files, patterns):
    """Return the files that begin with one of the patterns, in which `*` stands for any text."""
    return {file for file in files if any(fnmatchcase(file, f"{pattern}*") for pattern in patterns)}


def _git(root, *arguments):
    """Return the output, or None if git fails."""
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    return None if done.returncode else done.stdout.strip("\n\0")


def present_files(root):
    listing = _git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    return {name for name in listing.split("\0") if (root / name).is_file()}


def only_tests(files):
    return {file for file in files if file.startswith("tests/") and PurePosixPath(file).match("test_*.py")}


def changed_files(root, base):
    """Return the files that differ from the base commit, or all files if that commit is unknown."""
    if not base:
        committed_s = int(_git(root, "log", "-1", "--format=%ct") or 0)
        pushed = _git(root, "merge-base", "HEAD", "origin/HEAD") or "HEAD"
        base = _git(root, "rev-list", "-1", f"--min-age={committed_s - RECENT_S}", pushed)
    listing = base and _git(root, "diff", "--name-only", "--no-renames", "-z", f"{base}^{{commit}}", "--")
    if not base or listing is None:
        print(f"git does not know the base commit {base or 'of this change'}, so all files count as changed.")
        return present_files(root)
    new = _git(root, "ls-files", "-z", "--others", "--exclude-standard")
    return set(f"{listing}\0{new}".split("\0")) - {""}


def _users(root, files):
    """Return a function that gives the files which a test file imports or names, also through the tests' helpers."""
    modules = {}
    for file in files:
        if file.endswith(".py"):
            parts = file.removesuffix(".py").removesuffix("/__init__").split("/")
            modules[".".join(parts[1:] if parts[1:2] and parts[1].startswith("tidegate") else parts)] = file
    others = [(PurePosixPath(file).name, file) for file in files if not file.endswith(".py")]
    # The tests also name a page as `tidegate manual` does, such as "sites/devices".
    others += [(file[len("docs/") : -len(".md")], file) for file in matching(files, ["docs/*/*.md"])]

    @cache
    def used_directly(file):
        text = (root / file).read_text(encoding="utf-8") if (root / file).exists() else ""
        names = set()
        for node in ast.walk(ast.parse(text, file)):
            if isinstance(node, ast.Import):
                names |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                names |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
        return {modules[name] for name in names & modules.keys()} | {other for name, other in others if name in text}

    def used_by(test):
        used, unread = set(), [test]
        while unread:
            new = used_directly(unread.pop()) - used
            used |= new
            unread += [file for file in new if file.startswith("tests/") and file.endswith(".py")]
        return used

    return used_by


def choose(root, changed):
    present = present_files(root)
    files, tests = present | changed, only_tests(present)
    used_by = _users(root, files)
    helpers, named = defaultdict(set), defaultdict(set)
    for file in files - only_tests(files):
        helpers[tuple(file.split("/")[:2])].add(file)
        named[PurePosixPath(file).name].add(file)
    links = {test: [{test}, used_by(test), helpers[tuple(test.split("/")[:2])]] for test in tests}
    targets = {}
    for subject in read_toml(root, "subjects.toml").values():
        source = matching(files, subject["source"])
        for test in matching(tests, subject.get("tests", ())):
            links[test] += [source, named[PurePosixPath(test).name.removeprefix("test_")] & source]
        if source & changed:
            targets |= dict.fromkeys(subject.get("make", ()), min(source & changed))

    def order(test):
        relevance = sum(len(link & changed) / len(link) for link in links[test] if link)
        return -relevance, hashlib.sha256(f"{os.environ.get('TIDEGATE_SEED')}{test}".encode()).digest()

    reasons = {test: [min(link & changed) for link in links[test] if link & changed] for test in tests}
    return Plan({test: reasons[test][0] for test in sorted(tests, key=order) if reasons[test]}, targets)


def run(root, plan, pytest_command, budget_s):
    """Run the due tests until the budget is spent, and then the due targets. Return the exit code."""
    deadline_s = time.time() + budget_s
    options = ["--not-quick", f"--deadline={deadline_s}", *(f"--deselect={test}" for test in promise_tests(root))]
    for selection in _SELECTIONS if plan.files else ():
        if time.time() >= deadline_s:
            print(f"The budget is spent, so no test has run of the selection: {selection}", flush=True)
            continue
        code = subprocess.call([*pytest_command, *options, "-m", selection, *plan.files], cwd=root)
        if code not in (0, _NO_TESTS):
            return code
    return subprocess.call(["make", *plan.targets], cwd=root) if plan.targets else 0


def main(root):
    parser = argparse.ArgumentParser(prog="python -m tests.release.due", description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=BUDGET_MINUTES, help="no test starts after this time")
    parser.add_argument("--promises", action="store_true", help="print the tests that run for every commit instead")
    parser.add_argument("pytest", nargs="*", help="the command that runs tests; without it, only print what is due")
    options = parser.parse_args()
    if options.promises:
        print(*promise_tests(root), sep="\n")
        return 0
    plan = choose(root, changed_files(root, os.environ.get("CI_BASE")))
    for name, changed in (plan.files | {f"make {target}": file for target, file in plan.targets.items()}).items():
        print(f"{name} is due, because {'it' if changed == name else changed} has changed.")
    print(f"The slow tests of {len(plan.files)} files, and {len(plan.targets)} targets of make, are due.", flush=True)
    return run(root, plan, options.pytest, options.minutes * 60) if options.pytest else 0


if __name__ == "__main__":
    sys.exit(main(Path.cwd()))
