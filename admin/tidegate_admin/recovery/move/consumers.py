"""Reports what a move means for consumer groups and readers, and gives groups a starting point on the new cluster."""

import shlex
from collections.abc import Container, Iterator, Sequence

from tidegate.kafka_admin.access import list_acls
from tidegate.kafka_admin.groups import GroupReport, commit_offsets, describe_all_groups, describe_group
from tidegate.kafka_admin.jumps import read_bounds
from tidegate_admin.fleet.sites.sync import some_names
from tidegate_admin.recovery.move.cluster import Cluster
from tidegate_admin.trust.readers.rights import ALARMS_READER, options_for, readers_in
from tidegate_runtime.hints import as_root
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import RefusedError
from tidegate_wire.kafka.acls import Acl, AclFilter
from tidegate_wire.kafka.offset_jumps import count_offsets


async def groups_of(cluster: Cluster, streams: Container[str]) -> list[GroupReport]:
    """Return the groups that read any of the streams. A sink is such a group."""
    groups = await cluster.call(describe_all_groups)
    return [group for group in groups if any(stream in streams for stream in group.streams)]


def unread_notes(groups: Sequence[GroupReport]) -> Iterator[str]:
    """Name the groups that have not read the old cluster to its end."""
    for group in groups:
        # A partition that is assigned and has no committed offset is unread from its start.
        lags = {
            (one.stream, one.partition): count_offsets(one.jumps, one.start_offset or 0, one.end_offset or 0)
            if one.lag is None
            else one.lag
            for one in group.positions
        }
        if unread := sum(lags.values()):
            streams = some_names({stream for (stream, _), lag in lags.items() if lag})
            yield (
                f"the group {group.name} has {unread:,} unread {'event' if unread == 1 else 'events'} in {streams} on "
                "the old cluster; let it finish there before you point it at the new one"
            )


async def start_groups(new: Cluster, groups: Sequence[GroupReport], streams: Container[str]) -> list[str]:
    """Give each group an offset in the partitions that are still empty, and return a note for each failure.

    Otherwise a consumer that starts at the latest offset would miss the events that arrive before it does.
    """
    notes = []
    for group in groups:
        partitions = [StreamPartition(one.stream, one.partition) for one in group.positions if one.stream in streams]
        try:
            there = await new.call(describe_group, group.name)
            starts, ends = await new.call(read_bounds, partitions)
            known = {StreamPartition(one.stream, one.partition) for one in there.positions}
            offsets = {
                partition: end
                for partition, end in ends.items()
                if starts.get(partition) == end and partition not in known
            }
            if offsets and not there.members:
                await new.call(commit_offsets, group.name, offsets)
        except RefusedError as error:
            notes.append(
                f"start the group {group.name} at the earliest offset, because its offsets were not set: {error}"
            )
    return notes


async def login_notes(old: Cluster, new: Cluster, *, is_former: bool) -> list[str]:
    """Name the logins that need attention. No cluster reveals passwords, so they can't be copied."""
    old_acls, new_acls = await _acls(old), await _acls(new)
    if old_acls is None:
        return []
    readers, there = readers_in(old_acls), {acl.principal for acl in new_acls or ()}
    absent = {acl.principal.removeprefix("User:") for acl in old_acls if acl.principal not in there}
    notes = []
    for reader in (readers[name] for name in sorted(absent & readers.keys())):
        words = options_for(reader)
        others = [group for group in reader.groups if group not in (reader.name, f"{reader.name}-*")]
        words += [word for group in others for word in ("--group", group)]
        command = shlex.join(["tidegate", "reader", "add", reader.name, *words, "--renew"])
        if reader.name.partition(".")[0] == ALARMS_READER:
            command = as_root("tidegate alarms install")
        notes.append(f"the reader {reader.name} has no login on the new cluster; after the switch, run `{command}`")
    if others_absent := absent - readers.keys():
        notes.append(f"{some_names(others_absent)} have ACLs only on the old cluster; `tidegate acl list` shows them")
    if is_former and (removed := readers_in(new_acls or ()).keys() - readers.keys()):
        notes.append(f"{some_names(set(removed))} may read only the new cluster; check `tidegate reader list` there")
    return notes


async def _acls(cluster: Cluster) -> list[Acl] | None:
    try:
        return await cluster.call(list_acls, AclFilter())
    except RefusedError:  # the cluster has no ACLs, or does not show them
        return None
