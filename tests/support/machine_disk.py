"""Checks the disk that holds the tests' data, because the monitor rightly warns when that disk is nearly full."""

import shutil
import tempfile

from tidegate_runtime.causes import DISK_USED_MAX

_MARGIN = 0.02
"""Other tests write and delete files between an edge's report and this check."""


def is_machine_disk_nearly_full() -> bool:
    """Whether a test has to tolerate alerts about the disk. Otherwise such an alert is a failure."""
    usage = shutil.disk_usage(tempfile.gettempdir())
    return 1 - usage.free / usage.total > DISK_USED_MAX - _MARGIN
