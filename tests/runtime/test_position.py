"""Tests a reader's position in one partition. `test_follower.py` tests it against random histories."""

from random import Random

import pytest

from tests.runtime.model_stream import ModelStream
from tidegate_runtime.kafka_client.fetch import Fetched
from tidegate_runtime.kafka_client.position import Position, RolledBackError
from tidegate_wire.kafka.messages import ErrorCode


@pytest.fixture
def stream():
    stream = ModelStream(Random(0))
    stream.append(b"a", b"b")
    return stream


def read(stream, position, tenure, *, batches=None):
    """Return what is new in an answer with at most so many batches, and the next position."""
    found = [batch for end, batch, _ in stream.logs[0] if end > position.fetch_offset(tenure)][:batches]
    fetched = Fetched(error_code=ErrorCode.none, high_watermark=stream.ends[0], records=b"".join(found))
    return position.after(fetched, tenure)


def test_another_record_at_the_last_offset_is_a_rollback(stream):
    _, position = read(stream, Position(), 1)
    stream.restore(0, 0)
    stream.append(b"a", b"other", b"c")
    with pytest.raises(RolledBackError):
        read(stream, position, 2)


def test_what_is_fetched_again_in_a_new_tenure_is_not_returned_again(stream):
    _, position = read(stream, Position(), 1)
    stream.append(b"x", is_damaged=True)
    new, position = read(stream, position, 2)
    assert (new.records, [skipped.first_offset for skipped in new.skipped]) == ([], [2])
    assert (position.fetch_offset(2), position.fetch_offset(3)) == (3, 1)
    assert read(stream, position, 3, batches=1)[1].next_offset == 3
    new, position = read(stream, position, 3)
    assert (new.records, new.skipped) == ([], [])


def test_the_end_is_the_high_watermark_or_an_answer_without_progress(stream):
    stream.append(b"c")
    _, position = read(stream, Position(), 1, batches=1)
    assert not position.is_at_end
    assert read(stream, position, 1)[1].is_at_end
    assert read(stream, position, 1, batches=0)[1].is_at_end


def test_retention_moves_the_position_on_and_is_trusted_for_the_tenure(stream):
    _, position = read(stream, Position(), 1)
    assert position.after_out_of_range(9, 1, is_permanent=False) == Position(9, position.last, 1)
    assert position.after_out_of_range(2, 2, is_permanent=False) == Position(2, position.last, 2)
    with pytest.raises(RolledBackError):
        position.after_out_of_range(2, 1, is_permanent=False)
    assert Position().after_out_of_range(9, 1, is_permanent=True).next_offset == 9


@pytest.mark.parametrize(("earliest", "is_permanent"), [(0, False), (1, False), (9, True)])
def test_out_of_range_is_a_rollback_unless_retention_explains_it(earliest, is_permanent):
    with pytest.raises(RolledBackError):
        Position(1).after_out_of_range(earliest, 1, is_permanent=is_permanent)
