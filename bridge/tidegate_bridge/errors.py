"""Defines the errors between a bridge and the core.

TidegateError
+-- CoreUnreachable (UnreachableError)   no connection, or no answer in time; try again later
+-- CoreRefused (RefusedError)           the core answered with an error code
+-- CoreTooOld (RefusedError)            the core does not speak a version that the bridge needs
+-- BridgeConfigError (ConfigError)      settings that contradict each other
"""

from collections.abc import Callable
from typing import Final

from tidegate_runtime.kafka_client.connection import CoreUnreachable
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.kafka.messages import ErrorCode

__all__ = ["BridgeConfigError", "Chance", "CoreRefused", "CoreTooOld", "CoreUnreachable", "refused"]

_ACLS: Final = (
    "; a bridge needs ACLs for Write and Create on its topics, and for Read on those named tidegate.* "
    "(`tidegate acl plan` prints those, and `tidegate stream plan` the topics for an administrator to create)"
)
_MISSING_ACLS: Final = {ErrorCode.topic_authorization_failed: _ACLS, ErrorCode.cluster_authorization_failed: _ACLS}


class CoreRefused(RefusedError):  # noqa: N818  # says what happened
    """The core answered a request with an error code."""

    def __init__(self, message: str, code: ErrorCode, *, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.code = code


def refused(what: str, code: ErrorCode, message: str | None = "") -> CoreRefused:
    """Build the error for a refused request about `what`, with the core's own message if it sent one."""
    return CoreRefused(f"{what}: {message or code.name}{_MISSING_ACLS.get(code, '')}", code)


class CoreTooOld(RefusedError):  # noqa: N818  # says what happened
    """The core does not speak a version of the Kafka protocol that the bridge needs."""


class BridgeConfigError(ConfigError):
    """Settings that contradict each other."""


Chance = Callable[[], float]
"""Returns a random number from 0 to less than 1, as `random.random` does."""
