"""Defines the errors between a bridge and the core, and the backoff between retries.

TidegateError
+-- CoreUnreachable (UnreachableError)   no connection, or no answer in time; try again later
+-- CoreRefused (RefusedError)           the core answered with an error code
+-- CoreTooOld (RefusedError)            the core does not speak a version that the bridge needs
+-- BridgeConfigError (ConfigError)      settings that contradict each other
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tidegate_runtime.kafka_client.connection import CoreUnreachable
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.kafka.messages import ErrorCode

__all__ = ["Backoff", "BridgeConfigError", "Chance", "CoreRefused", "CoreTooOld", "CoreUnreachable", "refused"]

_ACLS: Final = "; a bridge needs ACLs for Write and Create on its topics, and for Read on those named tidegate.*"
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


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """Exponential backoff with full jitter, so that clients that fail together retry at different times.

    The wait before attempt n + 1 is between 0 and `first_ms * 2**(n - 1)`, and at most `longest_ms`.
    """

    first_ms: int
    longest_ms: int

    def delay_ms(self, failures: int, chance: Chance) -> int:
        """The wait after `failures` failures in a row; at least 1 ms."""
        ceiling_ms = min(self.longest_ms, self.first_ms << min(max(failures - 1, 0), 30))
        return 1 + int(chance() * ceiling_ms)
