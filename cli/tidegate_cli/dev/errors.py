"""What can go wrong with a developer's environment itself.

TidegateError
+-- ConfigError
|   +-- NotADevDirectoryError    the directory holds something else, or a state file that can't be read
|   +-- PortTakenError           a port that was asked for is in use
+-- UnreachableError
|   +-- NotRunningError          no `tidegate dev` runs on this data
+-- RefusedError
    +-- AlreadyRunningError      another `tidegate dev` runs on this data
    +-- CommandRefusedError      the running one said no
"""

from __future__ import annotations

from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError


class NotADevDirectoryError(ConfigError):
    """The data directory holds something else than a dev environment's data."""


class PortTakenError(ConfigError):
    """A port that was asked for is in use."""


class NotRunningError(UnreachableError):
    """No `tidegate dev` runs on this data."""


class AlreadyRunningError(RefusedError):
    """Another `tidegate dev` runs on this data."""


class CommandRefusedError(RefusedError):
    """The running `tidegate dev` did not do what it was asked."""
