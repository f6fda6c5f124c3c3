"""Defines the errors of `tidegate dev`."""

from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError


class NotADevDirectoryError(ConfigError):
    """Reports a data directory that `tidegate dev` did not create, or whose state file is unreadable."""


class OtherCoreError(ConfigError):
    """Reports a data directory that was used with another core than the requested one."""


class PortTakenError(ConfigError):
    """Reports that a requested port is in use."""


class NotRunningError(UnreachableError):
    """Reports that no `tidegate dev` is running on the data directory."""


class AlreadyRunningError(RefusedError):
    """Reports that another `tidegate dev` is running on the data directory."""


class CommandRefusedError(RefusedError):
    """Reports that the running `tidegate dev` rejected a command."""
