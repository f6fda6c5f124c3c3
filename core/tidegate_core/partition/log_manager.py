"""Opens, creates and deletes the partitions in a data directory, and runs their background maintenance."""

import asyncio
import hashlib
import itertools
import json
import re
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType, TracebackType
from typing import Final, Self
from uuid import UUID

import structlog

from tidegate_core.errors import DiskFull, PartitionDamaged, PartitionError, PartitionExists, StorageError
from tidegate_core.log.config import LogConfig
from tidegate_core.log.damage import DAMAGED_SUFFIX
from tidegate_core.log.files import (
    DELETED_SUFFIX,
    NO_ROOM_ERRORS,
    DamagedFile,
    OpenFiles,
    storage_error,
    sync_directory,
)
from tidegate_core.log.flusher import Flusher
from tidegate_core.log.identity import (
    IDENTITY_NAME,
    PartitionIdentity,
    load_directory_name,
    load_identity,
    write_identity,
)
from tidegate_core.log.log import CHECKPOINT_INTERVAL_BYTES, CHECKPOINT_INTERVAL_BYTES_MIN
from tidegate_core.log.priorities import pool_of
from tidegate_core.log.producers import EXPIRATION_MS_DEFAULT
from tidegate_core.log.reserve import Pool, take_folder, using_reserve
from tidegate_core.log.segment import SEGMENT_SUFFIX, LogPosition
from tidegate_core.partition.data_dir import DataDir, RunningClock
from tidegate_core.partition.opening import create_partition, open_partition
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.retired_producers import RetiredProducers
from tidegate_core.partition.room import Room
from tidegate_core.partition.storage import Storage
from tidegate_core.partition.upkeep import (
    apply_retention,
    backlog_bytes,
    compact_partition,
    erase_in_partition,
    keep_in_bounds,
    repair_partition,
)
from tidegate_runtime.failures import detached
from tidegate_runtime.observability.metric import Distribution
from tidegate_runtime.sink_holds import Hold
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.disk_state import DiskState
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, PRODUCERS_STREAM

OPEN_THREADS: Final = 4
"""How many partitions are opened at once, so that one can be verified while another waits for the disk."""

OPENING_TOLD_S = 5.0
"""How often a slow start logs its progress."""

UPKEEP_INTERVAL_S: Final = 30.0
"""How often retention is applied to every partition, and so the most that it can be late."""

ROOM_INTERVAL_S: Final = 1.0
"""How often the reserve is refilled, and how often retention is applied while the disk is full."""

HOLDS_EVERY: Final = 5
"""While the disk has room, the sinks' holds are looked up once in this many of those intervals."""

NAME_BYTES_MAX: Final = 200
"""The longest partition name to which a suffix is added unshortened. File names may have 255 bytes."""

SCAN_BYTES_MAX: Final = 512 * 1024 * 1024
"""Roughly the most that a start after a crash scans in all partitions. Its CRCs take half a second."""

REPAIR_PAUSE_S: Final = 0.5
"""The pause after each search for damage to repair, because readers of a damaged range keep retrying."""

DAMAGE_TOLD_BYTES_MAX: Final = 30_000
"""The size limit of `describe_damage`. A string in the Kafka protocol has at most 32,767 bytes."""

_logger = structlog.get_logger()


def wall_clock_ms() -> int:
    """Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


class LogManager:
    """Owns a node's partitions, on the event loop's thread. Use `async with`, or call `close`."""

    def __init__(
        self,
        data_dir: DataDir,
        *,
        config_of: Callable[[str], LogConfig],
        clock_ms: Callable[[], int],
        producer_expiration_ms: int,
        upkeep_interval_s: float,
        free_bytes_min: int,
        reserve_bytes: int,
    ) -> None:
        self._data_dir = data_dir
        self._config_of = config_of
        self._producer_expiration_ms = producer_expiration_ms
        self._upkeep_interval_s = upkeep_interval_s
        self._is_upkeep_due = False
        self._files = OpenFiles()
        self._flusher = Flusher()
        self._janitor = ThreadPoolExecutor(1, thread_name_prefix="janitor")
        self._loop = asyncio.get_running_loop()
        self.clock = RunningClock(data_dir.path, self._loop.time, clock_ms())
        self._room = Room(
            data_dir.path, free_bytes_min=free_bytes_min, reserve_bytes=reserve_bytes, now_s=self._loop.time
        )
        self._storage: Storage[Partition] = Storage(
            node_id=data_dir.node_id,
            files=self._files,
            flusher=self._flusher,
            discard=self._discard,
            running_ms=self.clock.now_ms,
            check_room=self._room.check,
            check_margin=self._room.check_margin,
        )
        self.find_holds: Callable[[], Awaitable[Sequence[Hold] | None]] | None = None
        """Looks up what the sinks hold. Until the node has set this, the holds are unknown."""
        self.last_holds: Sequence[Hold] = ()
        """What the sinks held when that was last known. No deletion rests on this."""
        self.news = self._storage.news
        self._partitions: dict[tuple[str, int], Partition] = {}
        self._unopened: dict[tuple[str, int], StorageError] = {}
        self._tasks: list[asyncio.Task[None]] = []

    @classmethod
    async def open(
        cls,
        data_dir: DataDir,
        *,
        config_of: Callable[[str], LogConfig],
        clock_ms: Callable[[], int] = wall_clock_ms,
        producer_expiration_ms: int = EXPIRATION_MS_DEFAULT,
        upkeep_interval_s: float = UPKEEP_INTERVAL_S,
        free_bytes_min: int = 0,
        reserve_bytes: int = 0,
    ) -> LogManager:
        """Open all partitions in the directory and start the upkeep. Closing this releases the directory too.

        `config_of(topic)` is asked for each topic found.

        Raises:
            OSError: the directory can't be read or written.
        """
        manager = cls(
            data_dir,
            config_of=config_of,
            clock_ms=clock_ms,
            producer_expiration_ms=producer_expiration_ms,
            upkeep_interval_s=upkeep_interval_s,
            free_bytes_min=free_bytes_min,
            reserve_bytes=reserve_bytes,
        )
        try:
            await manager._open_partitions()
            await manager._fill_reserve()
        except BaseException:
            await manager.close()
            raise
        for partition in manager._partitions.values():
            partition.request_checkpoint()
        manager._tasks = [
            spawn(manager._run_upkeep(), name="log upkeep"),
            spawn(manager._keep_room(), name="disk space"),
        ]
        return manager

    @property
    def partitions(self) -> Mapping[tuple[str, int], Partition]:
        """The open partitions, by topic and index."""
        return MappingProxyType(self._partitions)

    @property
    def unopened(self) -> Mapping[tuple[str, int], StorageError]:
        """Partitions that are on the disk, but could not be opened, and why."""
        return MappingProxyType(self._unopened)

    def create(
        self,
        topic: str,
        index: int,
        config: LogConfig,
        topic_id: UUID,
        voters: tuple[NodeId, ...],
        *,
        stands_in: bool = False,
    ) -> Partition:
        """Durably create an empty partition. With `stands_in`, it replaces a damaged one and has yet to catch up.

        Raises PartitionExists if it exists, and a StorageError if its directory can't be created or opened.
        """
        directory = self._data_dir.path / f"{topic}-{index}"
        unopened = self._unopened.get((topic, index))
        if unopened is not None:
            raise detached(unopened)
        try:
            directory.mkdir(mode=0o700)
        except FileExistsError:
            raise PartitionExists(f"{directory} exists") from None
        except OSError as error:
            with using_reserve(self._data_dir.path, pool_of(topic)):
                if error.errno not in NO_ROOM_ERRORS or not take_folder(directory):
                    raise storage_error(error, f"{directory} can't be created") from error
        try:
            with using_reserve(self._data_dir.path, pool_of(topic)):
                partition = create_partition(
                    topic,
                    index,
                    directory,
                    config,
                    self._storage,
                    identity=PartitionIdentity(topic_id, voters, stands_in),
                )
            sync_directory(self._data_dir.path)
        except OSError as error:
            shutil.rmtree(directory, ignore_errors=True)
            raise storage_error(error, f"{directory} can't be created") from error
        self._partitions[topic, index] = partition
        self._share_out_scan()
        return partition

    def delete(self, topic: str, index: int) -> None:
        """Close and durably delete the partition. Its files are removed in the background.

        Raises:
            KeyError: there is none.
            DiskFull, StorageFailed, StorageError: the directory can't be renamed; the partition is closed.
        """
        partition = self._partitions[topic, index]
        partition.close()
        directory = partition.log.directory
        gone = _unused_name(directory, DELETED_SUFFIX)
        try:
            directory.rename(gone)
            self._discard_set_aside(directory.name)
            sync_directory(self._data_dir.path)
        except OSError as error:
            raise storage_error(error, f"{directory} can't be removed") from error
        del self._partitions[topic, index]
        self._discard(gone)

    def set_aside_damaged(self, topic: str, index: int) -> Partition:
        """Keep a damaged partition's files under another name, and make an empty one in its place.

        Raises:
            KeyError: there is none.
            DiskFull, StorageFailed, StorageError: it could not be done.
        """
        damaged = self._partitions[topic, index]
        damaged.close()
        directory = damaged.log.directory
        try:
            directory.rename(_unused_name(directory, DAMAGED_SUFFIX))
        except OSError as error:
            raise storage_error(error, f"{directory} can't be set aside") from error
        del self._partitions[topic, index]
        return self.create(topic, index, damaged.log.config, damaged.key.topic_id, damaged.voters, stands_in=True)

    def discard_damaged(self, topic: str, index: int) -> None:
        """Remove the damaged files that were set aside, once the replacement has caught up.

        Raises KeyError for an unknown partition, and a StorageError if the removal failed and should be retried.
        """
        partition = self._partitions[topic, index]
        identity = replace(partition.identity, stands_in=False, was_shared=True)
        try:
            write_identity(partition.log.directory, identity)
            partition.identity = identity
            self._discard_set_aside(partition.log.directory.name)
        except OSError as error:
            raise storage_error(
                error, f"{partition.log.directory}: the files that were set aside can't be removed"
            ) from error

    def _share_out_scan(self) -> None:
        """Divide the scan budget among the partitions, so that more partitions mean more frequent checkpoints."""
        share = SCAN_BYTES_MAX // max(len(self._partitions), 1)
        interval_bytes = min(max(share, CHECKPOINT_INTERVAL_BYTES_MIN), CHECKPOINT_INTERVAL_BYTES)
        for partition in self._partitions.values():
            partition.log.checkpoint_interval_bytes = interval_bytes

    @property
    def sync_seconds(self) -> Distribution:
        """How long syncs took, one for each partition that had something to sync."""
        return self._flusher.seconds.distribution()

    @property
    def damage_read(self) -> int:
        """How often a read has found new damage since startup."""
        return self._storage.damage_read.total()

    @property
    def disk_state(self) -> DiskState:
        """What the disk can still store."""
        reports = (self._partitions.get((topic, 0)) for topic in (BRIDGES_STREAM, EDGES_STREAM))
        if not self._room.is_full:
            return DiskState.OK
        return DiskState.EXHAUSTED if any(one is not None and one.log.lacks_room for one in reports) else DiskState.FULL

    def describe_damage(self) -> str:
        """Return current and past damage as JSON, worst first, for the node setting `tidegate.damage`."""
        told, room = [], DAMAGE_TOLD_BYTES_MAX
        for topic, index, offset, lost, path, problem in sorted(self._damage(), key=lambda one: (not one[5], -one[3])):
            place = {"stream": topic, "partition": index, "first_offset": offset, "lost_records": lost}
            entry = json.dumps(place | {"path": str(path), "problem": problem})
            room -= len(entry) + 1
            if room < 0:
                break
            told.append(entry)
        return f"[{','.join(told)}]"

    def _damage(self) -> Iterator[tuple[str, int, int, int, Path, str]]:
        for (topic, index), error in self._unopened.items():
            if not isinstance(error, DiskFull):
                yield topic, index, -1, 0, self._data_dir.path / f"{topic}-{index}", str(error)
        for (topic, index), partition in self._partitions.items():
            problem = partition.log.damage or (partition.failure if len(partition.voters) == 1 else None)
            if problem is not None:
                yield topic, index, -1, 0, partition.log.directory, str(problem)
            if partition.set_aside:
                partition.note_set_aside()
            for set_aside in partition.set_aside:
                yield topic, index, *set_aside, ""

    def configure(self, topic: str, config: LogConfig) -> None:
        """Use `config` for all partitions of `topic` from now on."""
        for (name, _), partition in self._partitions.items():
            if name == topic:
                partition.log.config = config

    def hasten_upkeep(self) -> None:
        """Start the next maintenance round now."""
        self._is_upkeep_due = True
        self._storage.needs_repair.set()

    async def close(self) -> None:
        """Sync everything, write the checkpoints that make the next start instant, and release the directory."""
        await cancel_and_wait(self._tasks)
        for partition in self._partitions.values():
            partition.is_draining = True  # refuse late appends instead of leaving them unsynced
            partition.request_checkpoint()
        await self._flusher.close()
        for partition in self._partitions.values():
            partition.close()
        await asyncio.sleep(0)  # let pending discards be handed over first
        await asyncio.to_thread(self._janitor.shutdown)
        self.clock.save()
        self._data_dir.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _open_partitions(self) -> None:
        started = self._loop.time()
        found = await self._loop.run_in_executor(None, self._tidy_up)
        waiting = iter(found)
        opened: dict[tuple[str, int], Partition] = {}

        async def open_some(pool: ThreadPoolExecutor) -> None:
            for topic, index, directory in waiting:
                config = self._config_of(topic)
                result = await self._loop.run_in_executor(pool, self._open_one, topic, index, directory, config)
                if isinstance(result, Partition):
                    result.log.use_files(self._files)
                    opened[topic, index] = result
                else:
                    self._unopened[topic, index] = result

        telling = spawn(_tell_how_far(opened, len(found)))
        try:
            with ThreadPoolExecutor(OPEN_THREADS, thread_name_prefix="open") as pool:
                await asyncio.gather(*(open_some(pool) for _ in range(OPEN_THREADS)))
        finally:
            telling.cancel()
        self._partitions.update((key, opened[key]) for key in sorted(opened))
        self._share_out_scan()
        _logger.info(
            "logs_opened",
            partitions=len(self._partitions),
            unopened=len(self._unopened),
            elapsed_ms=round((self._loop.time() - started) * 1000),
        )

    def _open_one(self, topic: str, index: int, directory: Path, config: LogConfig) -> Partition | StorageError:
        files = OpenFiles()
        try:
            with using_reserve(self._data_dir.path, Pool.RECOVERY):
                return open_partition(topic, index, directory, config, replace(self._storage, files=files))
        except OSError as error:
            problem = storage_error(error, f"{directory} can't be opened")
        except StorageError as error:
            problem = error
        except DamagedFile as error:
            problem = PartitionDamaged(str(error), hint="nothing was deleted; restore the file from a copy")
        finally:
            files.close_all()
        _logger.error("partition_not_opened", topic=topic, partition=index, error=str(problem))
        return problem

    def _tidy_up(self) -> list[tuple[str, int, Path]]:
        """Finish what a crash interrupted, and return the partitions that exist."""
        path = self._data_dir.path
        for gone in path.glob(f"*{DELETED_SUFFIX}"):
            self._discard(gone)
        for _, _, directory in self._data_dir.partitions():
            if not (directory / IDENTITY_NAME).exists() and not any(
                segment.stat().st_size for segment in directory.glob(f"*{SEGMENT_SUFFIX}")
            ):
                self._discard(directory.rename(_unused_name(directory, DELETED_SUFFIX)))  # its creation was interrupted
        for damaged in sorted(path.glob(f"*{DAMAGED_SUFFIX}")):
            try:
                directory = path / load_directory_name(damaged)
            except OSError, DamagedFile:
                continue
            if not directory.exists():
                damaged.rename(directory)  # the crash came while it was being set aside
        sync_directory(path)
        found = list(self._data_dir.partitions())
        for _, _, directory in found:
            try:
                stands_in = load_identity(directory).stands_in
            except OSError, DamagedFile:
                continue  # the error is reported when it is opened
            if not stands_in:
                self._discard_set_aside(directory.name)
        return found

    def _discard_set_aside(self, name: str) -> None:
        """Remove what was set aside of the partition whose directory has this name.

        Raises:
            OSError: a directory can't be renamed.
        """
        set_aside = re.compile(re.escape(_short(name)) + r"\.[0-9]+" + re.escape(DAMAGED_SUFFIX))
        for path in self._data_dir.path.glob(f"*{DAMAGED_SUFFIX}"):
            if set_aside.fullmatch(path.name):
                self._discard(path.rename(_unused_name(path, DELETED_SUFFIX)))

    def _discard(self, path: Path) -> None:
        """Remove a file or directory in the background. Any thread may call this."""
        self._loop.call_soon_threadsafe(self._loop.run_in_executor, self._janitor, _remove, path)

    async def _fill_reserve(self) -> None:
        if self._room.wants_reserve:
            await self._loop.run_in_executor(self._janitor, self._room.fill_reserve)

    async def _keep_room(self) -> None:
        """Refill the reserve. While the disk is full, free what may be deleted without waiting for the upkeep."""
        was_full = False
        for number in itertools.count():
            await asyncio.sleep(ROOM_INTERVAL_S)
            is_full = self._room.is_full
            holds = await self._holds() if is_full or was_full or number % HOLDS_EVERY == 0 else None
            self._room.leave_margin(
                [(one, sum(backlog_bytes(part, one) for part in self._partitions.values())) for one in self.last_holds]
            )
            if is_full or was_full:  # the last round's deletions waited for checkpoints
                for partition in list(self._partitions.values()):
                    if partition.failure is None:
                        with suppress(OSError, PartitionError):  # the upkeep logs it
                            apply_retention(partition, self.clock.now_ms(), holds)
                    await asyncio.sleep(0)
            was_full = is_full
            await self._fill_reserve()

    async def _holds(self) -> Sequence[Hold] | None:
        if self.find_holds is None or not any(one.log.config.waits_for_sinks for one in self._partitions.values()):
            return None
        if (holds := await self.find_holds()) is not None:
            self.last_holds = holds
        return holds

    async def _run_upkeep(self) -> None:
        ends: dict[Partition, LogPosition] = {}
        retired = RetiredProducers()
        while True:
            await self._repair_until(self._loop.time() + self._upkeep_interval_s)
            self._is_upkeep_due = False
            await self._loop.run_in_executor(self._janitor, self.clock.save)
            try:
                await retired.forget(self._partitions)
            except (OSError, PartitionError) as error:
                _logger.warning("upkeep_failed", topic=PRODUCERS_STREAM, partition=0, error=str(error))
            holds, asked_s = await self._holds(), self._loop.time()
            for partition in list(self._partitions.values()):
                if self._loop.time() - asked_s > HOLDS_EVERY * ROOM_INTERVAL_S:  # a compaction can take long
                    holds, asked_s = await self._holds(), self._loop.time()
                if partition.failure is not None:
                    continue
                try:
                    keep_in_bounds(partition, self.clock.now_ms(), self._producer_expiration_ms, holds)
                    if ends.get(partition) == partition.log.end or partition.log.is_checkpoint_due:
                        partition.request_checkpoint()
                    await erase_in_partition(partition, self._files, self.clock.now_ms())
                    await compact_partition(partition, self._files, self.clock.now_ms())
                except (OSError, PartitionError) as error:
                    _logger.warning("upkeep_failed", topic=partition.topic, partition=partition.index, error=str(error))
                await asyncio.sleep(0)
            ends = {partition: partition.log.end for partition in self._partitions.values()}

    async def _repair_until(self, deadline_s: float) -> None:
        """Repair damage as it is found, until the next maintenance round. A failed repair waits for that round."""
        needs_repair, given_up = self._storage.needs_repair, set()
        while self._loop.time() < deadline_s and not self._is_upkeep_due:
            needs_repair.clear()
            for partition in [one for one in self._partitions.values() if one.is_damaged and one not in given_up]:
                try:
                    await repair_partition(partition, self._files, self.clock.now_ms())
                except (OSError, PartitionError) as error:
                    given_up.add(partition)
                    _logger.error("damage_not_mended", path=str(partition.log.directory), error=str(error))  # noqa: TRY400
            try:
                async with asyncio.timeout_at(deadline_s):
                    await asyncio.sleep(REPAIR_PAUSE_S)
                    await needs_repair.wait()
            except TimeoutError:
                return


async def _tell_how_far(opened: Mapping[tuple[str, int], Partition], total: int) -> None:
    while True:
        await asyncio.sleep(OPENING_TOLD_S)
        _logger.info("opening_logs", opened=len(opened), of=total)


def _unused_name(directory: Path, suffix: str) -> Path:
    """Return an unused name beside `directory`."""
    name = _short(directory.name)
    names = (directory.with_name(f"{name}.{number}{suffix}") for number in itertools.count())
    return next(path for path in names if not path.exists())


def _short(name: str) -> str:
    """Shorten a directory name, if needed, so that a suffix fits."""
    if len(name) <= NAME_BYTES_MAX:
        return name
    return f"{name[: NAME_BYTES_MAX - 17]}~{hashlib.blake2b(name.encode(), digest_size=8).hexdigest()}"


def _remove(path: Path) -> None:
    try:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        _logger.warning("not_removed", path=str(path), error=str(error))
