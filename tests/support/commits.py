"""Lists the releases, and provides their programs. Benchmarks can also run those of any other commit."""

import compileall
import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support.processes import TidegatePart

CHECKOUT = Path(__file__).parents[2]
_CACHE = CHECKOUT / "build/releases" / sys.implementation.cache_tag


@dataclass(frozen=True, order=True)
class Release:
    """An earlier version. A later one compares as greater."""

    date: str
    name: str = field(compare=False)
    commit: str = field(compare=False)
    version: str = field(compare=False)
    """The version that its programs report."""

    def tree(self) -> Path:
        """Return the folder with its source, which is unpacked and compiled once for all tests and runs.

        Raises:
            LookupError: the checkout lacks the commit.
        """
        _CACHE.mkdir(parents=True, exist_ok=True)
        folder = _CACHE / self.commit
        with folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (complete := folder / ".complete").exists():
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir()
                unpack(self.commit, folder)
                for package in packages(folder):
                    compileall.compile_dir(package, quiet=2)
                # Without this, its programs would report the version of this checkout.
                (about := folder / f"wire/tidegate-{self.version}.dist-info").mkdir()
                (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: tidegate\nVersion: {self.version}\n")
                complete.touch()
        return folder

    def python_path(self) -> str:
        """Return the PYTHONPATH by which it runs on this checkout's libraries."""
        return _python_path(self.tree())


RELEASES = (
    V0_1_0 := Release("2026-12-18", "0.1.0", "3aeb5a4", "0.1.0"),
    V0_2_0_PREVIEW := Release("2026-12-25", "0.2.0-preview", "75df0a4", "0.2.0.dev0"),
    V0_2_0 := Release("2026-12-26", "0.2.0", "8fcca39", "0.2.0.dev0"),
    V0_3_0 := Release("2026-12-27", "0.3.0", "518f5a8", "0.3.0"),
    V0_4_0 := Release("2026-12-30", "0.4.0", "b1dce1e", "0.4.0"),
    V0_5_0 := Release("2027-01-03", "0.5.0", "886c345", "0.5.0"),
    V0_6_0 := Release("2027-01-08", "0.6.0", "a964656", "0.6.0"),
)
"""Oldest first. After a release, add it here, and the upgrade tests start from it too."""

EVENT_LOG_2 = Release("2026-12-25", "event-log-2", "5aef311", "0.2.0.dev0")
"""No release writes this format, but the edge still migrates it."""


def every_release(*, since: Release = V0_1_0, before: Release | None = None, is_cheap: bool = False):
    """Run a test with each `release` in the range. Unless it is cheap, all cases but the last are marked `long`."""
    chosen = [one for one in RELEASES if one >= since and (before is None or one < before)]
    cases = [
        pytest.param(one, id=one.name, marks=[] if is_cheap or one is chosen[-1] else [pytest.mark.long])
        for one in chosen
    ]
    return pytest.mark.parametrize("release", cases)


def unpack(commit: str, directory: Path) -> str:
    """Put a commit's source into `directory`; returns the PYTHONPATH by which it runs on this checkout's libraries.

    Raises:
        LookupError: the checkout has no such commit.
    """
    command = ["git", "-C", str(CHECKOUT), "archive", "--", commit]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        raise LookupError(f"this checkout has no commit {commit}; in a shallow clone, run `git fetch --unshallow`")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    path = _python_path(directory)
    where = [sys.executable, "-c", "import tidegate_edge; print(tidegate_edge.__file__)"]
    assert str(directory) in subprocess.check_output(where, env=os.environ | {"PYTHONPATH": path}, text=True)
    return path


def checkout_path() -> str:
    """Return the PYTHONPATH of today's source."""
    return _python_path(CHECKOUT)


def _python_path(tree: Path) -> str:
    return os.pathsep.join(str(package.parent) for package in packages(tree))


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
