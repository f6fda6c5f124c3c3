"""Defines the SDK's exceptions. Each error says what happened and why; `hint` says what to do next.

TidegateError                 from tidegate_wire.errors, as are the five below it
+-- ConfigError               a setting is wrong
+-- UnreachableError          the core does not answer
+-- RefusedError              the core refused the request
|   +-- UnknownStreamError    it has no such stream
|   +-- CommitRefusedError    it rejected this consumer's commit
+-- IntegrityError            data is lost, duplicated, out of order or damaged
|   +-- StreamTruncatedError  a stream ends before the offset that the program gave
+-- PayloadError              an event's payload does not have the expected format (also a ValueError)
"""

from tidegate_wire.errors import (
    ConfigError,
    IntegrityError,
    PayloadError,
    RefusedError,
    TidegateError,
    UnreachableError,
)


class UnknownStreamError(RefusedError):
    """The core has no such stream. The hint lists the streams that it has."""


class CommitRefusedError(RefusedError):
    """The partition was reassigned to another member of the group, which will receive the events again."""


class StreamTruncatedError(IntegrityError):
    """A partition ends before a bare offset that the program gave, and nothing shows where to go back to."""


__all__ = [
    "CommitRefusedError",
    "ConfigError",
    "IntegrityError",
    "PayloadError",
    "RefusedError",
    "StreamTruncatedError",
    "TidegateError",
    "UnknownStreamError",
    "UnreachableError",
]
