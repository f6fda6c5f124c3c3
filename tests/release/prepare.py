"""Builds the images and the Debian system that the due targets need. CI runs it beside the earlier tests.

It only saves time: a test builds whatever is missing, and reports why that fails.
"""

import os
from pathlib import Path

from tests.containers.images import ROOT, VARIABLE, build_once
from tests.machines.lab import DEBIAN
from tests.machines.roots import bootable_root
from tests.release.due import changed_files, choose

if __name__ == "__main__":
    os.nice(19)
    due = choose(ROOT, changed_files(ROOT, os.environ.get("CI_BASE"))).targets
    if "test-packages" in due:
        bootable_root(DEBIAN)
    if "test-containers" in due:
        build_once(Path(os.environ[VARIABLE]))
