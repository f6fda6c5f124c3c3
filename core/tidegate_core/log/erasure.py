"""Erases the events of removed sites from a log that they share with other sites (topic setting `tidegate.erased`).

Each replica does this independently, one segment at a time. Every batch keeps its header, so offsets, epochs and
producer sequences do not change. The file `erased` lists the completed erasures. If it is lost, they are just repeated.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_core.log.cleanup import ErasurePlan
from tidegate_core.log.compaction import Rewriter, keep_records
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.files import DamagedFile, replace_file, seal, unseal
from tidegate_core.log.log import Log
from tidegate_core.log.segment import Segment
from tidegate_core.log.swap import CleanedSegment
from tidegate_runtime.enrolment.erasure import Erasure
from tidegate_wire.records import BatchError, BatchHeader, read_records

_NAME: Final = "erased"
_KIND: Final = b"TGERASE1"


def load_erased(directory: Path) -> set[Erasure]:
    """Return the erasures that were completed in this directory. Raise OSError if the file is unreadable."""
    with suppress(FileNotFoundError, DamagedFile):
        return set(map(Erasure.parse, unseal(_KIND, (directory / _NAME).read_bytes()).decode().split()))
    return set()


def save_erased(directory: Path, done: Iterable[Erasure]) -> None:
    """Record completed erasures, once their segments are synced. On OSError, the file is unchanged."""
    replace_file(directory / _NAME, seal(_KIND, " ".join(map(str, done)).encode()), durable=True)


class Eraser(Rewriter):
    """Rewrites one segment without the events that a plan erases."""

    def __init__(self, log: Log, segment: Segment, plan: ErasurePlan) -> None:
        super().__init__(log.directory, LeaderEpochs(log.epochs.entries))
        self._segment, self._plan = segment, plan

    def _groups(self) -> Iterable[list[Segment]]:
        return [[self._segment]]

    def _clean_batch(self, header: BatchHeader, batch: memoryview, new: CleanedSegment) -> bytes | memoryview:
        if not header.is_control:
            with suppress(BatchError):  # the CRC is valid, so the client sent it like this; keep it unchanged
                gone = {record.offset for record in read_records(batch) if self._plan.erases(record)}
                if gone:
                    new.removed_records += len(gone)
                    return keep_records(batch, header, lambda record: record.offset not in gone)
        return batch
