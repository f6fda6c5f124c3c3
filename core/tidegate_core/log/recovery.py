"""Opens a log: verifies every batch after the checkpoint, truncates a torn tail, and rebuilds derived state.

Everything before the recovery point was synced and verified, so only the file sizes are compared with the indexes. The
pages after it are flushed and dropped from the page cache before they are verified, because after a failed sync the
cache can hold bytes that never reach the disk.

A tail is torn if it is not known to have been synced, part of it was never written, and no intact batch follows. Such a
tail was never acknowledged, so it is truncated. Anything else is damage, and is not truncated. Damage before the
recovery point fails the reads that reach it. Damage after it leaves the log's end unknown, so the log refuses appends.
Both last until the log is repaired (`damage`) or fetched again from the leader.
"""

import mmap
import os
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import structlog

from tidegate_core.errors import CorruptBatchRefused, PartitionDamaged
from tidegate_core.log.checkpoint import CHECKPOINT_NAME, Checkpoint, SyncedEnd, load_checkpoint
from tidegate_core.log.client_offsets import ClientOffsets
from tidegate_core.log.config import LogConfig
from tidegate_core.log.control import LeaderEpochs, VoterSets, begins_epoch, read_hidden, read_loss, read_voters
from tidegate_core.log.damage import SuspectFile
from tidegate_core.log.files import (
    DELETED_SUFFIX,
    PARTIAL_SUFFIX,
    DamagedFile,
    OpenFiles,
    replace_file,
    save_index,
    sync_directory,
)
from tidegate_core.log.identity import PartitionIdentity
from tidegate_core.log.log import Log
from tidegate_core.log.segment import (
    DAMAGE_HINT,
    INDEX_SUFFIX,
    OFFSET_MAX,
    SEGMENT_SUFFIX,
    LogPosition,
    Segment,
    SegmentSummary,
    SparseIndex,
    crc_fits,
    read_forward,
    segment_bases,
    segment_path,
)
from tidegate_core.log.swap import COMPACTION_NAME, finish_swaps
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.records import BatchHeader

_logger = structlog.get_logger()


@dataclass(slots=True)
class _Scan:
    """The state that is collected while a log is opened."""

    directory: Path
    files: OpenFiles
    checkpoint: Checkpoint
    is_shared: bool
    synced_offset: Offset
    """The offset in the file `synced`."""
    is_alone: bool
    checks_all: bool
    replay_from: Offset
    batch_found: Callable[[BatchHeader], None]
    is_dense: bool
    """Whether every offset has a record, because the log was never compacted."""
    epochs: LeaderEpochs
    voter_sets: VoterSets
    client_offsets: ClientOffsets
    now_ms: int
    compacted_to: Offset
    segments: list[Segment] = field(default_factory=list)
    scanned_bytes: int = 0
    damage: PartitionDamaged | None = None
    failure: PartitionDamaged | None = None

    @property
    def recovery_offset(self) -> Offset:
        point = self.checkpoint.recovery_point
        return point.offset if point is not None else Offset(0)

    @property
    def on_disk_to(self) -> Offset:
        return max(self.recovery_offset, self.synced_offset)

    def mark_damaged(self, path: Path, what: str) -> None:
        """Record damage before the recovery point."""
        error = PartitionDamaged(f"{path}: {what}", hint=DAMAGE_HINT, segment=path)
        _logger.error("log_damaged", path=str(path), problem=what)
        self.damage = self.damage or error

    def mark_failed(self, path: Path, what: str) -> None:
        """Record damage that leaves the end of the log unknown."""
        self.mark_damaged(path, what)
        self.failure = self.failure or self.damage


def create_log(
    directory: Path,
    config: LogConfig,
    files: OpenFiles,
    *,
    discard: Callable[[Path], None],
    now_ms: int,
    voters: tuple[NodeId, ...],
) -> Log:
    """Make an empty log in an existing empty directory, on disk when this returns.

    Raises:
        OSError: the files can't be made.
    """
    segment = Segment.create(segment_path(directory, 0), Offset(0), files, now_ms, is_dense=True)
    voter_sets = VoterSets([(-1, voters)])
    checkpoint = Checkpoint(recovery_point=segment.end, segment_created_ms=now_ms, voter_sets=voter_sets.entries)
    replace_file(directory / CHECKPOINT_NAME, checkpoint.encode(), durable=False)
    sync_directory(directory)
    return Log(
        directory,
        config,
        files,
        segments=[segment],
        epochs=LeaderEpochs(),
        voter_sets=voter_sets,
        client_offsets=ClientOffsets(),
        checkpoint=checkpoint,
        discard=discard,
    )


def open_log(
    directory: Path,
    config: LogConfig,
    files: OpenFiles,
    *,
    discard: Callable[[Path], None],
    now_ms: int,
    identity: PartitionIdentity,
    replay_from: Offset,
    batch_found: Callable[[BatchHeader], None],
    is_alone: bool = False,
    checks_all: bool = False,
) -> Log:
    """Open the log in `directory`. All its content is synced when this returns.

    `batch_found` is called in order for each batch from `replay_from` on. With `checks_all`, the part before the
    recovery point is verified too. `is_alone` means that this node wrote the whole log, without any election. Raises
    OSError if the directory can't be read or the tail can't be synced.
    """
    leftovers = _clean_directory(directory)
    checkpoint = _read_checkpoint(directory)
    scan = _Scan(
        directory=directory,
        files=files,
        checkpoint=checkpoint,
        is_shared=identity.is_shared,
        synced_offset=SyncedEnd(directory).load() or Offset(0),
        is_alone=is_alone,
        checks_all=checks_all,
        replay_from=replay_from,
        batch_found=batch_found,
        is_dense=not config.compacts and not (directory / COMPACTION_NAME).exists(),
        epochs=LeaderEpochs(checkpoint.leader_epochs),
        voter_sets=VoterSets(checkpoint.voter_sets or [(-1, identity.voters)]),
        client_offsets=ClientOffsets(checkpoint.controls or (), checkpoint.jumps),
        now_ms=now_ms,
        compacted_to=checkpoint.compacted_to,
    )
    is_dense = scan.is_dense
    _open_segments(scan)
    _check_extent(scan)
    if not scan.segments:
        base = max(scan.on_disk_to, checkpoint.log_start_offset)
        path = segment_path(directory, base)
        scan.segments.append(Segment.create(path, base, files, now_ms, is_dense=scan.is_dense))
        sync_directory(directory)
    elif scan.scanned_bytes:
        sync_directory(directory)  # sync their directory entries too
    active = scan.segments[-1]
    for segment in scan.segments[:-1]:
        segment.is_sealed = True
    point = checkpoint.recovery_point
    if point is None or point.segment_base != active.base_offset:
        checkpoint = replace(checkpoint, segment_created_ms=0)
    log = Log(
        directory,
        config,
        files,
        segments=scan.segments,
        epochs=scan.epochs,
        voter_sets=scan.voter_sets,
        client_offsets=scan.client_offsets,
        checkpoint=replace(checkpoint, compacted_to=scan.compacted_to),
        discard=discard,
        is_dense=is_dense,
        damage=scan.damage,
        failure=scan.failure,
    )
    if checkpoint.controls is None and identity.is_shared:
        log.client_offsets = ClientOffsets(_find_controls(log))
    if scan.scanned_bytes:
        _logger.info(
            "log_recovered", partition=directory.name, end_offset=log.log_end_offset, scanned_bytes=scan.scanned_bytes
        )
    for path in leftovers:
        discard(path)
    return log


def _find_controls(log: Log) -> Iterator[tuple[int, int]]:
    """Find the control records of a log whose checkpoint does not list them.

    They are where epochs and voter sets begin.
    """
    epoch_starts = {start for _, start in log.epochs.entries if start > 0}
    for offset in sorted(epoch_starts | {start for start, _ in log.voter_sets.entries if start >= 0}):
        if offset < log.log_start_offset:
            yield offset, 0
        elif offset < log.log_end_offset:
            with suppress(PartitionDamaged):  # the log has taken note of it
                for batch in log.read(Offset(offset), 1, log.end):
                    if (header := BatchHeader.parse(batch)).is_control:
                        yield header.base_offset, read_hidden(batch)


def _clean_directory(directory: Path) -> list[Path]:
    """Finish or discard what a crash interrupted, and return the deleted files whose space is still to be freed."""
    finish_swaps(directory)
    leftovers = []
    for path in list(directory.iterdir()):
        is_orphan = path.suffix == INDEX_SUFFIX and not path.with_suffix(SEGMENT_SUFFIX).exists()
        if is_orphan or path.suffix == PARTIAL_SUFFIX:
            path.unlink()
        elif path.suffix == DELETED_SUFFIX:
            leftovers.append(path)
    return leftovers


def _read_checkpoint(directory: Path) -> Checkpoint:
    try:
        checkpoint = load_checkpoint(directory)
    except DamagedFile as error:
        _logger.warning("checkpoint_damaged", partition=directory.name, problem=str(error))
        checkpoint = None
    return checkpoint or Checkpoint()


def _open_segments(scan: _Scan) -> None:
    bases = segment_bases(scan.directory)
    scan_from = Offset(0) if scan.checks_all else min(scan.recovery_offset, scan.replay_from)
    while bases:
        base = Offset(bases.pop(0))
        if bases and bases[0] <= scan_from:
            scan.segments.append(_open_sealed(scan, base, Offset(bases[0])))
            continue
        next_base = Offset(bases[0]) if bases else None
        scan.is_dense |= next_base is None and scan.is_alone  # the last one was neither compacted nor copied
        are_later_empty = not any(segment_path(scan.directory, later).stat().st_size for later in bases)
        segment = _scan_segment(scan, base, scan_from, next_base, may_cut=are_later_empty)
        scan.segments.append(segment)
        if scan.failure is not None:
            return
        if next_base is not None and segment.end_offset != next_base:
            for later in bases:  # created by a roll, but the end of the previous segment never reached the disk
                segment_path(scan.directory, later).unlink()
            return


def _check_extent(scan: _Scan) -> None:
    """Compare where the log begins and ends with what the checkpoint knows."""
    start = scan.checkpoint.log_start_offset
    knows_start = scan.checkpoint.recovery_point is not None or scan.is_shared
    if knows_start and scan.segments and scan.segments[0].base_offset > start:
        # the missing file may have held a voter change
        mark = scan.mark_failed if scan.is_shared else scan.mark_damaged
        mark(
            segment_path(scan.directory, start),
            f"the log begins at offset {scan.segments[0].base_offset} instead of {start}: a file is gone",
        )
    end_offset = scan.segments[-1].end_offset if scan.segments else 0
    if end_offset < scan.on_disk_to and scan.failure is None:
        path = scan.segments[-1].path if scan.segments else segment_path(scan.directory, start)
        scan.mark_failed(path, f"the log ends at offset {end_offset}, but was on disk up to {scan.on_disk_to}")


def _open_sealed(scan: _Scan, base: Offset, next_base: Offset) -> Segment:
    """Open a segment that lies entirely before the recovery point, and check its size against its index."""
    path = segment_path(scan.directory, base)
    stat = path.stat()
    size_bytes, end_offset = stat.st_size, next_base
    summary, index = _read_index(path, base)
    if summary is not None and index is not None and summary.is_final:
        if summary.size_bytes != size_bytes:
            scan.mark_damaged(path, f"has {size_bytes} bytes instead of {summary.size_bytes}")
        if summary.end_offset != next_base:
            scan.mark_damaged(path, f"ends at offset {summary.end_offset}, but the next file begins at {next_base}")
        size_bytes = summary.size_bytes
        end_offset = min(summary.end_offset, next_base)
    else:
        index = SparseIndex()
        end = _check_batches(scan, index, LogPosition(base, base, 0), next_base)
        if end.byte < size_bytes:
            scan.mark_damaged(path, f"byte {end.byte}, offset {end.offset}: the batch is incomplete or corrupted")
        elif scan.is_dense and end.offset != next_base:
            scan.mark_damaged(path, f"ends at offset {end.offset}, but the next file begins at {next_base}")
            end_offset = end.offset
        else:
            save_index(path.with_suffix(INDEX_SUFFIX), index.encode(base, next_base, size_bytes, is_final=True))
        _logger.warning("index_rebuilt", path=str(path))
    return _make_segment(scan, path, index, LogPosition(end_offset, base, size_bytes))


def _scan_segment(scan: _Scan, base: Offset, scan_from: Offset, next_base: Offset | None, *, may_cut: bool) -> Segment:
    """Verify a segment from the recovery point on, and truncate a torn tail if `may_cut`."""
    path = segment_path(scan.directory, base)
    stat = path.stat()
    _, index = _read_index(path, base)
    start, start_offset, byte = 0, base, 0
    if index is None:
        index = SparseIndex()
    else:
        point = scan.checkpoint.recovery_point
        at_point = point is not None and point.segment_base == base and point.offset == scan_from
        place = index.place_for_offset(scan_from)
        byte = point.byte if point is not None and at_point else place[0] if place is not None else 0
        start, start_offset = index.cut(min(byte, stat.st_size)) or (start, start_offset)
    if stat.st_size > byte:
        _drop_cached_pages(path, start)
    end = _check_batches(scan, index, LogPosition(start_offset, base, start), next_base)
    if stat.st_size > byte:
        scan.scanned_bytes += stat.st_size - start
    if end.byte < stat.st_size:
        _judge_tail(scan, path, end, stat.st_size, may_cut=may_cut)
    elif next_base is not None and scan.is_dense and end.offset != next_base:
        if not may_cut:
            scan.mark_failed(path, f"ends at offset {end.offset}, but the next file begins at {next_base}")
    elif next_base is not None:
        save_index(path.with_suffix(INDEX_SUFFIX), index.encode(base, next_base, end.byte, is_final=True))
        end = LogPosition(next_base, base, end.byte)
    return _make_segment(scan, path, index, end)


def _judge_tail(scan: _Scan, path: Path, end: LogPosition, size_bytes: int, *, may_cut: bool) -> None:
    """Handle invalid bytes after `end`: truncate them if they were never synced, or else mark the log as failed."""
    if scan.failure is not None:
        return
    with closing(SuspectFile(path)) as file:
        is_followed = file.next_whole(end.byte, range(end.offset + 1, OFFSET_MAX)) < size_bytes
        was_written = file.whole_at(end.byte, size_bytes) is not None or file.offsets_written(end.byte) > 0
    if end.offset < scan.on_disk_to:
        scan.mark_failed(
            path,
            f"byte {end.byte}: the batch at offset {end.offset} was synced to disk, but is now incomplete or corrupted",
        )
    elif not may_cut or is_followed:
        scan.mark_failed(
            path,
            f"byte {end.byte}: the batch at offset {end.offset} is incomplete or corrupted, but more batches follow it",
        )
    elif was_written:
        scan.mark_failed(path, f"byte {end.byte}: the batch at offset {end.offset} has the wrong CRC")
    else:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.ftruncate(descriptor, end.byte)
            os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
        _logger.warning("torn_tail_cut", path=str(path), end_offset=end.offset, cut_bytes=size_bytes - end.byte)


def _read_index(path: Path, base: Offset) -> tuple[SegmentSummary | None, SparseIndex | None]:
    try:
        summary, index = SparseIndex.decode(path.with_suffix(INDEX_SUFFIX).read_bytes())
    except FileNotFoundError:
        return None, None
    except DamagedFile as error:
        _logger.warning("index_damaged", path=str(path), problem=str(error))
        return None, None
    return (summary, index) if summary.base_offset == base else (None, None)


def _make_segment(scan: _Scan, path: Path, index: SparseIndex, end: LogPosition) -> Segment:
    return Segment(
        path,
        scan.files,
        base_offset=end.segment_base,
        end_offset=end.offset,
        size_bytes=end.byte,
        index=index,
        last_append_ms=min(_last_append_ms(scan, path, end.offset), scan.now_ms),
        is_dense=scan.is_dense,
    )


def _last_append_ms(scan: _Scan, path: Path, end_offset: int) -> int:
    """Return when a segment was last appended to.

    If the checkpoint is older, return now, which keeps records longer.
    """
    times = scan.checkpoint.segment_times
    if times is None:
        return path.stat().st_mtime_ns // 1_000_000
    at = bisect_left(times, end_offset, key=lambda entry: entry[0])
    return times[at][1] if at < len(times) else scan.now_ms


def _drop_cached_pages(path: Path, start: int) -> None:
    """Flush the dirty pages and drop all pages from the cache, so that the next read comes from the disk."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fdatasync(descriptor)
        os.posix_fadvise(descriptor, start - start % mmap.PAGESIZE, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


def _check_batches(scan: _Scan, index: SparseIndex, good: LogPosition, next_base: Offset | None) -> LogPosition:
    """Verify and index the batches from `good` on, note their epochs and producers, and return the valid end."""
    offset_end = next_base if next_base is not None else OFFSET_MAX
    descriptor = os.open(segment_path(scan.directory, good.segment_base), os.O_RDONLY | os.O_CLOEXEC)
    try:
        for position, header, batch in read_forward(descriptor, good.byte, os.fstat(descriptor).st_size):
            base_offset, last_offset = header.base_offset, header.last_offset
            follows = base_offset == good.offset if scan.is_dense else base_offset >= good.offset
            if not follows or not base_offset <= last_offset < offset_end or not crc_fits(header, batch):
                break
            if base_offset != good.offset and _leaps_recovery_point(scan, good, last_offset):
                break
            if not _take_note(scan, good.segment_base, position, header, batch):
                break
            index.add(header, position)
            if base_offset != good.offset or header.has_gaps:
                scan.compacted_to = max(scan.compacted_to, Offset(last_offset + 1))
            if base_offset >= scan.replay_from:
                scan.batch_found(header)
            good = LogPosition(Offset(last_offset + 1), good.segment_base, position + len(batch))
    finally:
        os.close(descriptor)
    return good


def _leaps_recovery_point(scan: _Scan, place: LogPosition, last_offset: int) -> bool:
    """Return whether the batch at `place` lies before the recovery point but claims offsets after it."""
    point = scan.checkpoint.recovery_point
    if point is None or point.segment_base != place.segment_base:
        return False
    return place.byte < point.byte and place.offset < point.offset <= last_offset


def _take_note(scan: _Scan, base: Offset, position: int, header: BatchHeader, batch: memoryview) -> bool:
    """Record the epoch and voters of a batch with a valid CRC. Return False if they are damaged."""
    offset = header.base_offset
    problem = _epoch_problem(scan, header, batch) if scan.is_shared or scan.is_alone else ""
    if header.is_control and not problem:
        try:
            voters = read_voters(batch)
            scan.client_offsets.note(offset, read_hidden(batch), read_loss(batch))
        except CorruptBatchRefused as error:
            problem = str(error)
        else:
            if voters is not None:
                scan.voter_sets.note(offset, voters)
    if problem:
        scan.mark_failed(segment_path(scan.directory, base), f"byte {position}, offset {offset}: {problem}")
        return False
    scan.epochs.note(header.leader_epoch, offset)
    return True


def _epoch_problem(scan: _Scan, header: BatchHeader, batch: memoryview) -> str:
    """Describe what is wrong with a batch's leader epoch, which no CRC covers and other nodes would trust.

    Before the recovery point, the checkpoint lists the epochs. After it, each epoch must start with its control record.
    """
    epoch, latest = header.leader_epoch, scan.epochs.latest
    if latest is None and scan.is_alone and not header.base_offset:  # a later start may follow a restore's epoch
        latest = LeaderEpoch(0)
    if header.base_offset < scan.recovery_offset:
        expected = scan.epochs.at(header.base_offset)
        return f"epoch {epoch} instead of {expected}" if expected not in (None, epoch) else ""
    if latest is None or epoch == latest:
        return ""
    try:
        is_begun = epoch > latest and header.is_control and begins_epoch(batch)
    except CorruptBatchRefused as error:
        return str(error)
    return "" if is_begun else f"epoch {epoch} did not start after epoch {latest}"
