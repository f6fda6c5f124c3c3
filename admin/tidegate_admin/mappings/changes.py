"""Saves and removes mappings in `tidegate.mappings`."""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.streams import create_internal
from tidegate.mapping_records import MAPPINGS_MAX, SIZE_HINT, MappingRecords, encode_mapping
from tidegate.mapping_store import read_mapping_records
from tidegate_admin.cluster.stream_append import append_batch
from tidegate_admin.mappings.plan import Change, Plan
from tidegate_admin.mappings.preview import preview
from tidegate_admin.mappings.rates import NoRateError, rateless
from tidegate_admin.mappings.search import recent_events
from tidegate_admin.notices import Notice
from tidegate_admin.trust.readers.grants import share_mappings
from tidegate_admin.trust.readers.mapping_copies import update_copies
from tidegate_values.event import Event
from tidegate_values.mappings import TopicMapping
from tidegate_wire.errors import RefusedError
from tidegate_wire.mappings import MAPPINGS_STREAM, NOTICED_S
from tidegate_wire.mqtt.topics import covers
from tidegate_wire.records import Compression, RecordBatchBuilder

_EVENTS_MAX: Final = 10_000
_PLAIN_BYTES_MAX: Final = 64 * 1024
_BATCH_BYTES_MAX: Final = 1024 * 1024
"""What a stream accepts by default."""


@dataclass(slots=True)
class MappingRegistry:
    """Manages the mappings of one gateway. All methods raise `TidegateError` with a hint."""

    admin: KafkaAdmin
    notices: list[Notice] = field(default_factory=list)
    """What the operator should know, and has not stopped a method."""

    async def mappings(self) -> list[TopicMapping]:
        """Return the saved mappings, and warn of the records that are skipped."""
        mappings = (await self._read()).mappings()
        self.notices += [Notice("warning", problem) for problem in mappings.unknown.values()]
        return list(mappings)

    async def plan(self, edit: Callable[[Plan], None]) -> Plan:
        """Return what `edit` would do to the mappings. It may not declare a counter without a rate."""
        records = await self._read()
        edit(plan := Plan(records.mappings(), records.skipped))
        mappings = plan.after
        for change in plan.changes():
            if change.after and (entries := rateless(change.after, mappings, change.before)):
                raise NoRateError(change.after, entries, preview(await self._latest_events(change.topic), mappings))
        return plan

    async def _latest_events(self, topic: str) -> Sequence[Event]:
        return (await recent_events(self.admin, lambda event: covers(topic, event.topic), _EVENTS_MAX)).events

    async def change(self, edit: Callable[[Plan], None], *, has_readers: bool = True) -> Plan:
        """Save what `edit` does to the mappings, and return that once running readers apply it. Let them read it."""
        plan = await self.plan(edit)
        if len(plan.mappings) > MAPPINGS_MAX:
            raise RefusedError(
                f"a gateway has at most {MAPPINGS_MAX:,} mappings",
                hint="set a mapping whose filter has + or #, to cover many topics with one",
            )
        changes = plan.changes()
        changed = [one for one in changes if one.is_written]
        # A name that moves is written to its new mapping first, so that an interruption does not lose it.
        changed.sort(key=_loses_names)
        if len(plan.before) + sum(one.before is None for one in changed) > MAPPINGS_MAX:
            changed += [one for one in changed if one.before is None]  # readers skip these until others are removed
        batches = [_batch_of(one, plan) for one in (*plan.heirs(), *changed)]
        is_first = False
        if any(one.after for one in changes):
            # This comes first, because a reader that sees the stream without having its copy stops.
            self.notices += await share_mappings(self.admin)
            if is_first := MAPPINGS_STREAM not in (await self.admin.describe_cluster()).topics:
                self.notices += [Notice("warning", one) for one in await create_internal(self.admin, MAPPINGS_STREAM)]
        for batch in batches:
            await try_again(partial(append_batch, self.admin, MAPPINGS_STREAM, batch, "run the command again"))
        if batches:
            await self._update_copies()
        if is_first and has_readers:
            await asyncio.sleep(NOTICED_S)
        self.notices += plan.notices
        return plan

    async def _update_copies(self) -> None:
        try:
            await update_copies(self.admin)
        except RequestRefused as error:
            self.notices.append(Notice("note", f"readers of some streams get the change through a bridge: {error}"))

    async def _read(self) -> MappingRecords:
        return await read_mapping_records(self.admin.core, self.admin.login)


def _loses_names(change: Change) -> bool:
    before, after = (set(one.sensors if one else ()) for one in (change.before, change.after))
    return not before <= after


def _batch_of(change: Change, plan: Plan) -> bytes:
    value = encode_mapping(change.after, takes_settings=plan.takes_settings(change.topic)) if change.after else None
    is_large = len(value or b"") > _PLAIN_BYTES_MAX
    batch = RecordBatchBuilder(compression=Compression.ZSTD if is_large else Compression.NONE)
    batch.append(time.time_ns() // 1_000_000, change.topic.encode(), value)
    if len(encoded := batch.build()) > _BATCH_BYTES_MAX:
        raise RefusedError(
            f"the mapping for {change.topic!r} has more than {_BATCH_BYTES_MAX:,} bytes when compressed", hint=SIZE_HINT
        )
    return encoded
