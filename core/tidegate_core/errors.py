"""Defines the errors of partitions and their disks. `kafka_error` names the Kafka error that a client receives.

TidegateError
+-- PartitionError                  one partition refused or could not do what was asked
|   +-- StorageError                KAFKA_STORAGE_ERROR (clients retry)
|   |   +-- DiskFull                nothing was written; works again by itself when there is room
|   |   +-- StorageFailed           a write or sync failed: refused until the next start
|   |   +-- PartitionDamaged        bytes that were synced are gone or changed; nothing was deleted
|   |   +-- PartitionClosed         deleted, or shutting down
|   +-- OffsetOutOfRange            OFFSET_OUT_OF_RANGE
|   +-- NotLeader                   NOT_LEADER_OR_FOLLOWER (clients ask who leads, and go there)
|   +-- AppendRefused               the batch is not one this partition takes; nothing was written
|       +-- CorruptBatchRefused     CORRUPT_MESSAGE
|       +-- InvalidRecord           INVALID_RECORD
|       +-- MessageTooLarge         MESSAGE_TOO_LARGE
|       +-- InvalidTimestamp        INVALID_TIMESTAMP
|       +-- TransactionRefused      INVALID_TXN_STATE
|       +-- InvalidProducerEpoch    INVALID_PRODUCER_EPOCH
|       +-- EarlierBatchMissing     NOT_ENOUGH_REPLICAS (clients send again, in order)
|       +-- OutOfOrderSequence      OUT_OF_ORDER_SEQUENCE_NUMBER
|       +-- DuplicateSequence       DUPLICATE_SEQUENCE_NUMBER
|       +-- UnknownProducer         UNKNOWN_PRODUCER_ID
|       +-- TooManyProducers        POLICY_VIOLATION
+-- PartitionExists                 TOPIC_ALREADY_EXISTS
+-- NodeIsolated                    the connection is closed, so that the client asks another node
+-- InvalidLogConfig (ConfigError)  INVALID_CONFIG
+-- DataDirError (RefusedError)     the data directory is another node's, too new, or in use
"""

# ruff: noqa: N818  # named for what happened, as peers and operators speak of it

from pathlib import Path
from typing import ClassVar

from tidegate_wire.errors import ConfigError, RefusedError, TidegateError


class PartitionError(TidegateError):
    """A partition refused or failed an operation."""

    kafka_error: ClassVar[str] = "UNKNOWN_SERVER_ERROR"


class StorageError(PartitionError):
    """A partition's storage failed."""

    kafka_error = "KAFKA_STORAGE_ERROR"


class DiskFull(StorageError):
    """There was no room for a write; what had been written of it is removed, and reads go on."""


class StorageFailed(StorageError):
    """A write or sync failed, so what the disk holds is unknown: the partition refuses appends until the next start."""


class PartitionDamaged(StorageError):
    """Synced data is missing or corrupt. Nothing was deleted, and the message says where the damage is."""

    exit_code = 5

    def __init__(self, message: str, *, hint: str = "", segment: Path | None = None) -> None:
        super().__init__(message, hint=hint)
        self.segment = segment
        """The file in which records are damaged, or should be."""


class PartitionClosed(StorageError):
    """The partition was deleted or the node is shutting down."""


class OffsetOutOfRange(PartitionError):
    """The offset is below the log's start or above its end."""

    kafka_error = "OFFSET_OUT_OF_RANGE"


class NotLeader(PartitionError):
    """This node is not the partition's leader."""

    kafka_error = "NOT_LEADER_OR_FOLLOWER"


class AppendRefused(PartitionError):
    """The partition does not accept the batch, and wrote nothing."""


class CorruptBatchRefused(AppendRefused):
    """The batch's bytes are not a record batch, or its CRC is wrong."""

    kafka_error = "CORRUPT_MESSAGE"


class InvalidRecord(AppendRefused):
    """A valid batch that is not allowed: several at once, a control batch, or a missing key on a compacted topic.

    `record_indexes` holds the positions of the offending records, if the fault lies with single records.
    """

    kafka_error = "INVALID_RECORD"

    def __init__(self, message: str, *, record_indexes: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.record_indexes = record_indexes


class MessageTooLarge(AppendRefused):
    """The batch is larger than `max.message.bytes`."""

    kafka_error = "MESSAGE_TOO_LARGE"


class InvalidTimestamp(AppendRefused):
    """The batch's timestamps are further in the future than `message.timestamp.after.max.ms` allows."""

    kafka_error = "INVALID_TIMESTAMP"


class TransactionRefused(AppendRefused):
    """The batch is transactional, and the core does not support transactions."""

    kafka_error = "INVALID_TXN_STATE"


class InvalidProducerEpoch(AppendRefused):
    """A newer holder of the producer id has written."""

    kafka_error = "INVALID_PRODUCER_EPOCH"


class EarlierBatchMissing(AppendRefused):
    """An earlier batch is missing but may still arrive, so the client should retransmit this one.

    NOT_ENOUGH_REPLICAS is used because it is retriable, means that nothing was written, and makes no client do anything
    but retry.
    """

    kafka_error = "NOT_ENOUGH_REPLICAS"


class OutOfOrderSequence(AppendRefused):
    """An earlier batch is missing and has not arrived in time, or this batch overlaps stored ones."""

    kafka_error = "OUT_OF_ORDER_SEQUENCE_NUMBER"


class DuplicateSequence(AppendRefused):
    """The batch was written before the last five, so its offset is no longer known."""

    kafka_error = "DUPLICATE_SEQUENCE_NUMBER"


class UnknownProducer(AppendRefused):
    """A producer that this partition does not know sent a batch from the middle of its sequence."""

    kafka_error = "UNKNOWN_PRODUCER_ID"


class PartitionExists(TidegateError):
    """The partition is there already."""

    kafka_error: ClassVar[str] = "TOPIC_ALREADY_EXISTS"


class NodeIsolated(TidegateError):
    """The node is isolated from the controller, so the client must ask another node."""


class InvalidLogConfig(ConfigError):
    """A topic's configuration has an unknown name or a value that is not allowed."""

    kafka_error: ClassVar[str] = "INVALID_CONFIG"


class DataDirError(RefusedError):
    """The data directory is another node's, written by a newer version, or in use by another process."""
