"""Remembers in `tidegate.arrivals` what each sink holds, because Apache Kafka forgets a stopped group. No I/O.

Kafka deletes a group's offsets a week after its last member has left, which is just when a default retention reaches
its first unread event. A client can't tell that from a deleted group. So a remembered hold stays until the group shows
up again, or until `tidegate group delete` or `uninstall` deletes the record. A remembered offset may be old, which only
keeps more.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from tidegate_runtime.sink_holds import Commit, Hold, Partition, has_report, hold_of
from tidegate_wire.kafka.retention_records import HOLD_PREFIX
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings, to_json

REWRITE_MS: Final = 600_000
"""How often the offsets of a running sink are written."""

Groups = Mapping[str, tuple[bool, Mapping[Partition, Commit]]]
"""For each group, whether it has members, and its offsets."""


class HoldMemory:
    """The holds that were read from `tidegate.arrivals`. Their offsets belong to topic ids, and not to names."""

    def __init__(self) -> None:
        self._holds: dict[str, tuple[Hold, int]] = {}
        """By group, with the cluster's time at which the record was written."""
        self._since_ms = 0

    def learn(self, record: Record) -> None:
        """Apply a record whose key has the `HOLD_PREFIX`. The one without a group marks when holds began.

        Raises:
            UplinkMessageError: it can't be read.
        """
        group = (record.key or b"").decode(errors="replace").removeprefix(HOLD_PREFIX)
        if not group:
            self._since_ms = self._since_ms or record.timestamp_ms
        elif record.value is None:
            self._holds.pop(group, None)
        else:
            self._holds[group] = _decode(group, record.value), record.timestamp_ms

    def update(
        self, groups: Groups, topic_ids: Mapping[str, str], now_ms: int
    ) -> tuple[list[Hold], dict[str, bytes | None]]:
        """Return all holds, given the groups that the cluster has now, and the records that remember the changes."""
        records: dict[str, bytes | None] = {} if self._since_ms else {HOLD_PREFIX: b"{}"}
        names = {topic_id: name for name, topic_id in topic_ids.items()}
        holds = {group: _renamed(hold, names) for group, (hold, _) in self._holds.items()}
        for group, (is_running, commits) in groups.items():
            if not any(has_report(one.metadata) for one in commits.values()):
                continue
            before = holds.pop(group, None)
            if (hold := hold_of(group, commits, is_running=is_running, since_ms=self._since_ms or now_ms)) is None:
                records |= {HOLD_PREFIX + group: None} if before else {}
                continue
            holds[group] = hold
            offsets = {key: offset for key, offset in hold.offsets.items() if key[0] in topic_ids}
            stopped = replace(hold, is_running=False, usage=None, offsets=offsets)
            if before and is_running and _has_only_advanced(before, stopped):
                is_due = abs(now_ms - self._holds[group][1]) >= REWRITE_MS and before != stopped
            else:
                is_due = before != stopped
            if is_due:
                records[HOLD_PREFIX + group] = _encode(_renamed(stopped, topic_ids))
        return list(holds.values()), records


def _has_only_advanced(before: Hold, now: Hold) -> bool:
    is_ahead = all(now.offsets.get(key, 0) >= offset for key, offset in before.offsets.items())
    return is_ahead and replace(before, offsets=now.offsets) == now


def _renamed(hold: Hold, names: Mapping[str, str]) -> Hold:
    """Turn the offsets' topic names into ids, or back. A stream that was created again is then held from its start."""
    offsets = {(names[topic], index): offset for (topic, index), offset in hold.offsets.items() if topic in names}
    return replace(hold, offsets=offsets)


def _encode(hold: Hold) -> bytes:
    offsets = [[*key, offset] for key, offset in sorted(hold.offsets.items())]
    fields = {"sink": hold.sink, "streams": sorted(hold.streams), "all_streams": hold.all_streams, "offsets": offsets}
    return to_json(fields | {"readable": sorted(hold.readable)})


def _decode(group: str, value: bytes) -> Hold:
    fields, offsets = from_json(value, "hold"), {}
    for entry in get(fields, "offsets", list):
        match entry:
            case [str(topic_id), int(partition), int(offset)]:
                offsets[topic_id, partition] = offset
            case _:
                raise UplinkMessageError("offsets is not a list of topic ids, partitions and offsets")
    return Hold(
        group=group,
        sink=get(fields, "sink", str),
        is_running=False,
        streams=frozenset(strings(get(fields, "streams", list), "streams")),
        all_streams=get(fields, "all_streams", bool),
        readable=frozenset(strings(fields.get("readable", []), "readable")),
        offsets=offsets,
    )
