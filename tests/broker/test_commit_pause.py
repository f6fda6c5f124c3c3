"""Which groups wait for the pause after a commit."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tidegate_broker.connections.commit_pause import CommitPause
from tidegate_broker.connections.intake import Acks, Group
from tidegate_wire.mqtt.messages import ReceivedMessage


@dataclass(frozen=True)
class Sender:
    client_id: str


def group_of(client_ids: str) -> Group:
    group = Group()
    for client_id in client_ids:
        group.messages.append(ReceivedMessage(client_id, "t", b""))
        group.acks[Sender(client_id)] = Acks()
    return group


@pytest.mark.parametrize(
    ("client_ids", "since_s", "expected_s"),
    [
        pytest.param("x", 10.02, 10.08, id="an independent device waits"),
        pytest.param("xy", 10.02, 10.08, id="two wait"),
        pytest.param("xyz", 10.02, 10.02, id="three are enough"),
        pytest.param("x", 10.09, 10.09, id="after the pause"),
        pytest.param("x", 10.002, 10.002, id="it may have waited for the PUBACK of another client"),
        pytest.param("x", 9.999, 9.999, id="it arrived during the commit"),
        pytest.param("b", 10.07, 10.07, id="a busy client on a slow network"),
        pytest.param("xb", 10.02, 10.02, id="a busy client takes the others along"),
        pytest.param("a", 10.02, 10.02, id="a busy client of the commit before"),
        pytest.param("a", 10.05, 10.08, id="that client was silent for a whole pause"),
    ],
)
def test_only_messages_that_are_in_no_hurry_wait(client_ids, since_s, expected_s):
    pause = CommitPause(0.08)
    pause.committed(group_of("a"), 9.95)
    pause.committed(group_of("b"), 10.0)
    assert pause.ends_s(group_of(client_ids), since_s) == pytest.approx(expected_s)


def test_nothing_waits_before_the_first_commit_or_without_a_pause():
    assert CommitPause(0.08).ends_s(group_of("a"), 0.01) == 0.01
    pause = CommitPause(0.0)
    pause.committed(group_of("a"), 10.0)
    assert pause.ends_s(group_of("b"), 10.02) == 10.02


@pytest.mark.parametrize("think_s", [0.004, 0.02, 0.06])
def test_a_script_that_waits_for_one_client_after_the_other_loses_less_than_a_tenth_of_its_rate(think_s):
    pause, now_s, count = CommitPause(0.08), 0.0, 3_000
    for number in range(count):
        group = group_of(chr(number + 1))
        now_s = pause.ends_s(group, now_s + think_s)
        pause.committed(group, now_s)
    assert count * think_s + 0.05 < now_s < 1.1 * count * think_s


def test_pauses_go_on_while_some_of_them_are_shared():
    pause, now_s = CommitPause(0.08), 0.0
    pause.committed(group_of("z"), now_s)
    for client_ids in ["a", "b", "c", "de"] * 5:
        ends_s = pause.ends_s(group_of(client_ids), now_s + 0.02)
        assert ends_s == pytest.approx(now_s + 0.08)
        pause.committed(group_of(client_ids), now_s := ends_s)
