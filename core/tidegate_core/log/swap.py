"""Atomically replaces segments with a compacted or repaired one, and stores the compaction state.

1. The new segment is written to `<base>.cleaned` and synced.
2. The file `<base>.swap`, which lists the replaced segments, is written and synced. This commits the swap.
3. The first old segment's index is removed, the new file is renamed over that segment, and the others are removed.
4. The directory is synced and `<base>.swap` is removed.

A start that finds `<base>.swap` resumes the swap. A `.cleaned` file without it is discarded.

The file `compaction` records how far the log was compacted, and when. A log with this file may have offset gaps. The
file holds its content twice, because nothing else records which tombstones were removed.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.log.cleanup import CompactionState
from tidegate_core.log.files import (
    DELETED_SUFFIX,
    DamagedFile,
    replace_file,
    seal,
    seal_twice,
    sync_directory,
    unseal,
    unseal_either,
    write_all,
)
from tidegate_core.log.segment import INDEX_SUFFIX, SparseIndex, segment_path
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchHeader

CLEANED_SUFFIX: Final = ".cleaned"
SWAP_SUFFIX: Final = ".swap"

_SWAP_KIND: Final = b"TGSWAP_1"

COMPACTION_NAME: Final = "compaction"

_KIND: Final = b"TGCOMPA2"
_KIND_ONCE: Final = b"TGCOMPA1"
"""The older format, from before removed tombstones were recorded, which holds the content only once."""

_logger = structlog.get_logger()


@dataclass(slots=True)
class CleanedSegment:
    """A new, synced segment, and the segments that it replaces."""

    bases: list[Offset]
    end_offset: Offset
    last_append_ms: int
    index: SparseIndex = field(default_factory=SparseIndex)
    size_bytes: int = 0
    removed_records: int = 0

    def append(self, descriptor: int, batch: bytes | memoryview) -> None:
        """Write its next batch.

        Raises:
            OSError: the file can't be written.
        """
        write_all(descriptor, batch, self.size_bytes)
        self.index.add(BatchHeader.parse(batch), self.size_bytes)
        self.size_bytes += len(batch)


def cleaned_path(directory: Path, base_offset: int) -> Path:
    """Return the path at which the new segment is written before the swap."""
    return segment_path(directory, base_offset).with_suffix(CLEANED_SUFFIX)


def decide_swap(directory: Path, bases: Sequence[int]) -> None:
    """Commit the swap (step 2) of the segments at `bases` for the synced cleaned file of `bases[0]`.

    On OSError, the swap is not committed.
    """
    path = segment_path(directory, bases[0]).with_suffix(SWAP_SUFFIX)
    replace_file(path, seal(_SWAP_KIND, json.dumps(list(bases)).encode()), durable=True)


def carry_out_swap(directory: Path, bases: Sequence[int]) -> list[Path]:
    """Run steps 3 and 4, which are idempotent, and return the files still to be freed.

    After an OSError, the next start finishes the swap.
    """
    gone = []
    first, *others = (segment_path(directory, base) for base in bases)
    first.with_suffix(INDEX_SUFFIX).unlink(missing_ok=True)
    cleaned = cleaned_path(directory, bases[0])
    if cleaned.exists():
        cleaned.rename(first)
    for path in others:
        path.with_suffix(INDEX_SUFFIX).unlink(missing_ok=True)
        if path.exists():
            gone.append(path.rename(path.with_name(path.name + DELETED_SUFFIX)))
    sync_directory(directory)
    first.with_suffix(SWAP_SUFFIX).unlink(missing_ok=True)
    return gone


def finish_swaps(directory: Path) -> None:
    """At startup, finish committed swaps and discard other cleaned files. Raise OSError if that fails."""
    for path in sorted(directory.glob(f"*{SWAP_SUFFIX}")):
        try:
            bases = json.loads(unseal(_SWAP_KIND, path.read_bytes()))
        except DamagedFile as error:
            _logger.warning("swap_discarded", path=str(path), problem=str(error))
            path.unlink()
            continue
        carry_out_swap(directory, bases)
        _logger.info("swap_finished", partition=directory.name, segments=bases)
    for path in directory.glob(f"*{CLEANED_SUFFIX}"):
        path.unlink()


def load_state(directory: Path) -> CompactionState:
    """Load the state in `directory`. If it is missing or damaged, return that of a log that was never compacted.

    Raises:
        OSError: it can't be read.
    """
    try:
        fields = json.loads(_unseal((directory / COMPACTION_NAME).read_bytes()))
    except FileNotFoundError:
        return CompactionState()
    except DamagedFile as error:
        _logger.warning("compaction_state_damaged", partition=directory.name, problem=str(error))
        return CompactionState()
    return CompactionState(
        Offset(fields["cleaned_to"]),
        tuple((Offset(offset), time_ms) for offset, time_ms in fields["rounds"]),
        Offset(fields.get("tombstones_removed_to", -1)),
    )


def _unseal(data: bytes) -> bytes:
    try:
        return unseal_either(_KIND, data)
    except DamagedFile:
        return unseal(_KIND_ONCE, data)


def save_state(directory: Path, state: CompactionState) -> None:
    """Write the state, on disk when this returns.

    Raises:
        OSError: the file has its old content.
    """
    fields = {
        "cleaned_to": state.cleaned_to,
        "rounds": state.rounds,
        "tombstones_removed_to": state.tombstones_removed_to,
    }
    replace_file(directory / COMPACTION_NAME, seal_twice(_KIND, json.dumps(fields).encode() + b"\n"), durable=True)
