"""Reads the operators' records of the internal streams from a node's logs, and encodes a copy of them (ADR 0056).

`InternalStream.restored` says which records those are. `record_merging.py` decides between a log and a copy.
"""

import json
import os
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from tidegate_core.cluster.metadata.record_merging import Change, merged_copy, missing_from_log
from tidegate_core.log.segment import SEGMENT_SUFFIX, crc_fits, read_forward
from tidegate_core.log.swap import load_state
from tidegate_wire.internal_streams import find_internal
from tidegate_wire.records import HEADER_BYTES, read_records

FORMAT_VERSION: Final = 1
RESTORED_RECORDS_NAME: Final = "restored-records"
"""A copy in the data directory. The node deletes it once the cluster has the records."""

Marks = dict[str, tuple[int, int, str]]
"""How far each segment was read: its inode, and the position and header of the last batch."""


def logs_in(data_dir: Path) -> dict[str, Path]:
    """Return the directories of the streams that hold operators' records."""
    logs = {path.name.removesuffix("-0"): path for path in sorted(data_dir.glob("tidegate.*-0"))}
    return {stream: path for stream, path in logs.items() if (row := find_internal(stream)) and row.restored}


def _read(stream: str, directory: Path, marks: Marks) -> Iterator[Change]:
    """Yield the records from the marks on, and advance the marks. The node may be running."""
    if (row := find_internal(stream)) is None or row.restored is None:
        return
    for segment in sorted(directory.glob(f"*{SEGMENT_SUFFIX}")):
        with segment.open("rb") as file:
            status, start = os.fstat(file.fileno()), marks[segment.name][1] if segment.name in marks else 0
            for position, header, batch in read_forward(file.fileno(), start, status.st_size):
                if not crc_fits(header, batch):  # it is being written
                    return
                marks[segment.name] = status.st_ino, position, batch[:HEADER_BYTES].hex()
                for record in () if header.is_control else read_records(batch):
                    if record.key is not None and row.restored(record.key, record.value):
                        yield Change(header.leader_epoch, record.offset, record.timestamp_ms, record.key, record.value)


def _has_only_grown(directory: Path, marks: Marks) -> bool:
    try:
        for name, (inode, position, header) in marks.items():
            with (directory / name).open("rb") as file:
                found = os.fstat(file.fileno()).st_ino, os.pread(file.fileno(), HEADER_BYTES, position).hex()
            if found != (inode, header):
                return False
    except FileNotFoundError:
        return False
    return bool(marks)


def updated(stream: str, copy: Iterable[Change], directory: Path, marks: Marks) -> list[Change]:
    """Return a stream's copy with the news of its log. Raises `OSError` or `BatchError`.

    `marks` say how much of the log the copy already has, and are advanced.
    """
    if is_whole := not _has_only_grown(directory, marks):
        marks.clear()
    removed_to = load_state(directory).tombstones_removed_to
    log = list(_read(stream, directory, marks))
    is_whole = is_whole and _has_only_grown(directory, marks)  # the node may have compacted the log meanwhile
    log_start = int(min(marks).removesuffix(SEGMENT_SUFFIX)) if is_whole else None
    return merged_copy(stream, copy, log, log_start=log_start, tombstones_removed_to=removed_to)


def lacking(stream: str, copy: Iterable[Change], directory: Path) -> list[Change]:
    """Return the records of a copy that have to be appended to a log. Raises `OSError` or `BatchError`."""
    log = list(_read(stream, directory, {}))
    return missing_from_log(stream, copy, log, load_state(directory).tombstones_removed_to)


def encode_copy(copy: Mapping[str, Iterable[Change]]) -> bytes:
    """Encode the records of some streams."""
    streams = {stream: rows for stream in sorted(copy) if (rows := list(map(_row, copy[stream])))}
    return zlib.compress(json.dumps({"format_version": FORMAT_VERSION, "streams": streams}).encode(), 1)


def _row(change: Change) -> list[object]:
    return [*change[:3], *(None if field is None else b64encode(field).decode() for field in change[3:])]


def decode_copy(content: bytes | memoryview) -> dict[str, list[Change]]:
    """The reverse of `encode_copy`. Raises `ValueError`."""
    try:
        fields = json.loads(zlib.decompress(content))
        if fields["format_version"] != FORMAT_VERSION:
            raise ValueError("a later version has written the copy of the operators' records")
        return {
            stream: [
                Change(epoch, offset, time_ms, b64decode(key), None if value is None else b64decode(value))
                for epoch, offset, time_ms, key, value in rows
            ]
            for stream, rows in fields["streams"].items()
        }
    except (zlib.error, KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"the copy of the operators' records is damaged: {error}") from error
