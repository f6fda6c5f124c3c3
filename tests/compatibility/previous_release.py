"""Runs the latest release's tests of the documented SDK, and the programs of its manual, on the code of this checkout.

    python -m tests.compatibility.previous_release [PYTEST_OPTIONS]

The tests and the manual come from git. The release's own packages are deleted from that copy, and
`new_code_plugin.py` checks where the code has come from. `public_tests.py` has the rule that chooses the tests.
"""

# ruff: noqa: T201 # it is a command

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.compatibility.public_tests import public_tests
from tests.support.commits import CHECKOUT, RELEASES, checkout_path, packages, unpack

_FOLDER = Path(__file__).resolve().parent


def run_on_new_code(tree, arguments):
    """Run pytest in a tree that has a release's tests, and return its exit code."""
    for package in packages(tree):
        shutil.rmtree(package)
    (tree / "new_code_plugin.py").symlink_to(_FOLDER / "new_code_plugin.py")
    path = checkout_path()
    unclosed = "-Wignore:Implicitly cleaning up <HTTPError"  # the release's helpers leave such responses open
    command = [sys.executable, "-m", "pytest", "-p", "new_code_plugin", unclosed, *arguments]
    return subprocess.run(command, cwd=tree, env=os.environ | {"PYTHONPATH": path}, check=False).returncode


def _adapt(tree, spellings):
    """The tests' own set-up is not promised. It starts today's components, so it gets today's spellings.

    The SDK's tests import lazily, so that an internal name that has gone fails only the tests that use it.
    """
    for file in tree.glob("tests/**/*.py"):
        text = file.read_text("utf-8")
        for old, new in spellings.items():
            text = text.replace(old, new)
        if file.match("tests/sdk/test_*.py"):
            text = re.sub(r"(?m)^from tidegate", "lazy from tidegate", text)
        file.write_text(text, "utf-8")


def main(words):
    release = RELEASES[-1]
    listed = tomllib.loads((_FOLDER / "exceptions.toml").read_text("utf-8"))
    exceptions = listed["left_out"]
    with tempfile.TemporaryDirectory(prefix="tidegate-release-") as folder:
        unpack(release.commit, tree := Path(folder))
        (CHECKOUT / "build").mkdir(exist_ok=True)
        (tree / "build").symlink_to(CHECKOUT / "build")  # it has other projects' programs
        tests = list(public_tests(tree))  # by the names that the release had
        _adapt(tree, listed["respelled"])
        for test, reason in exceptions.items():
            if not any(one.startswith(test.partition("[")[0]) for one in tests):
                sys.exit(f"exceptions.toml names {test}, which is not a public test of {release.name}")
            print(f"Left out: {test}\n    {reason}")
        tests = [test for test in tests if not test.startswith(tuple(exceptions))]
        print(f"Running {len(tests)} test functions of {release.name} on the code in {CHECKOUT}.", flush=True)
        return run_on_new_code(tree, [*tests, *(f"--deselect={test}" for test in exceptions), *words])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
