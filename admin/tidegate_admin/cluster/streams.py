"""Lists, creates, changes, moves and deletes streams. A change is planned first, so that its risks can be confirmed."""

import dataclasses
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tidegate.kafka_admin import KafkaAdmin, nodes, streams
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.groups import describe_all_groups
from tidegate.kafka_admin.jumps import read_jumps
from tidegate.kafka_admin.ownership import require_own
from tidegate.kafka_admin.streams import StreamReport
from tidegate_admin.cluster import sink_groups, stream_changes
from tidegate_admin.cluster.stream_catalog import read_newest, record_stream
from tidegate_admin.fleet.sites.events import with_side_streams
from tidegate_admin.fleet.sites.sync import some_names
from tidegate_admin.units import number_of
from tidegate_runtime.kafka_client.configs import documentation_request
from tidegate_runtime.kafka_client.topic_settings import NO_EFFECT, default_retention_ms
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError
from tidegate_wire.records import Record
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.status_report import StatusReport


async def list_streams(admin: KafkaAdmin, *, with_internal: bool) -> list[StreamReport]:
    """Describe the streams in the order of their names."""
    topics = sorted((await admin.describe_cluster()).topics.items())
    shown = [topic for name, topic in topics if with_internal or not stream_changes.is_internal(name)]
    return await streams.describe_streams(admin, shown)


async def describe(admin: KafkaAdmin, name: str) -> StreamReport:
    """Describe a stream, or raise UnknownStreamError."""
    return (await streams.describe_streams(admin, [await streams.find_stream(admin, name)]))[0]


async def with_all_jumps(admin: KafkaAdmin, report: StreamReport) -> StreamReport:
    """Add the jumps that no record has followed yet. Counting does not need those, so a report may lack them."""
    keyed = {StreamPartition(report.name, one.partition): one for one in report.partitions}
    jumps = await read_jumps(admin, keyed)
    partitions = tuple(dataclasses.replace(one, jumps=jumps.get(key, one.jumps)) for key, one in keyed.items())
    return dataclasses.replace(report, partitions=partitions)


async def read_settings_without_effect(admin: KafkaAdmin, name: str) -> dict[str, str]:
    """Return the explanation for each setting of a stream whose value does not change what the built-in core does."""
    if not await admin.is_built_in_core():
        return {}
    (result,) = (await admin.call_any(documentation_request(name))).results
    return {one.name: one.documentation for one in result.configs if (one.documentation or "").startswith(NO_EFFECT)}


async def read_lags(admin: KafkaAdmin, stream: str) -> dict[str, int | None]:
    """Return the lag in this stream of each group that reads it."""
    return {
        group.name: dataclasses.replace(group, positions=positions).lag
        for group in await describe_all_groups(admin)
        if (positions := tuple(one for one in group.positions if one.stream == stream))
    }


async def create(
    admin: KafkaAdmin, name: str, *, partitions: int | None, replicas: int | None, settings: Mapping[str, str | None]
) -> list[str] | None:
    """Create a stream, and describe the settings that the cluster has altered. Return None if the stream exists."""
    if name in (await admin.describe_cluster()).topics:
        return None
    count = partitions or (1 if stream_changes.is_internal(name) else stream_changes.PARTITIONS)
    given = {key: value for key, value in settings.items() if value is not None}
    differences = await streams.create_stream(admin, name, partitions=count, replicas=replicas, settings=given)
    await record_stream(admin, name, is_chosen=True)  # after a failure, a bridge records it
    return await _explained(admin, name, differences)


async def _explained(admin: KafkaAdmin, name: str, differences: list[str]) -> list[str]:
    """Add the built-in core's reason to each warning about a value that it has ignored."""
    notes = await read_settings_without_effect(admin, name) if differences else {}
    return [
        next((f"{text} (the value has {note})" for key, note in notes.items() if f" {key} " in text), text)
        for text in differences
    ]


@dataclass(frozen=True, slots=True)
class Alteration:
    """A change of a stream that the cluster would accept."""

    name: str
    partitions: int | None
    """The new number of partitions, or None if it stays."""
    settings: Mapping[str, str | None]
    risks: Sequence[str]
    """A sentence for each part of the change that may delete events or can't be undone."""

    async def apply(self, admin: KafkaAdmin, *, only_check: bool = False) -> list[str]:
        """Make the change, and describe the settings for which the cluster has stored another value."""
        if self.partitions is not None:
            await streams.add_partitions(admin, self.name, self.partitions, only_check=only_check)
        differences = []
        if self.settings:
            differences = await streams.alter_settings(admin, self.name, self.settings, only_check=only_check)
        if not only_check:
            await record_stream(admin, self.name, is_chosen=True)  # as in `create`
        return await _explained(admin, self.name, differences)


async def plan_alteration(
    admin: KafkaAdmin, name: str, partitions: int | None, settings: Mapping[str, str | None]
) -> Alteration:
    """Let the cluster check the whole change, so that a refusal leaves no half of it."""
    before = await describe(admin, name)
    await require_own(admin, [name])
    if partitions is not None and partitions < len(before.partitions):
        raise RefusedError(
            f"stream {name} has {len(before.partitions)} partitions, and partitions can't be removed",
            hint="create a new stream with fewer partitions, and send the events there",
        )
    resulting = dict(settings)
    if resulting.get(stream_changes.RETENTION_MS, "") is None:
        default_ms = default_retention_ms(await streams.read_defaults(admin))
        resulting[stream_changes.RETENTION_MS] = None if default_ms is None else str(default_ms)
    risks = stream_changes.risks({key: setting.value for key, setting in before.settings.items()}, resulting)
    kept_ms = stream_changes.integer(settings.get(stream_changes.RETENTION_MS))
    if not risks and before.waits_for_sinks and kept_ms is not None and kept_ms >= 0:
        with suppress(TidegateError):  # a login that may not see the groups can still raise a retention
            held = await sink_groups.at_risk(admin, before, time.time_ns() // 1_000_000 - kept_ms)
            text = "A set retention waits for no sink, so it may delete events that group {} has not copied."
            risks += map(text.format, held)
    if partitions == len(before.partitions):
        partitions = None
    if partitions is not None:
        risks.append("Partitions can't be removed again, and a device's new events may be read before older ones.")
    alteration = Alteration(name, partitions, settings, risks)
    await alteration.apply(admin, only_check=True)
    return alteration


async def risks_of_move(admin: KafkaAdmin, name: str, targets: Mapping[int, tuple[int, ...]]) -> list[str]:
    """Check that the partitions exist, and warn if some would lose replicas."""
    before = (await describe(admin, name)).partitions
    await require_own(admin, [name])
    if unknown := [index for index in targets if index >= len(before)]:
        raise ConfigError(f"stream {name} has no partition {unknown[0]}", hint=f"it has 0 to {len(before) - 1}")
    fewer = [index for index, ids in targets.items() if len(ids) < len(before[index].replicas)]
    return [f"{number_of(len(fewer), 'partitions')} will have fewer replicas than now."] if fewer else []


async def move(admin: KafkaAdmin, name: str, targets: Mapping[int, tuple[int, ...]]) -> AsyncIterator[str]:
    """Move partitions to their nodes, and yield lines of progress. Without targets, cancel the unfinished moves."""
    if not targets:
        yield f"{number_of(await nodes.cancel_moves(admin, name), 'moves')} cancelled"
        return
    async for line in nodes.move(admin, {StreamPartition(name, index): ids for index, ids in targets.items()}):
        yield line


async def plan_deletion(admin: KafkaAdmin, names: Sequence[str]) -> list[StreamReport]:
    """Describe the streams, and the side streams that are deleted with them."""
    topics = [await streams.find_stream(admin, name) for name in await with_side_streams(admin, names)]
    await require_own(admin, names)
    return await streams.describe_streams(admin, topics)


async def consequences_of_deletion(admin: KafkaAdmin, reports: Sequence[StreamReport]) -> list[str]:
    """Say what the streams hold, which sites still write to them, and how they will come back.

    The settings are recorded here, so that the operator learns beforehand if that fails.
    """
    try:
        sites = await _streams_by_site(admin)
    except CoreUnreachable, RequestRefused:
        sites = None
    lines = []
    for one in reports:
        held = "an unknown number of events" if one.events is None else number_of(one.events, "events")
        lines.append(f"Stream {one.name} holds {held}.")
        if stream_changes.is_internal(one.name):
            continue
        retention = stream_changes.retention_text({name: setting.value for name, setting in one.settings.items()})
        how = f"with {number_of(len(one.partitions), 'partitions')} and retention {retention}, as now"
        if problem := await record_stream(admin, one.name, is_chosen=False):
            how = f"perhaps with other settings, because its own can't be recorded: {problem}"
        if writers := {site for site, names in (sites or {}).items() if names and one.name in names}:
            lines.append(f"These sites still write to {one.name}: {some_names(writers)}. It will come back, {how}.")
        else:
            is_known = sites is not None and None not in sites.values()
            who = "No site reports that it writes" if is_known else "It is not known whether a site writes"
            lines.append(f"{who} to {one.name}. If one does, the stream will come back, {how}.")
    if not all(stream_changes.is_internal(one.name) for one in reports) and sites != {}:
        lines.append(
            "Sites report the deleted events as lost. They resend those that they still have only if you run "
            "`tidegate site resend`."
        )
    return lines


async def _streams_by_site(admin: KafkaAdmin) -> dict[str, set[str] | None] | None:
    """Return the streams in each site's last full status report. None means that they are not known."""

    def is_full(record: Record) -> bool:  # an edge's last will names no streams
        return record.value is None or b'"stored"' in record.value

    if EDGES_STREAM not in (await admin.describe_cluster()).topics:
        return None if (await admin.allowed([EDGES_STREAM])).topics.get(EDGES_STREAM) == frozenset() else {}
    sites: dict[str, set[str] | None] = {}
    for record in await read_newest(admin, EDGES_STREAM, is_full):
        if record.value is not None:
            sites[site := (record.key or b"").decode(errors="replace")] = None
            with suppress(UplinkMessageError):
                sites[site] = {
                    one.name for one in StatusReport.decode(record.value, with_devices=False).streams
                } or None
    return sites
