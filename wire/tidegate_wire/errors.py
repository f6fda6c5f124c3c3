"""Defines the base classes of all errors that users see. Each component's `errors.py` extends them.

TidegateError            what failed, why, and (in the hint) what to do next
+-- ConfigError          exit code 2: a setting is wrong
+-- UnreachableError     exit code 3: a required service does not answer
+-- RefusedError         exit code 4: the service refused the request
+-- IntegrityError       exit code 5: data is lost, duplicated, out of order or damaged
+-- PayloadError         an event's payload does not have the expected format
"""

from typing import ClassVar


class TidegateError(Exception):
    """An error for users. The message says what failed and why, and `hint` says what to do.

    `outcome`, such as "nothing was changed", ends the message. A caller that continues in spite of the error reports
    `problem` instead, which is the message without the outcome.
    """

    exit_code: ClassVar[int] = 1

    def __init__(self, message: str, *, hint: str = "", outcome: str = "") -> None:
        super().__init__(f"{message}; {outcome}" if outcome else message)
        self.problem = message
        self.hint = hint


class ConfigError(TidegateError):
    """A setting is wrong. The message gives its location, its key and the allowed values."""

    exit_code = 2


class UnreachableError(TidegateError):
    """A required service does not answer."""

    exit_code = 3


class RefusedError(TidegateError):
    """The other side refused the request."""

    exit_code = 4


class IntegrityError(TidegateError):
    """Data is lost, duplicated, out of order or damaged."""

    exit_code = 5


class PayloadError(TidegateError, ValueError):
    """An event's payload does not have the expected format. The message names its stream, partition and offset."""
