"""Defines the errors that an edge raises.

TidegateError
+-- EventLogFailed        the disk failed; the edge goes on, but acknowledges no event until the disk works again
|   +-- WriterCrashed     exit code 1: a bug has ended the log
+-- EventLogClosed        an append or a change that came too late
+-- ConfigError
|   +-- EventLogInUse     exit code 2: another edge runs on the same data directory
|   +-- EventLogTooNew    exit code 2: a later version of Tidegate wrote the log
|   +-- EventLogNeedsRoom exit code 2: the conversion of a log of format 1 needs more space, or a higher limit
|   +-- WrongEdge         exit code 2: the log belongs to an edge of another name
+-- IntegrityError
    +-- EventLogDamaged   exit code 5: the file is not a healthy event log

Exception
+-- BatchSetConflict      rows were dropped before their batch set was recorded: read again
"""

from tidegate_wire.errors import ConfigError, IntegrityError, TidegateError


class EventLogFailed(TidegateError):  # noqa: N818  # says what happened
    """Reading or writing the event log failed.

    Everything acknowledged earlier is on disk, and nothing more is acknowledged.
    """


class WriterCrashed(EventLogFailed):
    """The event log has ended because of a bug, and not because of its disk."""


class EventLogInUse(ConfigError):  # noqa: N818  # says what happened
    """Another process has the event log open for writing."""


class EventLogTooNew(ConfigError):  # noqa: N818  # says what happened
    """The event log has a schema that this version does not know."""


class EventLogNeedsRoom(ConfigError):  # noqa: N818  # says what happened
    """The events of an earlier format can't be converted within the disk's space and the backlog's limits."""


class WrongEdge(ConfigError):  # noqa: N818  # says what happened
    """The event log was made for an edge with another id."""


class EventLogDamaged(IntegrityError):  # noqa: N818  # says what happened
    """The file is damaged, or is no event log. Nothing of it was changed."""


class EventLogClosed(TidegateError):  # noqa: N818  # a state, as the other names here
    """The event log is closed or closing."""


class BatchSetConflict(Exception):  # noqa: N818  # a state, as the other names here
    """The rows of a batch set are no longer the stream's oldest unbatched rows."""
