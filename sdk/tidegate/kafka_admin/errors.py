"""Defines the errors of the admin client.

TidegateError
+-- CoreUnreachable (UnreachableError)   no connection, or no answer in time
+-- LoginRefused (RefusedError)          the cluster does not let this client in
+-- RequestRefused (RefusedError)        the cluster answered with an error code
+-- ApiMissing (RefusedError)            the cluster does not have the API, or not in a version known here
"""

from __future__ import annotations

from tidegate_runtime.kafka_client.conversation import ApiMissing, CoreUnreachable, LoginRefused
from tidegate_runtime.kafka_client.rights import Right
from tidegate_wire.errors import RefusedError
from tidegate_wire.kafka.messages import ErrorCode

__all__ = ["ApiMissing", "CoreUnreachable", "LoginRefused", "RequestRefused"]


class RequestRefused(RefusedError):  # noqa: N818  # says what happened
    """The cluster answered with an error code. If the cause is a missing ACL, `missing` is that right."""

    def __init__(self, message: str, code: ErrorCode, *, hint: str = "", missing: Right | None = None) -> None:
        super().__init__(message, hint=hint)
        self.code = code
        self.missing = missing
