"""Checks whether consumer groups may be reset or deleted, and works out the offsets of a reset."""

import asyncio
import re
import threading
from collections.abc import Sequence
from datetime import datetime
from typing import Final, Literal, NamedTuple

from tidegate.alarms import ALARMS_GROUP
from tidegate.kafka_admin import KafkaAdmin, groups, retention
from tidegate.kafka_admin.groups import GroupReport
from tidegate.kafka_admin.jumps import read_spans
from tidegate.kafka_admin.streams import find_stream
from tidegate_admin.cluster import sink_groups
from tidegate_admin.units import number_of, parse_time
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.writes import Write, note_write
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import ConfigError, UnreachableError
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets
lazy from tidegate.reading.offset_lookup import offsets_at_time

type Target = Literal["start", "end"] | int | datetime

_ENDS: Final[dict[str, Target]] = {"start": "start", "earliest": "start", "end": "end", "latest": "end"}
_NAME_BYTES_MAX: Final = 32_767
_OWN_OFFSETS: Final = ("tidegate-sink-postgres", "tidegate-sink-parquet")


class Move(NamedTuple):
    """The change of a group's offset in one partition."""

    stream: str
    partition: int
    old_offset: int | None
    new_offset: int
    stored: range
    """The offsets that the partition holds."""
    jumps: tuple[OffsetJump, ...] = ()

    @property
    def lag(self) -> int:
        """How many events the group has to read afterwards."""
        return count_offsets(self.jumps, self.new_offset, self.stored.stop)

    @property
    def read_again(self) -> int:
        """How many events the group has read, and will read again."""
        return count_offsets(self.jumps, self.new_offset, min(self.old_offset or 0, self.stored.stop))

    @property
    def skipped(self) -> int:
        """How many stored events the group will never read."""
        return count_offsets(self.jumps, max(self.old_offset or 0, self.stored.start), self.new_offset)


def check_names(*names: str) -> None:
    """Raise ConfigError if no Kafka cluster can have a group of one of these names."""
    for name in names:
        encoded = name.encode(errors="replace")
        if not 0 < len(encoded) <= _NAME_BYTES_MAX or encoded.decode() != name:
            raise ConfigError(f"a group's name must be 1 to {_NAME_BYTES_MAX:,} bytes of UTF-8")


def keeps_own_offsets(name: str) -> bool:
    """Whether the group is a sink that stores its offsets with its data, so that a reset does not move it."""
    return name.startswith(_OWN_OFFSETS)


async def find_deletable(admin: KafkaAdmin, names: Sequence[str]) -> list[GroupReport]:
    """Return the groups, or raise if one of them does not exist or has members.

    A sink's group that Apache Kafka has forgotten counts as existing while the bridges keep events for it.
    """
    found = [
        await (groups.describe_group if await retention.is_remembered(admin, name) else groups.find_group)(admin, name)
        for name in dict.fromkeys(names)
    ]
    for group in found:
        groups.require_no_members(group, "it can't be deleted")
    return found


async def describe_deletion(admin: KafkaAdmin, group: GroupReport) -> str:
    """Say what is lost with a group. For a sink, that includes the events that retention keeps for it."""
    text = f"Group {group.name} will lose its position in {', '.join(group.streams) or 'no stream'}."
    report = sink_groups.newest_report(await sink_groups.read_commits(admin, group.name))
    is_holding = report and not report.is_released and (report.holds or not report.until_end)
    if (is_holding and group.name != ALARMS_GROUP) or await retention.is_remembered(admin, group.name):
        events = f"the {number_of(group.lag, 'events')}" if group.lag else "any events"
        text += f" Retention then no longer waits for its sink, and may delete {events} that the sink has not copied."
        if report and report.all_streams:
            text += " That also applies to the streams that were created since the sink stopped."
    return text


async def find_resettable(admin: KafkaAdmin, name: str, *, may_be_new: bool, only_plan: bool) -> GroupReport:
    """Return the group, or raise if it has members and is about to be reset."""
    group = await (groups.describe_group if may_be_new else groups.find_group)(admin, name)
    if not only_plan:
        groups.require_no_members(group, "its offsets can't be reset")
    return group


async def reset(admin: KafkaAdmin, name: str, moves: Sequence[Move]) -> None:
    """Commit the offsets that `plan` has worked out. A sink's report stays, so that retention still waits for it."""
    report = sink_groups.newest_report(await sink_groups.read_commits(admin, name))
    offsets = {StreamPartition(one.stream, one.partition): one.new_offset for one in moves}
    note_write(Write.NOT_REPEATED)
    await groups.commit_offsets(admin, name, offsets, report.encode() if report else "")


async def delete(admin: KafkaAdmin, name: str) -> None:
    """Delete a group at an operator's request. A restore brings it back, and prints the command."""
    note_write(Write.NOT_REPEATED)
    await groups.delete_group(admin, name)
    if await retention.is_remembered(admin, name):
        await retention.forget_hold(admin, name)


def parse_target(text: str, now: datetime) -> Target:
    """Parse the value of --to.

    Raises:
        ConfigError: it is not `start`, `end`, an offset or a time.
    """
    if re.fullmatch(r"[0-9]{1,19}", text.strip()):
        return int(text)
    if (target := _ENDS.get(text.strip().lower()) or parse_time(text, now)) is None:
        raise ConfigError(
            f"--to: {text!r} is not start, end, an offset or a time",
            hint="a time is written as 2026-05-01T06:00, or as 2h for two hours ago",
        )
    return target


async def partitions_of(
    admin: KafkaAdmin, group: GroupReport, streams: Sequence[str], partitions: Sequence[int]
) -> list[StreamPartition]:
    """Return the chosen partitions. The defaults are the streams that the group has read, and all their partitions.

    Raises:
        ConfigError: the options choose nothing, or a partition that does not exist.
        UnknownStreamError: a stream does not exist.
    """
    names = list(dict.fromkeys(streams)) or group.streams
    if not names:
        raise ConfigError(f"group {group.name!r} has no offsets yet", hint="name the stream with --stream")
    if partitions and len(names) > 1:
        raise ConfigError("--partition needs one stream", hint=f"choose one of {', '.join(names)} with --stream")
    stream_partitions: list[StreamPartition] = []
    for name in names:
        count = len((await find_stream(admin, name)).partitions)
        if partitions and max(partitions) >= count:
            raise ConfigError(f"stream {name} has no partition {max(partitions)}", hint=f"it has 0 to {count - 1}")
        stream_partitions += [StreamPartition(name, index) for index in sorted(set(partitions)) or range(count)]
    return stream_partitions


async def plan(
    admin: KafkaAdmin,
    group: GroupReport,
    partitions: Sequence[StreamPartition],
    target: Target,
    *,
    core: str,
    login: Login,
) -> list[Move]:
    """Return the move in each partition.

    Raises:
        UnreachableError: a partition has no leader.
        ConfigError: the target is an offset that a partition does not hold.
    """
    at_time = await offsets_since(partitions, target, core, login) if isinstance(target, datetime) else {}
    starts, ends, jumps = await read_spans(admin, partitions)
    old = {StreamPartition(one.stream, one.partition): one.committed_offset for one in group.positions}
    moves = []
    for partition in partitions:
        name = f"{partition.stream}[{partition.partition}]"
        if partition not in starts or partition not in ends:
            raise UnreachableError(f"{name} has no leader, so nothing was changed", hint="try again when it has one")
        start, end = starts[partition], ends[partition]
        if isinstance(target, datetime):
            offset = max(start, at_time[partition])
        elif isinstance(target, str):
            offset = start if target == "start" else end
        elif start <= target <= end:
            offset = target
        else:
            raise ConfigError(
                f"--to: {name} has the offsets {start} to {end}, and not {target}, so nothing was changed",
                hint="each partition has its own offsets; choose one with --partition",
            )
        moves.append(Move(*partition, old.get(partition), offset, range(start, end), jumps[partition]))
    return moves


async def offsets_since(
    partitions: Sequence[StreamPartition], time: datetime, core: str, login: Login
) -> dict[StreamPartition, int]:
    """Search as the SDK does for a consumer's `start`, which a device with a wrong clock does not mislead."""
    stop = threading.Event()
    try:
        return await asyncio.to_thread(offsets_at_time, partitions, time, core=core, login=login, stop=stop)
    finally:
        stop.set()
