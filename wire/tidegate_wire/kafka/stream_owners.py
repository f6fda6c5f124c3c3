"""Decides from the records of `tidegate.streams` which topics of a shared cluster are the gateway's (ADR 0089). No I/O.

These records have keys of their own, which earlier versions skip. Operators and bridges write different keys, so that
a bridge can never overwrite what an operator has decided. A record applies to one topic id, so it ends with its topic.
"""

from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from typing import Final, NamedTuple

from tidegate_wire.kafka.retention_records import AUTHORS, Author
from tidegate_wire.kafka.stream_records import newest_records
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

CREATING_MS: Final = 600_000
"""How long a bridge's announcement covers the topic that appears after it. The bridge may crash before it says more."""


class Ownership(StrEnum):
    """What a topic is to the gateway."""

    CREATING = "creating"
    """Only in a record: a bridge is about to create the topic, which has no id yet."""
    CREATED = "created"
    ADOPTED = "adopted"
    INHERITED = "inherited"
    """An earlier version has used the topic, and nothing shows who created it."""
    DISOWNED = "disowned"
    REFUSED = "refused"
    """A site has asked for a foreign topic. It stays foreign, even if a bridge of an earlier version then uses it."""
    FOREIGN = "foreign"

    @property
    def is_own(self) -> bool:
        """Whether the gateway may change the topic, and delete from it."""
        return self in (Ownership.CREATED, Ownership.ADOPTED)

    @property
    def is_written(self) -> bool:
        """Whether sites may write to the topic."""
        return self.is_own or self is Ownership.INHERITED


class OwnerRecord(NamedTuple):
    """The value of a record."""

    ownership: Ownership
    topic_id: str
    """In hexadecimal. It is empty on a cluster without topic ids."""
    time_ms: int

    def encode(self) -> bytes:
        """As JSON."""
        return to_json(self._asdict())

    @classmethod
    def decode(cls, value: bytes) -> OwnerRecord:
        """Decode a record's value, or raise UplinkMessageError."""
        fields = from_json(value, "owner")
        if (word := get(fields, "ownership", str)) not in tuple(Ownership):
            raise UplinkMessageError("owner: the ownership is not known")
        return cls(Ownership(word), get(fields, "topic_id", str), get(fields, "time_ms", int))


def owner_key(cluster: str, stream: str, author: Author) -> str:
    """Return a record's key. It names the cluster, because `tidegate cluster move` copies the records to another."""
    return f"owner/{cluster}/{stream}/{author}"


def adopt_command(streams: Iterable[str]) -> str:
    """Return the command that adopts these topics. A topic's name needs no quotes, but may look like an option."""
    names = list(streams)
    end_of_options = ["--"] if any(name.startswith("-") for name in names) else []
    return " ".join(["tidegate stream adopt", *end_of_options, *names])


class Owners:
    """The records of one cluster."""

    def __init__(self, cluster: str, records: Iterable[Record]) -> None:
        newest = {record.key: record for record in records}
        self._cluster = cluster
        self._streams = newest_records(newest.values())
        self.records: dict[str, OwnerRecord] = {}
        for key, record in newest.items():
            if key and key.startswith(b"owner/") and record.value:
                with suppress(UplinkMessageError):
                    self.records[key.decode(errors="replace")] = OwnerRecord.decode(record.value)

    def of(self, stream: str, topic_id: str, now_ms: int) -> Ownership:
        """Return what an existing topic is to the gateway."""
        if stream.startswith("tidegate."):
            return Ownership.CREATED
        # This version records a stream's settings only after its ownership, so such a record alone is an earlier one's.
        used, earlier = self._streams.get(stream), Ownership.FOREIGN
        if used is not None and (used.cluster, used.topic_id) == (self._cluster, topic_id):
            earlier = Ownership.CREATED if used.has_defaults else Ownership.INHERITED
        for author in AUTHORS:
            if (record := self.records.get(owner_key(self._cluster, stream, author))) is None:
                continue
            if record.ownership is Ownership.CREATING:
                return Ownership.CREATED if abs(now_ms - record.time_ms) < CREATING_MS else earlier
            if record.topic_id == topic_id:
                was_too_early = record.ownership is Ownership.REFUSED and earlier is Ownership.CREATED
                return earlier if was_too_early else record.ownership
        return earlier


def with_evidence(recorded: Ownership, *, is_named: bool, was_created: bool, was_written: bool) -> Ownership:
    """Add what only a bridge knows. A site's report is no evidence.

    Args:
        recorded: What the records say. An operator's decision stays.
        is_named: The bridge's setting `streams` has the topic's whole name.
        was_created: A bridge has recorded the topic's retention, as it does for the topics that it creates.
        was_written: A bridge has granted the topic to a producer id, or Tidegate has set its retention.
    """
    if recorded.is_own or recorded is Ownership.DISOWNED:
        return recorded
    if was_created:
        return Ownership.CREATED
    if is_named:
        return Ownership.ADOPTED
    return Ownership.INHERITED if was_written and recorded is not Ownership.REFUSED else recorded
