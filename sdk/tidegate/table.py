"""Provides `Table`, a mapping of the latest event for each key in a stream, which keeps itself up to date."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, Final, Self, Unpack
from weakref import WeakKeyDictionary, ref

from tidegate.consumer import Consumer, batches_in_time
from tidegate.errors import ConfigError, IntegrityError, RefusedError, UnknownStreamError, UnreachableError
from tidegate.latest import Arrival, is_copy, original_of, replaces
from tidegate.options import TableOptions
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_values.event import Event, has_site_key
from tidegate_wire.uplink.event import HEADER_EDGE
from tidegate_wire.uplink.latest import STREAM_LENGTH_MAX, latest_stream

_NOT_FOR_TABLES: Final = frozenset({"group", "start", "auto_commit", "until_end", "on_rewind", "completeness"})

_RETRY_S: Final = 5.0

_reader: Final[ContextVar[ref[asyncio.Task[Any]] | None]] = ContextVar("table_reader", default=None)
"""The task that has last used a table. A task that it starts inherits this."""

_log = logging.getLogger("tidegate.table")


class _Options(TableOptions):
    core: str


class _RewoundError(Exception):
    """The table may hold events that the core has lost."""


class _Changes:
    """Counts a table's changes, and remembers how many of them each task has been notified of."""

    def __init__(self) -> None:
        self._count = 0
        self._last_notified = 0
        """The count at which any task last woke. A new task starts here, so that old changes do not wake it."""
        self._notified: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()
        self._wake = asyncio.Event()

    def add(self) -> None:
        self._count += 1
        self._wake.set()

    def subscribe(self) -> asyncio.Task[Any] | None:
        """Return the calling task, if there is one. From now on, no other task can take a change away from it."""
        try:
            task = asyncio.current_task()
        except RuntimeError:  # this thread has no event loop
            return None
        if task is not None and getattr(task.get_coro(), "cr_code", None) is _CHANGED:
            reader = _reader.get()  # `wait_for` or `create_task` runs the call in a task of its own
            task = None if reader is None else reader()
        if task is not None:
            _reader.set(ref(task))
            self._notified.setdefault(task, self._last_notified)
        return task

    async def wait(self, task: asyncio.Task[Any] | None) -> None:
        if self._count == (self._last_notified if task is None else self._notified[task]):
            self._wake.clear()
            await self._wake.wait()
        self._last_notified = self._count
        if task is not None:
            self._notified[task] = self._count


class Table(Mapping[Any, Event]):
    """Maps each key to its latest event. `async with` reads the stream to its end, and then a task follows it.

    ```python
    async with Table("states", core="127.0.0.1:9092") as machines:
        while True:
            print({name: event.json() for name, event in machines.items()})
            await machines.changed()
    ```

    A key is the device's name. If several sites have a device of that name, their keys are `SITE/DEVICE`, and the name
    alone is no key. `table[site, device]` works in both cases.

    A tombstone removes its key. Of two events with one key in different partitions, the one that was received later
    wins. If reading the stream fails, every access raises that error, so that stale values are never returned as
    current. If the core loses events that the table has read, the table reads the stream again, and then replaces its
    content.

    While an edge drains the backlog of a stream with `latest = true`, the table has the copies of the newest events
    that the edge sends ahead. Their `partition` and `offset` are -1 until the events themselves arrive.

    Args:
        stream: The stream's name; it need not be compacted.
        key: Returns an event's key, in place of the default. `lambda event: event.device` merges the sites.
        keys_max: How many keys are held in memory at most.
        latest: Whether to use those copies. A client that may not read the side stream works without them.
        **options: The arguments of `Consumer`, such as `core`, except for a group, a start or an end.

    Raises:
        ConfigError: the arguments do not fit together, or the stream has more than `keys_max` keys.
        TidegateError: whatever `Consumer` raises.
    """

    def __init__(
        self,
        stream: str,
        *,
        key: Callable[[Event], Hashable] | None = None,
        keys_max: int = 1_000_000,
        latest: bool = True,
        **options: Unpack[_Options],
    ) -> None:
        if refused := sorted(_NOT_FOR_TABLES & options.keys()):
            raise ConfigError(
                f"{refused[0]}: a table does not take this option, because it reads its whole stream without a group"
            )
        self._consumer = partial(Consumer, stream, **options)
        options["wait_for_streams"] = True  # a side stream is created when its stream first falls behind
        options["mappings"] = "ignored"  # the copies get those of the stream's own consumer
        self._copies = partial(Consumer, latest_stream(stream), **options)
        self._uses_copies = latest and len(stream) <= STREAM_LENGTH_MAX and not stream.startswith(("tidegate.", "__"))
        self._key = key or self._device_key
        self._keys_max = keys_max
        self._has_device_keys = key is None
        self._sites: dict[str, set[str]] = {}
        """The sites of each name that several of them have."""
        self._has_site_keys = False
        self._last: dict[Hashable, Event] = {}
        self._newest: Consumer | None = None
        """The consumer whose mappings every event gets, however long ago it was read."""
        self._changes = _Changes()
        self._following: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        start = await self._load(batches_in_time)
        copies_start = await self._read_copies({}, until_end=True)
        self._last = {key: event for key, event in self._last.items() if not event.deleted}
        self._following = asyncio.create_task(self._follow(start, copies_start), name="tidegate-table")
        self._following.add_done_callback(lambda _: self._changes.add())
        return self

    async def _load(self, batches: Callable[[Consumer], AsyncIterator[list[Event]]]) -> Mapping[int, str]:
        """Replace the content by that of the stream, and return where to continue."""
        while True:
            last: dict[Hashable, Event] = {}
            with suppress(_RewoundError):
                async with self._consumer(until_end=True, on_rewind=_start_over) as consumer:
                    async for events in batches(consumer):
                        for event in events:  # tombstones too: an older value may still come from another partition
                            self._file(event, last)
                    earlier, self._last, self._newest = self._last, last, consumer
                    for copy in filter(is_copy, earlier.values()):
                        self._file(copy, last)
                    return _checkpoints(consumer)

    async def __aexit__(self, *_: object) -> None:
        assert self._following is not None
        self._following.cancel()
        await asyncio.gather(self._following, return_exceptions=True)

    async def changed(self) -> None:
        """Wait until events have arrived since this task's last call. Any number of tasks may wait.

        A task's first call returns for every event that has arrived since the task first read the table.
        """
        self._current()
        if self._following is None or self._following.done():
            raise RuntimeError("the table is not open: use `async with Table(...) as table`")
        await self._changes.wait(self._changes.subscribe())
        self._current()

    async def _follow(self, start: Mapping[int, str], copies_start: Mapping[int, str]) -> None:
        tasks = [
            asyncio.create_task(self._follow_events(start)),
            asyncio.create_task(self._follow_copies(copies_start)),
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(tasks)

    async def _follow_events(self, start: Mapping[int, str]) -> None:
        while True:
            with suppress(_RewoundError):
                async with self._consumer(start=start, on_rewind=_start_over) as consumer:
                    self._newest = consumer
                    async for event in consumer:
                        for key in self._file(event, self._last):
                            if self._last[key].deleted:
                                del self._last[key]
                        self._changes.add()
            start = await self._load(Consumer.batches)
            self._last = {key: event for key, event in self._last.items() if not event.deleted}
            self._changes.add()

    async def _follow_copies(self, start: Mapping[int, str]) -> None:
        while self._uses_copies:
            start = await self._read_copies(start, until_end=False)
            await asyncio.sleep(_RETRY_S)

    async def _read_copies(self, start: Mapping[int, str], *, until_end: bool) -> Mapping[int, str]:
        """Read the copies of latest values, and return where to continue.

        The table is correct without copies, so an error here does not stop it.
        """
        if not self._uses_copies:
            return start
        try:
            async with self._copies(start=start or "earliest", until_end=until_end) as consumer:
                async for records in batches_in_time(consumer) if until_end else consumer.batches():
                    for record in records:
                        if not record.deleted:
                            self._file(self._mapped(original_of(record)), self._last)
                            if not until_end:
                                self._changes.add()
                return _checkpoints(consumer)
        except (UnknownStreamError, UnreachableError, IntegrityError) as error:
            _log.info("the latest values can't be read now: %s", error)
        except RefusedError as error:
            _log.info("the table continues without latest values: %s", error)
            self._uses_copies = False
        return {}

    def _device_key(self, event: Event) -> str:
        return str(event.device_id) if event.device in self._sites else event.device

    def _file(self, event: Event, last: dict[Hashable, Event]) -> list[Hashable]:
        """Return the keys that the event is about. A tombstone without a site deletes its name at all sites."""
        self._has_site_keys = self._has_site_keys or has_site_key(event)
        if self._has_site_keys and event.deleted and not event.edge:
            event = self._tombstone_of_device(event, last)
        if self._has_device_keys and event.edge:
            self._tell_apart(event, last)
        sites = self._sites.get(event.device, ()) if event.deleted and not event.edge else ()
        keys = [self._key(event), *(f"{site}/{event.device}" for site in sites)]
        for key in keys:
            known = last.get(key)
            if known is None and len(last) >= self._keys_max:
                raise ConfigError(f"{event.stream} has more than {self._keys_max:,} keys", hint="raise keys_max")
            if known is None or _is_later(event, known):
                last[key] = event
        return keys

    def _tell_apart(self, event: Event, last: dict[Hashable, Event]) -> None:
        """If another site's device has the event's key, give both of them keys with their sites."""
        while (known := last.get(key := self._device_key(event))) and known.edge and known.device_id != event.device_id:
            if not (names := {event.device, known.device} - self._sites.keys()):
                break
            self._sites |= {name: set() for name in names}
            self._file(last.pop(key), last)
        if event.device in self._sites:
            self._sites[event.device].add(event.edge)

    def _tombstone_of_device(self, tombstone: Event, last: dict[Hashable, Event]) -> Event:
        """No edge writes tombstones, so only the event that one deletes can show that its key is `EDGE/DEVICE`."""
        edge, _, device = tombstone.device.partition("/")
        if not device:
            return tombstone
        split = replace(tombstone, device=device, headers=[(HEADER_EDGE, edge.encode()), *tombstone.headers])
        known = last.get(self._key(split))
        return split if known is not None and known.edge == edge and has_site_key(known) else tombstone

    def _mapped(self, event: Event) -> Event:
        mappings = None if self._newest is None else self._newest.mappings
        return event if event.mappings is mappings else replace(event, mappings=mappings)

    def _current(self) -> dict[Hashable, Event]:
        if self._following is not None and self._following.done() and not self._following.cancelled():
            self._following.result()
        self._changes.subscribe()
        return self._last

    def __getitem__(self, key: Hashable) -> Event:
        last = self._current()
        if self._has_device_keys and isinstance(key, tuple):
            event = self["/".join(key) if key[-1] in self._sites else key[-1]]
            if event.device_id != key:
                raise KeyError(key)
            return event
        if key in self._sites and key not in last:
            raise KeyError(f"several sites have the device {key!r}: use table[site, device]")
        event = last[key] = self._mapped(last[key])
        return event

    def __iter__(self) -> Iterator[Any]:
        """Iterate over a snapshot of the keys, skipping any deleted meanwhile, so that the loop's body may await."""
        return (key for key in list(self._current()) if key in self._last)

    def __len__(self) -> int:
        return len(self._current())


_CHANGED: Final = Table.changed.__code__


def _start_over(_rewinds: object) -> None:
    raise _RewoundError


def _checkpoints(consumer: Consumer) -> dict[int, str]:
    return {partition.partition: checkpoint for partition, checkpoint in consumer.checkpoints.items()}


def _is_later(event: Event, known: Event) -> bool:
    if is_copy(event) or is_copy(known):
        return replaces(event, known)
    if known.partition != event.partition:
        return _received_ms(event) >= _received_ms(known)
    return (event.sequence or 0) >= (known.sequence or 0) or not Arrival.of(event).is_resent_after(Arrival.of(known))


def _received_ms(event: Event) -> int:
    return event.receive_time_ms or event.event_time_ms
