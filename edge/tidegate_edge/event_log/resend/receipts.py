"""Records what the core has acknowledged in one stream, and which events that was (ADR 0054). No I/O.

The core counts a producer's records in each partition, and the edge numbers a stream's events. A *trail* links the two
for one producer id and partition, by a few *marks*. Between two marks, a record's event is found by counting.

    marks      0/100 ------- 40/140 ------------- 500/600      records/sequence
                  start         first batch          newest batch

The newest marks change with each batch, so they are stored in the head page. The trails themselves are a row of `meta`,
which is only rewritten when a trail begins or keeps a further mark.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tidegate_edge.event_log.batches import RecordedBatch
from tidegate_wire.uplink.receipts import Receipt, Sample, count_near
from tidegate_wire.uplink.resumption import Delivered

MARK_INTERVAL_MS: Final = 900_000
MARK_INTERVAL_RECORDS: Final = 200_000
"""A trail keeps a further mark after this time or this many records."""

MARKS_MAX: Final = 48
TRAILS_MAX: Final = 100
EXTRA_PER_PARTITION: Final = 6
"""A stream's limits on kept marks and on trails. Each partition raises both by `EXTRA_PER_PARTITION`."""

FORMER_MAX: Final = 16
"""The limit on a stream's former trails. Each partition raises it in the same way."""

NO_OFFSET: Final = -1
INHERITED: Final = -1
"""In `Trail.device_partitions`: a bridge has reported the records, so their events are unknown."""


class Mark(NamedTuple):
    """The end of a batch: the trail's first `records` are its events up to `sequence`."""

    records: int
    sequence: int
    received_ms: int = 0
    """When an event of the batch, or an earlier one, was received. It is 0 if that is unknown."""
    batch_records: int = 0
    offset: int = NO_OFFSET
    """The size and offset of the newest batch up to here whose offset is known, with the records after it."""

    @property
    def sample(self) -> Sample:
        """That batch, for a bridge to look up."""
        return Sample(self.records - self.batch_records, self.offset)


class Trail(NamedTuple):
    """The acknowledged batches of one producer id in one partition."""

    producer_id: int
    partition: int
    device_partitions: int
    marks: tuple[Mark, ...]
    """The point before the first batch, then at least one batch, oldest first."""

    @property
    def records(self) -> int:
        """How many records of the producer the partition should have."""
        return self.marks[-1].records

    def receipt(self, *, with_all_samples: bool) -> Receipt:
        """Return what a bridge needs to check the trail."""
        marks = self.marks if with_all_samples else self.marks[-1:]
        samples = {mark.sample: None for mark in marks if mark.offset != NO_OFFSET}
        return Receipt(self.partition, self.producer_id, self.records, tuple(samples))

    @property
    def span(self) -> Delivered:
        """The events that the trail covers. Those that an earlier trail covers too belong to that one."""
        return Delivered(self.marks[0].sequence + 1, self.marks[-1].sequence, self.partition, self.device_partitions)

    def around(self, records: int) -> tuple[Mark, Mark]:
        """Return the marks between which the record after the first `records` lies."""
        at = max(1, sum(one.records <= records for one in self.marks))
        return self.marks[at - 1], self.marks[at]

    def cut(self, records: int, sequence: int) -> Trail | None:
        """Return the trail with only its first `records`, which end at that sequence. None means that none is left."""
        marks = tuple(one for one in self.marks if one.records <= records)
        if marks and (before := marks[-1]).records < records:
            since = records - before.sample.records_before
            marks += (Mark(records, sequence, before.received_ms, since, before.offset),)
        return self._replace(marks=marks) if len(marks) > 1 else None


class Place(NamedTuple):
    """Where a stream's batches are stored. A part is empty if the bridge has not named it."""

    cluster: str = ""
    topic_id: str = ""


NOWHERE: Final = Place()


class Former(NamedTuple):
    """Trails as they were before the core lost their ends. The restore of a newer backup can bring those back."""

    place: Place = NOWHERE
    trails: tuple[Trail, ...] = ()

    def adding(self, place: Place, lost: Sequence[Trail]) -> Former:
        """Add trails that have just been cut. Only the longest version of each is kept."""
        longest: dict[tuple[int, int], Trail] = {}
        for trail in (*(self.trails if place == self.place else ()), *lost):
            if trail.device_partitions != INHERITED and trail.records >= longest.get(trail[:2], trail).records:
                longest[trail[:2]] = trail
        limit = FORMER_MAX + EXTRA_PER_PARTITION * len({partition for _, partition in longest})
        return Former(place, tuple(longest.values())[-limit:])


NO_FORMER: Final = Former()


class Acknowledgement(NamedTuple):
    """What the uplink knows of a batch that the core has stored."""

    offset: int = NO_OFFSET
    received_ms: int = 0
    """When the first event of its batch set was received. It is 0 if an earlier process built the batch."""


class Receipts(NamedTuple):
    """A stream's trails, in the order in which they began."""

    place: Place = NOWHERE
    trails: tuple[Trail, ...] = ()
    unproven_last: int = 0
    """Events up to this sequence were delivered without a trail: by an earlier version, or too many starts ago."""
    former: Former = NO_FORMER
    fresh: tuple[int, ...] = ()
    """The positions of the trails whose last mark is newer than in `meta`."""
    is_stored: bool = False
    """Whether `meta` has everything but those marks."""

    @classmethod
    def decode(cls, stored: Sequence[Any], fresh_marks: Sequence[Sequence[int]]) -> Receipts:
        """Read what `stored` and `fresh_marks` returned."""
        place, rows, unproven_last, (former_place, former_rows) = stored
        trails, former = [*map(_trail, rows)], Former(Place(*former_place), tuple(map(_trail, former_rows)))
        for at, records, sequence, batch_records, offset in fresh_marks:
            marks = trails[at].marks
            mark = Mark(records, sequence, marks[-1].received_ms, batch_records, offset)
            trails[at] = trails[at]._replace(marks=(*marks, mark))
        return cls(Place(*place), tuple(trails), unproven_last, former, tuple(row[0] for row in fresh_marks), True)

    @property
    def stored(self) -> tuple[object, ...]:
        """The value for `meta`."""
        return self[:4]

    @property
    def fresh_marks(self) -> list[tuple[int, ...]]:
        """What the head page has to hold."""
        return [(at, (mark := self.trails[at].marks[-1])[0], mark[1], mark[3], mark[4]) for at in self.fresh]

    @property
    def newest_ms(self) -> int:
        """An acknowledged event was received at this time or later. It is 0 if that is unknown."""
        return max((trail.marks[-1].received_ms for trail in self.trails), default=0)

    def at(self, place: Place) -> Receipts:
        """Return the receipts for batches that are stored in this place.

        The check has removed the trails of another place by now, unless the bridge is too old to check.
        """
        if place == self.place:
            return self
        known = Place(place.cluster or self.place.cluster, place.topic_id or self.place.topic_id)
        if known == self.place:
            return self
        is_same = all(before in ("", now) for before, now in zip(self.place, known, strict=True))
        return self._replace(place=known, is_stored=False) if is_same else Receipts(place, former=self.former)

    def after(self, batch: RecordedBatch, ack: Acknowledgement, records: int, last_sequence: int) -> Receipts:
        """Return the receipts once the core has the batch's first `records`, up to that sequence."""
        at = self._find(batch.producer_id, batch.partition)
        before = batch.base_sequence if at is None else count_near(batch.base_sequence, self.trails[at].records)
        start = Mark(before, batch.first_sequence - 1, ack.received_ms)
        mark = Mark(before + records, last_sequence, ack.received_ms, records, ack.offset)
        if at is None:
            trail = Trail(batch.producer_id, batch.partition, batch.device_partitions, (start, mark))
            return self.with_trails((*self.trails, trail))
        trail = self.trails[at]
        marks = trail.marks
        last = marks[-1]
        if before < marks[0].records:  # returned batch sets are settled newest first
            return self.with_trails(_replaced(self.trails, at, trail._replace(marks=(start, mark, *marks[1:]))))
        if mark.records <= last.records:
            return self
        if ack.offset == NO_OFFSET or not ack.received_ms:
            sampled = mark if ack.offset != NO_OFFSET else last
            since = mark.records - sampled.sample.records_before
            mark = Mark(mark.records, last_sequence, ack.received_ms or last.received_ms, since, sampled.offset)
        if at not in self.fresh:
            trails = _replaced(self.trails, at, Trail(*trail[:3], (*marks, mark)))
            return Receipts(self.place, trails, self.unproven_last, self.former, (*self.fresh, at), self.is_stored)
        trails = _replaced(self.trails, at, Trail(*trail[:3], (*marks[:-1], mark)))
        kept = marks[-2]
        if (
            abs(mark.received_ms - kept.received_ms) >= MARK_INTERVAL_MS
            or mark.records - kept.records >= MARK_INTERVAL_RECORDS
        ):
            return self.with_trails(trails)
        return Receipts(self.place, trails, self.unproven_last, self.former, self.fresh, self.is_stored)

    def inheriting(self, receipts: Sequence[Receipt], first: int, last: int) -> Receipts:
        """Add what a later copy of this log has delivered, from events in this range of sequences."""
        trails = list(self.trails)
        for partition, producer_id, records, samples in receipts:
            own = [one for one in trails if one.partition == partition]
            known = max((one.records for one in own if one.producer_id == producer_id), default=0)
            newest_offset = max((one.marks[-1].offset for one in own), default=NO_OFFSET)
            if samples and samples[-1].offset > newest_offset and records > known:
                mark = Mark(records, last, 0, records - samples[-1].records_before, samples[-1].offset)
                trails.append(Trail(producer_id, partition, INHERITED, (Mark(known, first - 1), mark)))
        return self.with_trails(tuple(trails))

    def regaining(self, place: Place, trails: Sequence[Trail]) -> Receipts:
        """Add former trails that the core has again. They replace their shorter versions, and are the newest."""
        known, chains = self.at(place), {trail[:2] for trail in trails}
        return known.with_trails((*(one for one in known.trails if one[:2] not in chains), *trails))

    def with_trails(self, trails: tuple[Trail, ...]) -> Receipts:
        """Return the receipts with other trails, within the limits."""
        newest = {one.partition: one for one in trails}
        extra = EXTRA_PER_PARTITION * len(newest)
        gone = [one for one in trails if one is not newest[one.partition]][: max(0, len(trails) - TRAILS_MAX - extra)]
        unproven_last = max([self.unproven_last, *(one.marks[-1].sequence for one in gone)])
        staying = [one for one in trails if one not in gone]
        while sum(max(0, len(one.marks) - 3) for one in staying) > MARKS_MAX + extra:
            _drop_a_mark(staying)
        return Receipts(self.place, tuple(staying), unproven_last, self.former)

    def _find(self, producer_id: int, partition: int) -> int | None:
        for at in range(len(self.trails) - 1, -1, -1):
            trail = self.trails[at]
            if trail.partition == partition and trail.producer_id == producer_id:
                return at if trail.device_partitions != INHERITED else None
        return None


NO_RECEIPTS: Final = Receipts()


def _trail(row: Sequence[Any]) -> Trail:
    return Trail(row[0], row[1], row[2], tuple(Mark(*mark) for mark in row[3]))


def _replaced(trails: tuple[Trail, ...], at: int, trail: Trail) -> tuple[Trail, ...]:
    return (*trails[:at], trail, *trails[at + 1 :])


def _drop_a_mark(trails: list[Trail]) -> None:
    """Drop the mark that leaves the smallest gap for its age, so that recent marks stay close together.

    A trail's start, its first batch and its last batch stay.
    """
    newest = max(trail.marks[-1].sequence for trail in trails)
    _, at, index = min(
        ((marks[index + 1].sequence - marks[index - 1].sequence) / (newest + 1 - marks[index - 1].sequence), at, index)
        for at, marks in enumerate(trail.marks for trail in trails)
        for index in range(2, len(marks) - 1)
    )
    marks = trails[at].marks
    trails[at] = trails[at]._replace(marks=(*marks[:index], *marks[index + 1 :]))
