"""Reads and writes Kafka record batches (magic 2). The edge writes each once, and others pass it on unchanged."""

from tidegate_wire.records.builder import (
    NO_HEADERS,
    Header,
    RecordBatchBuilder,
    encode_headers,
    encode_record_body,
    replace_records,
)
from tidegate_wire.records.compression import ZSTD_LEVEL_DEFAULT
from tidegate_wire.records.errors import (
    BatchError,
    CodecMissing,
    CorruptBatch,
    MalformedRecords,
    RecordsTooLarge,
    TornBatch,
    UnsupportedMagic,
)
from tidegate_wire.records.fetched import FetchedRecords, Skipped, read_fetched_records
from tidegate_wire.records.header import (
    HEADER_BYTES,
    SEQUENCE_MAX,
    BatchHeader,
    Compression,
    check_batch,
    iter_batches,
    stamp,
    stamp_log_append_time,
)
from tidegate_wire.records.reader import RECORDS_BYTES_MAX, Record, read_records

__all__ = [
    "HEADER_BYTES",
    "NO_HEADERS",
    "RECORDS_BYTES_MAX",
    "SEQUENCE_MAX",
    "ZSTD_LEVEL_DEFAULT",
    "BatchError",
    "BatchHeader",
    "CodecMissing",
    "Compression",
    "CorruptBatch",
    "FetchedRecords",
    "Header",
    "MalformedRecords",
    "Record",
    "RecordBatchBuilder",
    "RecordsTooLarge",
    "Skipped",
    "TornBatch",
    "UnsupportedMagic",
    "check_batch",
    "encode_headers",
    "encode_record_body",
    "iter_batches",
    "read_fetched_records",
    "read_records",
    "replace_records",
    "stamp",
    "stamp_log_append_time",
]
