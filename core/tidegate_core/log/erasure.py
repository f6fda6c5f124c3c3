"""Takes the events of removed sites out of a log that they share with others (the topic setting `tidegate.erased`).

Each replica does it by itself, a segment at a time. Every batch keeps its header, so offsets, epochs and producers'
sequences stay as they are. The file `erased` names what is done; without it the work is only done again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_core.log.compaction import Rewriter, keep_records
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.files import DamagedFile, replace_file, seal, unseal
from tidegate_core.log.log import Log
from tidegate_core.log.segment import Segment
from tidegate_core.log.swap import CleanedSegment
from tidegate_runtime.enrolment.erasure import Erasure, site_of
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchError, BatchHeader, read_records

_NAME: Final = "erased"
_KIND: Final = b"TGERASE1"


def load_erased(directory: Path) -> set[Erasure]:
    """What was carried out here.

    Raises:
        OSError: it can't be read.
    """
    with suppress(FileNotFoundError, DamagedFile):
        return set(map(Erasure.parse, unseal(_KIND, (directory / _NAME).read_bytes()).decode().split()))
    return set()


def save_erased(directory: Path, done: Iterable[Erasure]) -> None:
    """Note it, once the segments are on disk.

    Raises:
        OSError: the file has its old content.
    """
    replace_file(directory / _NAME, seal(_KIND, " ".join(map(str, done)).encode()), durable=True)


class Eraser(Rewriter):
    """Writes one segment anew, without each site's events before its offset of the log in `ends`."""

    def __init__(self, log: Log, segment: Segment, ends: Mapping[bytes, Offset]) -> None:
        super().__init__(log.directory, LeaderEpochs(log.epochs.entries))
        self._segment, self._ends = segment, ends

    def _groups(self) -> Iterable[list[Segment]]:
        return [[self._segment]]

    def _clean_batch(self, header: BatchHeader, batch: memoryview, new: CleanedSegment) -> bytes | memoryview:
        if not header.is_control:
            with suppress(BatchError):  # the CRC fits, so a client sent it so; it stays as it is
                gone = {
                    one.offset for one in read_records(batch) if one.offset < self._ends.get(site_of(one.headers), 0)
                }
                if gone:
                    new.removed_records += len(gone)
                    return keep_records(batch, header, lambda record: record.offset not in gone)
        return batch
