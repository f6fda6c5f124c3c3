"""Defines `Checkpoint`, an offset together with evidence of the records before it. It does no I/O.

A cluster that was rolled back gives offsets to other records. A site's resend can put the last record back at its old
offset, after different predecessors. So the evidence covers several records, at distances that double.
It reveals any changed range that is at least as long as its distance from the checkpoint.
"""

import zlib
from collections.abc import Iterable, Mapping
from itertools import zip_longest
from typing import Final, NamedTuple, Self

from tidegate.errors import ConfigError
from tidegate_values.event import Event, StreamPartition

FINGERPRINTS_MAX: Final = 32
"""They take about 500 characters, and reach back at least 65,000 offsets."""


class Fingerprint(NamedTuple):
    """Identifies the record that was at one offset."""

    offset: int
    checksum: int
    """The CRC-32 of the event's id."""
    leader_epoch: int | None = None

    @classmethod
    def of(cls, offset: int, event_id: str, leader_epoch: int | None = None) -> Self:
        """The fingerprint of the event with this id."""
        return cls(offset, zlib.crc32(event_id.encode(errors="backslashreplace")), leader_epoch)

    def matches(self, other: Fingerprint) -> bool:
        """Whether both may be of the same record. An unknown leader epoch matches any."""
        epochs = {self.leader_epoch, other.leader_epoch} - {None}
        return self.checksum == other.checksum and len(epochs) < 2


class Checkpoint(NamedTuple):
    """Where to resume in a partition. Programs store it as the text that `encode` returns."""

    offset: int
    stream_id: str = ""
    """Kafka's topic id, or empty if it is unknown."""
    fingerprints: tuple[Fingerprint, ...] = ()
    """Of records before `offset`, the oldest first."""

    def at(self, offset: int, more: Iterable[Fingerprint] = ()) -> Checkpoint:
        """Return the checkpoint at another offset of the same history, with a limited number of fingerprints."""
        known = {one.offset: one for one in (*more, *self.fingerprints) if 0 <= one.offset < offset}
        newest_first = sorted(known, reverse=True)
        kept = newest_first[:1]
        for candidate, older in zip_longest(newest_first[1:], newest_first[2:]):
            if older is None or offset - older > 2 * (offset - kept[-1]):  # without it, the distance more than doubles
                kept.append(candidate)
        return Checkpoint(offset, self.stream_id, tuple(known[at] for at in reversed(kept[:FINGERPRINTS_MAX])))

    def encode(self) -> str:
        """Return `OFFSET;TOPIC_ID;DISTANCE:CHECKSUM:EPOCH,...`."""
        records = (
            f"{self.offset - offset}:{checksum:x}:{'' if epoch is None else epoch}"
            for offset, checksum, epoch in self.fingerprints
        )
        return f"{self.offset};{self.stream_id};{','.join(records)}"

    @classmethod
    def decode(cls, text: str) -> Checkpoint:
        """Read what `encode` returned.

        Raises:
            ConfigError: the text is not a checkpoint.
        """
        try:
            number, stream_id, records = text.split(";")
            offset, fields = int(number), [record.split(":") for record in records.split(",") if record]
            found = [Fingerprint(offset - int(back), int(crc, 16), int(at) if at else None) for back, crc, at in fields]
            if not 0 <= offset < 2**63:
                raise ValueError(offset)  # noqa: TRY301 # one message for every kind of damage
        except ValueError:
            raise ConfigError(
                f"{text[:60]!r} is not a position: give a text from `checkpoints`, an offset of 0 or more, 'earliest' "
                "or 'latest'"
            ) from None
        return cls(0, stream_id).at(offset, found)


def checkpoints_at(
    positions: Mapping[StreamPartition, int], evidence: Mapping[StreamPartition, Checkpoint], handled: Iterable[Event]
) -> dict[StreamPartition, Checkpoint]:
    """Return a checkpoint for each position. `handled` has a partition's last event, which `evidence` may lack."""
    lasts = {(event.stream, event.partition): [Fingerprint.of(event.offset, event.id)] for event in handled}
    return {
        partition: evidence.get(partition, Checkpoint(0)).at(offset, lasts.get(partition, ()))
        for partition, offset in positions.items()
    }


class Rewind(NamedTuple):
    """A consumer has gone back in a partition, because the core no longer has what was read from it."""

    partition: StreamPartition
    from_offset: int
    """The position that is no longer valid."""
    to_offset: int
    """Where reading continues. Events from here on may have been delivered before, with the same `id`."""
    reason: str
