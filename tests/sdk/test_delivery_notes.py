"""What a consumer notes in its group before a program that keeps its own offsets gets more events."""

import pytest

from tidegate import Rewind, StreamPartition
from tidegate.rollback.delivery_notes import DeliveryNotes

FIRST, SECOND, UNTRACKED = (StreamPartition("events", index) for index in range(3))


@pytest.fixture
def notes():
    notes = DeliveryNotes()
    notes.track([FIRST])
    notes.track([SECOND])
    return notes


def store_due(notes, positions, handled=()):
    notes.stored(due := notes.due(positions, handled))
    return due


def test_a_note_is_due_for_each_new_position_until_the_core_has_it(notes):
    positions = {FIRST: 0, SECOND: 7, UNTRACKED: 7}
    assert notes.due(positions, ()) == notes.due(positions, ()) == {FIRST: 0, SECOND: 7}
    notes.stored({FIRST: 0})
    assert store_due(notes, positions) == {SECOND: 7}
    assert notes.due({FIRST: 1, SECOND: 6}, ()) == {FIRST: 1}


def test_a_position_that_is_not_an_offset_yet_is_never_noted(notes):
    unresolved = {FIRST: -1, SECOND: -2}  # librdkafka's "latest" and "earliest"
    assert notes.due(unresolved, ()) == {}
    notes.hand_out_offsets()
    assert notes.due(unresolved, ()) == {}
    notes.rewind(Rewind(FIRST, 300, 100, ""))
    assert notes.due(unresolved, handled=[FIRST]) == {}


def test_the_first_handled_event_shows_that_the_program_keeps_no_bare_offsets(notes):
    store_due(notes, {FIRST: 0}, handled=[UNTRACKED])
    assert notes.are_offsets_kept is None
    assert store_due(notes, {FIRST: 0}, handled=[SECOND]) == {FIRST: 0}
    assert notes.are_offsets_kept is False
    assert notes.due({FIRST: 0}, handled=[SECOND]) == {}


@pytest.mark.parametrize("handled", [[], [FIRST]])
def test_the_notes_are_stored_again_when_the_program_first_asks_for_bare_offsets(notes, handled):
    store_due(notes, {FIRST: 0}, handled)
    notes.hand_out_offsets()
    assert store_due(notes, {FIRST: 0}, handled) == {FIRST: 0}
    notes.hand_out_offsets()
    assert notes.due({FIRST: 0}, [FIRST]) == {}
    assert notes.are_offsets_kept is True


@pytest.mark.parametrize("to_offset", [0, 100])
def test_after_a_rewind_the_note_stays_low_until_the_program_has_replaced_its_offset(notes, to_offset):
    notes.hand_out_offsets()
    store_due(notes, {FIRST: 300})
    notes.rewind(Rewind(FIRST, 300, to_offset, ""))
    assert store_due(notes, {FIRST: 400}) == {FIRST: to_offset}
    assert notes.due({FIRST: 400}, handled=[SECOND]) == {}
    assert (notes.can_rise([]), notes.can_rise([FIRST])) == (False, True)
    assert store_due(notes, {FIRST: 400}, handled=[FIRST]) == {FIRST: 400}
    assert not notes.can_rise([FIRST])


def test_a_note_that_is_not_stored_yet_can_rise_once_the_program_has_handled_an_event(notes):
    notes.stored({FIRST: 0})
    assert [notes.can_rise([partition]) for partition in (FIRST, SECOND, UNTRACKED)] == [False, True, False]


def test_a_late_rewind_or_answer_does_not_bring_back_a_released_partition(notes):
    notes.release([FIRST, UNTRACKED])
    assert notes
    notes.release([SECOND])
    notes.rewind(Rewind(FIRST, 300, 100, ""))
    notes.stored({SECOND: 5})
    assert not notes


def test_a_partition_that_is_assigned_again_has_forgotten_its_rewind(notes):
    notes.rewind(Rewind(FIRST, 300, 100, ""))
    notes.release([FIRST])
    notes.track([FIRST])
    assert notes.due({FIRST: 400}, ()) == {FIRST: 400}
