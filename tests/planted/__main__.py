"""Checks that each test in bugs.toml passes without its bug, and fails with it. The bugs go into a copy."""

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from xml.etree import ElementTree

from tests.planted.tree import Bug, Tree, read_bugs


def run_test(tree: Tree, test: str) -> tuple[str, str]:
    """Return `passed`, `failed` or `did not run`, and pytest's output. A `long` test does not run, as in CI."""
    report = tree.root / "report.xml"
    report.unlink(missing_ok=True)
    command = [tree.python, "-m", "pytest", "-xq", "--tb=short", "-m", "not long", f"--junitxml={report}", test]
    done = subprocess.run(command, cwd=tree.root, env=tree.environment, capture_output=True, text=True, check=False)
    tags = {element.tag for element in ElementTree.parse(report).iter()} if report.exists() else set()
    output = done.stdout + done.stderr
    if "failure" in tags:
        return "failed", output
    return "passed" if done.returncode == 0 and "skipped" not in tags else "did not run", output


def check(tree: Tree, bug: Bug) -> tuple[str, str]:
    """Return `caught`, `SURVIVED` or `ERROR`, and the details."""
    outcome, output = run_test(tree, bug.test)
    if outcome != "passed":
        return "ERROR", f"Without the bug, {bug.test} {outcome}.\n{output}"
    try:
        with tree.planted(bug):
            outcome, output = run_test(tree, bug.test)
    except LookupError as error:
        return "ERROR", f"The bug can't be planted: {error}.\n"
    verdict = {"failed": "caught", "passed": "SURVIVED"}.get(outcome, "ERROR")
    return verdict, f"With the bug, {bug.test} {outcome}.\n{output}"


def main() -> int:
    bugs = {bug.name: bug for bug in read_bugs()}
    parser = argparse.ArgumentParser(prog="python -m tests.planted", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="the bugs to plant (default: all)")
    parser.add_argument("--verbose", action="store_true", help="also show how each test catches its bug")
    options = parser.parse_args()
    names, caught = options.names or list(bugs), 0
    if unknown := [name for name in names if name not in bugs]:
        parser.error(f"tests/planted/bugs.toml has no bug named {', '.join(unknown)}")
    with tempfile.TemporaryDirectory(prefix="tidegate-planted-") as folder:
        tree = Tree(Path(folder))
        for name in names:
            began_s = time.monotonic()
            verdict, details = check(tree, bugs[name])
            caught += verdict == "caught"
            sys.stdout.write(f"{verdict:8} {time.monotonic() - began_s:4.0f} s  {name}\n")
            if options.verbose or verdict != "caught":
                sys.stdout.write(details)
            sys.stdout.flush()
    sys.stdout.write(f"{caught} of {len(names)} planted bugs were caught.\n")
    return 0 if caught == len(names) else 1


if __name__ == "__main__":
    sys.exit(main())
