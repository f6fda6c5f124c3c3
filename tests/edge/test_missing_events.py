"""Tests which events the edge finds missing when the core has only some of a producer's records left."""

from random import Random

import pytest

from tidegate_edge.event_log.resend.receipts import INHERITED, Former, Mark, Place, Receipts, Trail
from tidegate_edge.event_log.resend.repair_state import Missing
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.uplink import missing_events
from tidegate_edge.uplink.checks import Finding
from tidegate_edge.uplink.missing_events import count_kept, find_loss, find_regained

PLACE = Place("cluster", "topic")
OWN = (22, 25, 27, 30)
"""Partition 0's events between the marks of `TRAIL`."""
TRAIL = Trail(7, 0, 2, (Mark(10, 20, 1_000), Mark(14, 30, 2_000)))


class ModelEvents:
    """Events by partition. Those from `first_kept` on are kept, except those that are in the backlog again."""

    def __init__(self, *partitions, first_kept=1, backlog=()):
        self.partitions, self.first_kept, self.backlog, self.reads = partitions, first_kept, backlog, 0

    def state(self):
        end = 1 + max(max(own, default=0) for own in self.partitions)
        return StreamState(1, "events", end, end, kept_events=max(0, end - self.first_kept), kept_from=self.first_kept)

    async def sequences(self, span, earlier, *, with_backlog):
        self.reads += 1
        assert self.reads < 200, "the search does not end"
        assert span.last - span.first < missing_events.STEP_EVENTS_MAX
        found = self._covered(span).difference(*map(self._covered, earlier), () if with_backlog else self.backlog)
        return sorted(sequence for sequence in found if sequence >= self.first_kept)

    def _covered(self, span):
        return set(self.partitions[span.partition]).intersection(range(span.first, span.last + 1))


async def loss_of(trails, held, events, former_held=None, **fields):
    finding = Finding("rolled_back", held, former_held or {})
    return await find_loss(Receipts(PLACE, tuple(trails), **fields), finding, events)


def random_trail(chance, partition, own):
    ends = sorted({len(own), *chance.sample(range(1, len(own) + 1), k=min(len(own), chance.randrange(3)))})
    return Trail(7, partition, 2, (Mark(0, own[0] - 1), *(Mark(count, own[count - 1]) for count in ends)))


async def test_the_missing_range_covers_every_lost_event_and_is_exact_while_the_events_are_kept(monkeypatch):
    monkeypatch.setattr(missing_events, "STEP_EVENTS_MAX", 4)
    for seed in range(150):
        chance = Random(seed)
        partitions = [1], [2]
        for sequence in range(3, 25):
            chance.choice(partitions).append(sequence)
        trails = [random_trail(chance, *pair) for pair in enumerate(partitions)]
        held = {(7, at): chance.randint(0, len(own) - at) for at, own in enumerate(partitions)}
        lost = sorted(sequence for at, own in enumerate(partitions) for sequence in own[held[7, at] :])
        first_kept = chance.choice([1, chance.randint(1, 25)])
        loss, kept = await loss_of(trails, held, ModelEvents(*partitions, first_kept=first_kept))

        assert (loss.missing.last, loss.missing.events) == (lost[-1], len(lost)), seed
        assert loss.missing.resend_from == loss.missing.first <= lost[0], seed
        assert kept <= len(lost), seed
        assert (kept > 0) == (lost[-1] >= first_kept), seed
        assert {trail[:2]: trail.records for trail in loss.left.trails} == {k: n for k, n in held.items() if n}, seed
        for trail in loss.left.trails:  # the resend skips what these cover
            own = partitions[trail.partition]
            skipped = [sequence for sequence in own if sequence <= trail.span.last]
            assert len(skipped) >= trail.records, seed
            assert all(sequence < first_kept for sequence in skipped[trail.records :]), seed
        assert first_kept > 1 or kept == len(lost), seed


@pytest.mark.parametrize(
    ("first_kept", "first", "held_last", "kept"), [(1, 27, 26, 2), (27, 27, 26, 2), (28, 21, 29, 1), (31, 21, 30, 0)]
)
async def test_events_that_can_no_longer_be_counted_widen_the_missing_range(first_kept, first, held_last, kept):
    loss, count = await loss_of([TRAIL], {(7, 0): 12}, ModelEvents(OWN, first_kept=first_kept))
    assert (loss.cause, loss.missing, count) == ("rolled_back", Missing(first, 30, 2, 1_000, first), kept)
    assert [trail.marks[-1][:2] for trail in loss.left.trails] == [(12, held_last)]
    assert loss.left.former == Former(PLACE, (TRAIL,))


async def test_consecutive_events_are_counted_without_reading_them():
    events = ModelEvents(range(21, 25))
    loss, _ = await loss_of([Trail(7, 0, 0, (Mark(10, 20), Mark(14, 24)))], {(7, 0): 11}, events)
    assert (loss.missing[:3], loss.left.trails[0].span.last, events.reads) == ((22, 24, 3), 21, 0)


async def test_a_new_loss_is_counted_among_the_kept_events_alone():
    loss, _ = await loss_of([TRAIL], {(7, 0): 12}, ModelEvents((28, *OWN), backlog=(28,)))
    assert loss.missing.first == 27


async def test_only_the_records_of_the_trail_can_be_missing():
    assert await loss_of([TRAIL], {(7, 0): 14, (8, 0): 0}, ModelEvents(OWN)) is None
    loss, _ = await loss_of([TRAIL], {(7, 0): 3}, ModelEvents(OWN))
    assert (loss.missing[:3], loss.left.trails) == ((21, 30, 4), ())


@pytest.mark.parametrize(("device_partitions", "first"), [(2, 22), (INHERITED, 23)])
async def test_events_that_an_earlier_producer_delivered_are_not_counted_twice(device_partitions, first):
    earlier = Trail(6, 0, device_partitions, (Mark(0, 22), Mark(1, 23)))
    trail = Trail(7, 0, 2, (Mark(0, 20), Mark(5, 30)))
    loss, _ = await loss_of([earlier, trail], {(7, 0): 1}, ModelEvents((21, 23, *OWN)))
    assert loss.missing.first == first
    assert (loss.left.trails[0], loss.left.former.trails) == (earlier, (trail,))


async def test_what_a_later_copy_of_the_log_delivered_is_missing_but_not_resent():
    inherited = Trail(6, 1, INHERITED, (Mark(0, 4, 500), Mark(5, 9)))
    loss, kept = await loss_of([inherited], {(6, 1): 2}, ModelEvents(OWN))
    assert (loss.missing, kept) == (Missing(5, 9, 3, 500, 10, is_inherited=True), 0)
    loss, kept = await loss_of([inherited, TRAIL], {(6, 1): 2, (7, 0): 13}, ModelEvents(OWN))
    assert (loss.missing, kept) == (Missing(5, 30, 4, 500, 30, is_inherited=True), 1)
    loss, _ = await loss_of([TRAIL], {(7, 0): 13}, ModelEvents(OWN))
    assert not loss.missing.is_inherited


async def test_a_loss_of_all_trails_includes_the_events_that_have_none():
    loss, _ = await loss_of([TRAIL], {(7, 0): 0}, ModelEvents(OWN), unproven_last=20)
    assert (loss.missing, loss.left.unproven_last) == (Missing(1, 30, 4, 0, 1, is_counted=False), 0)
    loss, _ = await loss_of([TRAIL], {(7, 0): 12}, ModelEvents(OWN), unproven_last=20)
    assert (loss.missing.first, loss.left.unproven_last) == (27, 20)


@pytest.mark.parametrize(("held", "sequence"), [(14, 30), (12, 26)])
async def test_a_newer_backup_that_lacks_the_resend_has_the_former_trail(held, sequence):
    resend, former = TRAIL._replace(producer_id=8), Former(PLACE, (TRAIL,))
    loss, _ = await loss_of([resend], {(8, 0): 0}, ModelEvents(OWN), {(7, 0): held}, unproven_last=20, former=former)
    assert [trail.marks[-1][:2] for trail in loss.regained.trails] == [(held, sequence)]
    assert (loss.regained.place, loss.missing.first) == (PLACE, 21)


@pytest.mark.parametrize(
    ("known", "held", "first_kept", "regained"),
    [
        (None, 99, 1, [(14, 30)]),
        (12, 14, 1, [(14, 30)]),
        (14, 14, 1, []),
        (None, None, 1, []),
        (12, 12, 1, []),
        (12, 13, 1, [(13, 29)]),
        (None, 12, 1, [(12, 26)]),
        (None, 12, 28, [(10, 20)]),
    ],
)
async def test_the_edge_skips_only_events_that_the_core_is_known_to_have_again(known, held, first_kept, regained):
    trail = TRAIL._replace(marks=(Mark(0, 0), *TRAIL.marks))
    left = [trail.cut(known, 30)] if known else []
    events = ModelEvents(OWN, first_kept=first_kept, backlog=(27, 30))
    finding = Finding(former_held={(7, 0): held} if held else {})
    former = await find_regained(Former(PLACE, (trail,)), left, finding, events)
    assert [trail.marks[-1][:2] for trail in former.trails] == regained


async def test_a_former_trail_without_an_answer_is_not_regained():
    former = Former(PLACE, (Trail(7, 0, 0, (Mark(0, 0), Mark(3, 3))),))
    assert await find_regained(former, [], Finding(), ModelEvents((1, 2, 3))) == Former(PLACE)


async def test_a_regained_trail_does_not_count_the_events_of_other_trails():
    other, last = Trail(6, 0, 2, (Mark(0, 27), Mark(1, 28))), Trail(9, 1, 2, (Mark(0, 30), Mark(2, 32)))
    finding = Finding(former_held={(6, 0): 1, (7, 0): 12, (9, 1): 1})
    former = await find_regained(Former(PLACE, (other, TRAIL, last)), [], finding, ModelEvents((28, *OWN), (31, 32)))
    assert [trail.span.last for trail in former.trails] == [28, 26, 31]


@pytest.mark.parametrize(("first_kept", "kept"), [(1, 6), (21, 6), (26, 4), (30, 3), (31, 2), (32, 1), (33, 0)])
def test_kept_records_are_estimated_by_their_share_of_the_sequences_and_rounded_up(first_kept, kept):
    state = ModelEvents([32], first_kept=first_kept).state()
    assert count_kept([Mark(10, 20), Mark(14, 30), Mark(15, 31), Mark(16, 32)], state) == kept
    assert count_kept([Mark(10, 20), Mark(14, 40)], StreamState(1, "events")) == 0
