"""What the records of earlier moves allow a move to do. Nothing here does I/O."""

import pytest

from tidegate_admin.recovery.move.history import Destination, judge
from tidegate_wire.errors import RefusedError
from tidegate_wire.moves import MoveRecord, Step

HALF_FILLED = (
    "an earlier move to the old cluster is not finished, so it has only part of the gateway's state",
    "finish that move first, by running its command again",
)
OUTDATED = (
    "the old cluster's state is outdated, because the gateway has since moved to c:9092",
    "move the gateway from the cluster that it uses now",
)


def step(old, new, name, gateway="a"):
    return MoveRecord(gateway=gateway, step=Step(name), old_cluster=old, new_cluster=new, new_address=f"{new}:9092")


@pytest.mark.parametrize(
    ("on_a", "on_b", "expected"),
    [
        (None, None, Destination.UNKNOWN),
        (None, step("a", "b", "started"), Destination.FORMER),
        (step("a", "b", "started"), step("a", "b", "started"), Destination.FORMER),
        (step("a", "b", "finished"), step("a", "b", "started"), Destination.FORMER),
        (step("a", "b", "finished"), step("a", "b", "finished"), Destination.CURRENT),
        (step("a", "b", "finished"), None, Destination.UNKNOWN),
        (step("a", "c", "started"), None, Destination.UNKNOWN),
        (step("b", "a", "finished"), step("b", "a", "finished"), Destination.FORMER),
        (step("b", "a", "finished", "b"), step("b", "a", "finished", "b"), Destination.FORMER),
        (None, step("b", "c", "finished", gateway="b"), Destination.UNKNOWN),
        (step("a", "b", "reopened"), step("a", "b", "finished"), Destination.UNKNOWN),
    ],
)
def test_earlier_moves_decide_what_b_is_to_a_gateway_on_a(on_a, on_b, expected):
    assert judge("a", on_a, "b", on_b) is expected


@pytest.mark.parametrize(
    ("on_a", "on_b", "expected"),
    [
        (step("a", "c", "finished"), None, OUTDATED),
        (step("a", "b", "finished"), step("b", "c", "finished"), OUTDATED),
        (step("b", "a", "started"), step("b", "a", "finished"), HALF_FILLED),
    ],
)
def test_a_move_from_a_cluster_that_lacks_the_newest_state_is_refused(on_a, on_b, expected):
    with pytest.raises(RefusedError) as refusal:
        judge("a", on_a, "b", on_b)
    assert (str(refusal.value), refusal.value.hint) == expected
