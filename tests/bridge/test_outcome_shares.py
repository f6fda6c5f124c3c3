"""An edge can't fill the stream of outcomes, and outcomes that commands explain are never held up."""

import pytest

from tidegate_bridge.commands import outcome_shares
from tidegate_bridge.commands.outcome_shares import OutcomeShares
from tidegate_wire.uplink.commands import Outcome, Status

DEVICES = {"one": "valve", "all": "*"}
ALLOWANCE_BYTES, BROADCAST_BYTES_MAX = 10_000, 20_000


@pytest.fixture(autouse=True)
def small_shares(monkeypatch):
    monkeypatch.setattr(outcome_shares, "ALLOWANCE_BYTES", ALLOWANCE_BYTES)
    monkeypatch.setattr(outcome_shares, "BROADCAST_BYTES_MAX", BROADCAST_BYTES_MAX)


def outcome(name, device, edge="e"):
    return Outcome(edge=edge, device=device, id=name, status=Status.ANSWERED, final=True, time_ms=0, answer=b"x" * 400)


def admit(shares, one, now_s=0):
    return shares.admit(one.edge, [one], lambda _edge, name: DEVICES.get(name), now_s)


def admitted_bytes(shares, one, now_s=0):
    return len(one.encode()) * next(count for count in range(10_000) if not admit(shares, one, now_s))


def test_outcomes_of_unknown_commands_are_bounded_for_each_edge_and_each_day():
    shares = OutcomeShares()
    assert ALLOWANCE_BYTES <= admitted_bytes(shares, outcome("invented", "valve")) < ALLOWANCE_BYTES + 600
    assert not admit(shares, outcome("one", "another device"))
    assert admit(shares, outcome("one", "valve"))
    assert admit(shares, outcome("all", "valve"))
    assert admit(shares, outcome("invented", "valve", edge="another edge"))
    assert 0 < admitted_bytes(shares, outcome("invented", "valve"), now_s=43_200) < ALLOWANCE_BYTES / 2 + 600


def test_a_command_to_all_devices_has_a_budget_of_its_own():
    shares, both = OutcomeShares(), BROADCAST_BYTES_MAX + ALLOWANCE_BYTES
    assert both <= admitted_bytes(shares, outcome("all", "invented")) < both + 1_200
    assert admit(shares, outcome("all", "*"))
