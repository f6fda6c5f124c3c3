"""Provides another commit's programs, for tests of old components with new ones and for side-by-side measurements."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes import TidegatePart

RELEASED = "3aeb5a4"
CHECKOUT = Path(__file__).parents[2]


def unpack(commit: str, directory: Path) -> str:
    """Put a commit's source into `directory`; returns the PYTHONPATH by which it runs on this checkout's libraries.

    Raises:
        LookupError: the checkout has no such commit.
    """
    command = ["git", "-C", str(CHECKOUT), "archive", "--", commit]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        raise LookupError(f"this checkout has no commit {commit}")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    path = os.pathsep.join(str(package.parent) for package in packages(directory))
    where = [sys.executable, "-c", "import tidegate_edge; print(tidegate_edge.__file__)"]
    assert str(directory) in subprocess.check_output(where, env=os.environ | {"PYTHONPATH": path}, text=True)
    return path


def packages(tree: Path) -> list[Path]:
    return sorted(path.parent for path in tree.glob("*/tidegate*/__init__.py"))


@contextmanager
def parts_of(python_path: str) -> Iterator[None]:
    """Edges, bridges and nodes that are started in here are that source's. Clients and devices stay today's."""
    before, TidegatePart.source = TidegatePart.source, {"PYTHONPATH": python_path}
    try:
        yield
    finally:
        TidegatePart.source = before
