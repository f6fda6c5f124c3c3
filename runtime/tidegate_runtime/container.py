"""Says whether this process runs in one of Tidegate's container images."""

import os
from typing import Final

VARIABLE: Final = "TIDEGATE_CONTAINER"
"""The images set it to `yes`, the gateway's Compose file to `compose`, and the Helm chart to `kubernetes`."""


def is_container() -> bool:
    """Whether there is no systemd, no sudo and no lasting host name, and `TIDEGATE_ROOT` is the volume."""
    return bool(os.environ.get(VARIABLE))
