"""Defines the errors of the simulator."""

from tidegate_wire.errors import ConfigError, IntegrityError, UnreachableError


class TraceError(ConfigError):
    """A trace is missing, or is not a CSV of numbers."""


class FleetFilesError(ConfigError):
    """The ledger or the flash is in use, or belongs to another fleet."""


class NoTargetAnsweredError(UnreachableError):
    """No device of the fleet ever got a connection."""


class FlashDamagedError(IntegrityError):
    """A flash file holds something that this program did not write."""


class UnexpectedAcknowledgementError(ValueError):
    """A broker acknowledged a packet id that the device does not have in flight on this connection."""
