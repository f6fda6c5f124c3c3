"""Builds the images and the Debian system that the due jobs need. CI runs it beside the earlier tests.

It only saves time: a test builds whatever is missing, and reports why that fails.
"""

import os
from pathlib import Path

from tests.containers.images import ROOT, VARIABLE, build_once
from tests.machines.lab import DEBIAN
from tests.machines.roots import bootable_root
from tests.release.slow_jobs import choose

if __name__ == "__main__":
    os.nice(19)
    due, _ = choose(ROOT, os.environ)
    if any(job.startswith(("packages", "tests/machines/")) for job in due):
        bootable_root(DEBIAN)
    if "test-containers" in due:
        build_once(Path(os.environ[VARIABLE]))
