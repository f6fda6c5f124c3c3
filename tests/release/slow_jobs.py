"""Chooses CI's slow jobs: those whose inputs have changed, and those whose turn it is.

`python -m tests.release.slow_jobs` prints them as arguments for make, and its reasons to stderr.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

_LIBRARIES = ("pyproject.toml", ".ci/constraints.txt")
_PACKAGES = (*_LIBRARIES, "packaging/", "tests/machines/")
INPUTS = {
    "packages": (
        *_PACKAGES,
        *("admin/tidegate_admin/install/", "cli/tidegate_cli/after_upgrade.py", "edge/tidegate_edge/upgrade/"),
        *("docs/install/", "tests/e2e/test_installing.py"),
    ),
    "arm64": (*_PACKAGES, "Dockerfile", "tests/containers/images.py"),
    "test-containers": (
        *_LIBRARIES,
        *("Dockerfile", ".dockerignore", "compose.yaml", "packaging/container/", "deploy/", "tests/containers/"),
        *("admin/tidegate_admin/install/", "runtime/tidegate_runtime/container.py"),
        *("docs/install/containers.md", "docs/install/kubernetes.md"),
    ),
    "test-pythons": (*_LIBRARIES, "runtime/tidegate_runtime/tasks.py", "runtime/tidegate_runtime/tls/"),
    "demo-lowest": _LIBRARIES,
}
"""The files and folders that concern each job most. A file's `long` tests are a job too, with it as their input."""

MARKERS = ("packages", "arm64")
"""These jobs are the tests that have the marker. The others in `INPUTS` are targets of make."""

LONG_FILES_MAX = 2
"""All `long` tests together take hours, so a change of many files starts only those of the most changed ones."""

PARTS = {"tests/sinks/test_faults.py": 11}
"""These files' `long` tests take too long for one turn. The rotation has a job `FILE:NUMBER` for each part."""

RECENT_S = 3 * 3600
"""Without CI_BASE, the change is what was not pushed, and what was committed this long before the last commit."""

TURN_S = 7 * 3600
"""Without CI_TURN, the last commit's time gives the turn. So a repair usually meets the job that has failed."""


def job_of(test):
    """Return the slow job that a pytest item belongs to, or None if it runs for every commit."""
    if test.get_closest_marker("long"):
        return test.nodeid.partition("::")[0]
    return next(filter(test.get_closest_marker, MARKERS), None)


def items_of(job, items):
    """Return the pytest items that a job runs."""
    name, _, part = job.partition(":")
    whole = [item for item in items if job_of(item) == name]
    return whole[int(part) - 1 :: PARTS[name]] if part else whole


def jobs_in_rotation(file):
    """Return the jobs that together run each of a file's `long` tests once."""
    return [f"{file}:{part + 1}" for part in range(PARTS[file])] if file in PARTS else [file]


def _git(root, *arguments):
    """Return the output, or None if git fails."""
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    return None if done.returncode else done.stdout.strip()


def _files_with(root, pattern):
    files = [file for file in root.glob("tests/**/test_*.py") if re.search(pattern, file.read_text("utf-8"))]
    return sorted(file.relative_to(root).as_posix() for file in files)


def _changed_files(root, base):
    """Return the files that differ from a commit, the most changed first, or None if the commit is unknown."""
    listing = _git(root, "diff", "--numstat", "--no-renames", "-z", f"{base}^{{commit}}", "--") if base else None
    if listing is None:
        return None
    rows = [row.split("\t", 2) for row in listing.split("\0") if row]
    rows.sort(key=lambda row: -sum(int(count) for count in row[:2] if count != "-"))
    return [name for *_, name in rows]


def choose(root, environment):
    """Return the reason for each job that is due, and the changed files whose `long` tests exceed the limit."""
    committed_s = int(_git(root, "log", "-1", "--format=%ct") or 0)
    pushed = _git(root, "merge-base", "HEAD", "origin/HEAD") or "HEAD"
    base = environment.get("CI_BASE") or _git(root, "rev-list", "-1", f"--min-age={committed_s - RECENT_S}", pushed)
    turn = int(environment.get("CI_TURN") or committed_s // TURN_S)
    long_files = _files_with(root, r"mark\.long\b|every_release\((?!.*is_cheap)")
    changed = _changed_files(root, base)

    due = {list(INPUTS)[turn % len(INPUTS)]: "it is its turn"}
    for job, inputs in INPUTS.items():
        if changed is None:
            due[job] = "it is not known what has changed"
        elif found := [name for name in changed if name.startswith(inputs)]:
            due[job] = f"{found[0]} has changed"
    changed_long = [name for name in changed or () if name in long_files]
    if len(changed_long) < LONG_FILES_MAX:
        rotation = [job for file in long_files for job in jobs_in_rotation(file)]
        due[rotation[turn % len(rotation)]] = "it is its turn"
    return due | dict.fromkeys(changed_long[:LONG_FILES_MAX], "it has changed"), changed_long[LONG_FILES_MAX:]


def make_arguments(root, jobs):
    """All tests share one run of pytest, which collects only their files."""
    targets = [job for job in jobs if job in INPUTS and job not in MARKERS]
    tests = [job for job in jobs if job not in targets]
    whole = [job.partition(":")[0] for job in tests]
    files = [file for job in whole for file in (_files_with(root, rf"mark\.{job}\b") if job in MARKERS else [job])]
    return ["test-jobs", *targets, f"JOBS={','.join(tests)}", f"JOB_FILES={' '.join(dict.fromkeys(files))}"]


if __name__ == "__main__":
    checkout = Path(__file__).parents[2]
    if not (os.environ.get("CI_TURN") or "0").isdecimal():
        sys.exit(f"error: CI_TURN is {os.environ['CI_TURN']!r}. Set it to a whole number, such as that of the run.")
    reasons, left = choose(checkout, os.environ)
    sys.stderr.writelines(f"{job} is due, because {reason}.\n" for job, reason in reasons.items())
    if left:
        sys.stderr.write(f"These files have changed too, but their long tests exceed the limit: {' '.join(left)}\n")
    sys.stdout.write(f"{shlex.join(make_arguments(checkout, reasons))}\n")
