"""Opens and creates partitions on disk. `log.recovery` opens their logs."""

from pathlib import Path
from typing import Final

import structlog

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.config import LogConfig
from tidegate_core.log.damage import SegmentRepair
from tidegate_core.log.history import rebuild_producers
from tidegate_core.log.identity import METADATA_TOPIC, PartitionIdentity, load_identity, write_identity
from tidegate_core.log.log import Log
from tidegate_core.log.producers import ProducerStates
from tidegate_core.log.recovery import create_log, open_log
from tidegate_core.log.segment import segment_bases
from tidegate_core.log.snapshots import finish_reset, load_snapshot, remove_snapshots
from tidegate_core.log.swap import carry_out_swap, decide_swap
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.storage import Storage
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchHeader

_READ_AT_START: Final = frozenset({METADATA_TOPIC, "__consumer_offsets"})
"""The node replays these topics before it serves, so their damage must be repaired when they are opened."""

_logger = structlog.get_logger()


def open_partition(
    topic: str,
    index: int,
    directory: Path,
    config: LogConfig,
    storage: Storage[Partition],
) -> Partition:
    """Recover the partition in `directory`, which may take a while. It has no leader yet.

    Raises OSError if the directory can't be read or synced, and DamagedFile if its identity is unreadable.
    """
    identity = load_identity(directory)
    for gone in finish_reset(directory):
        storage.discard(gone)
    is_alone = identity.is_alone_with(storage.node_id)
    repaired: set[Path] = set()
    while True:
        log, producers = _recover(directory, config, storage, identity, checks_all=is_alone and topic in _READ_AT_START)
        # Damage may hide a record that adds voters. But the file `synced` is removed before such a record is written.
        was_left_alone = log.voter_sets.latest[1] == (storage.node_id,) and log.synced_end.load() is not None
        path = None if log.damage is None else log.damage.segment
        if path is None or path in repaired or not (is_alone or was_left_alone):
            break
        if not _repair(log, Offset(int(path.stem)), storage, may_lose=topic != METADATA_TOPIC):
            break
        repaired.add(path)
        log.close()
    return Partition(topic, index, identity, log, producers, storage)


def _repair(log: Log, base: Offset, storage: Storage[Partition], *, may_lose: bool) -> bool:
    """Repair the segment at `base`, and return whether it was replaced. The log must then be reopened."""
    later = [other for other in segment_bases(log.directory) if other > base]
    repair = SegmentRepair(
        directory=log.directory,
        base_offset=base,
        end_offset=later[0] if later else max(log.recovery_offset, log.synced_end.load() or base),
        is_last=not later,
        is_dense=next((segment.is_dense for segment in log.segments if segment.base_offset == base), True),
        epochs=log.epochs,
        client_offsets=log.client_offsets,
        may_lose=may_lose,
    )
    try:
        new = repair.run(storage.running_ms())
    except (OSError, PartitionDamaged) as error:
        _logger.error("damage_not_mended", path=str(log.directory), error=str(error))  # noqa: TRY400
        return False
    if new is not None:
        decide_swap(log.directory, new.bases)
        carry_out_swap(log.directory, new.bases)
    return new is not None


def _recover(
    directory: Path, config: LogConfig, storage: Storage[Partition], identity: PartitionIdentity, *, checks_all: bool
) -> tuple[Log, ProducerStates]:
    now_ms = storage.running_ms()
    replay_from, producers = load_snapshot(directory)
    producers.limit_times(0, now_ms)

    def replay(header: BatchHeader) -> None:
        if header.producer_id >= 0:
            producers.record(header, now_ms)

    log = open_log(
        directory,
        config,
        storage.files,
        discard=storage.discard,
        now_ms=now_ms,
        identity=identity,
        replay_from=replay_from,
        batch_found=replay,
        is_alone=identity.is_alone_with(storage.node_id),
        checks_all=checks_all,
    )
    if replay_from > log.log_end_offset and log.failure is None:  # a crash during a truncation
        remove_snapshots(directory, log.log_end_offset)
        try:
            producers = rebuild_producers(log, log.log_end_offset, now_ms)
        except PartitionDamaged as error:
            log.damage = log.failure = error
    first = log.segments[0].base_offset
    if first > replay_from and identity.is_shared:
        problem = f"{directory}: the producer state for the records before offset {first} is lost"
        log.damage = log.damage or PartitionDamaged(problem, hint="the partition will be fetched again from its leader")
    if len(log.voter_sets.latest[1]) > 1:  # another node has what is damaged here
        log.failure = log.failure or log.damage
    return log, producers


def create_partition(
    topic: str,
    index: int,
    directory: Path,
    config: LogConfig,
    storage: Storage[Partition],
    *,
    identity: PartitionIdentity,
) -> Partition:
    """Make an empty partition in the existing empty `directory`; nobody leads it yet.

    Raises:
        OSError: the files can't be made.
    """
    write_identity(directory, identity)
    log = create_log(
        directory, config, storage.files, discard=storage.discard, now_ms=storage.running_ms(), voters=identity.voters
    )
    return Partition(topic, index, identity, log, ProducerStates(), storage)
