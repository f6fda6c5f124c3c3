"""Tests what the bridge answers to a batch."""

from dataclasses import replace

import pytest

from tests.bridge.batches import checked
from tidegate_bridge.uplink.acknowledgements import acknowledge, is_progress
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import AckError
from tidegate_wire.uplink.receipts import CHECK_AGAIN

BATCH = checked(7, 20, 3)
COPIES = replace(BATCH, stream=f"{LATEST_PREFIX}telemetry")
PERMANENT = AckError(code="unknown_producer_id", reason="a test", retriable=False)


@pytest.mark.parametrize("must_check", [False, True])
@pytest.mark.parametrize("may_be_duplicate", [False, True])
def test_a_stored_batch_is_acknowledged_with_its_offset_and_the_bridges_doubt(must_check, may_be_duplicate):
    ack = acknowledge(BATCH, 500, None, must_check=must_check, may_be_duplicate=may_be_duplicate)
    assert (ack.producer_id, ack.base_sequence, ack.records) == (7, 20, 3)
    assert (ack.offset, ack.error, ack.may_be_duplicate) == (500, None, may_be_duplicate)
    assert is_progress(ack)


def test_an_error_is_passed_on_to_an_edge_whose_receipts_hold():
    ack = acknowledge(BATCH, None, PERMANENT, must_check=False, may_be_duplicate=True)
    assert (ack.offset, ack.error, ack.may_be_duplicate) == (None, PERMANENT, False)
    assert not is_progress(ack)


def test_after_a_rollback_no_error_makes_the_edge_give_a_batch_up():
    ack = acknowledge(BATCH, None, PERMANENT, must_check=True, may_be_duplicate=False)
    assert (ack.error.code, ack.error.retriable) == (CHECK_AGAIN, True)
    assert not is_progress(ack)


def test_copies_of_the_latest_values_are_no_progress_and_need_no_check():
    assert not is_progress(acknowledge(COPIES, None, None, must_check=False, may_be_duplicate=False))
    assert acknowledge(COPIES, None, PERMANENT, must_check=True, may_be_duplicate=False).error == PERMANENT
