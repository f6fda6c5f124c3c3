"""Maps exceptions to the Kafka errors that clients receive. No other module does this."""

from typing import Final, NamedTuple

import structlog

from tidegate_core.errors import InvalidLogConfig, PartitionError, PartitionExists
from tidegate_wire.kafka.messages import ErrorCode

NO_TRANSACTIONS: Final = (
    "transactions are not supported by Tidegate's built-in core; remove transactional.id, or use Apache Kafka as "
    "the core (`tidegate manual install/own-kafka`)"
)

_log = structlog.get_logger()


class KafkaError(Exception):
    """A request, or a part of one, that is refused: the error code and the text for the client."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class Refusal(NamedTuple):
    """An error code and message, as a response carries them."""

    code: ErrorCode
    message: str | None


ACCEPTED = Refusal(ErrorCode.none, None)


def refusal_of(error: Exception) -> Refusal:
    """Return the error code and message for an exception from the storage or a handler.

    An exception without a code is a bug. It is logged with its traceback, and the client gets UNKNOWN_SERVER_ERROR.
    """
    if isinstance(error, KafkaError):
        return Refusal(error.code, str(error))
    if isinstance(error, PartitionError | PartitionExists | InvalidLogConfig):
        return Refusal(_code(error.kafka_error), str(error))
    _log.error("request_failed", exc_info=error)
    return Refusal(ErrorCode.unknown_server_error, "internal error; see the node's log")


def _code(kafka_error: str) -> ErrorCode:
    return ErrorCode[kafka_error.lower()]
