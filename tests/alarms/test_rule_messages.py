"""A rule's `message` tells the recipient what to do."""

from datetime import UTC

import pytest

from tests.alarms.receivers import cleared, raised
from tidegate_alarms.delivery.outbox import Batch, Entry, Outbox
from tidegate_alarms.delivery.pacing import Limits
from tidegate_alarms.delivery.recipients import recipients_of
from tidegate_alarms.delivery.rendering import render
from tidegate_alarms.messages import compose
from tidegate_alarms.wording import describe

LINK = "https://wiki.example.com/cold_chain#move"
MOVE = f"Move the goods if {{value}} is <5, and mail ops@example.com. See {LINK}"


def warm(name="1", **fields):
    return raised(name, **{"message": MOVE} | fields)


def test_it_is_in_the_raise_and_the_reminder_as_it_was_written_and_not_in_the_clear():
    alarm = warm()
    for records, reminded in (([alarm], ()), ([alarm], {alarm.id}), ([alarm, cleared(alarm)], ())):
        assert compose(records, 2000, reminded=reminded).body.endswith(f"\nWhat to do: {MOVE}")
    assert describe(alarm).endswith(f"What to do: {MOVE}")
    assert "Move" not in compose([cleared(alarm)], 2000).body + describe(cleared(alarm))


@pytest.mark.parametrize("count", [3, 500])
def test_each_rule_has_it_once(count):
    door = raised("door", rule="door", message="Close\n  it.", severity="info")
    body = compose([door, *(warm(str(number)) for number in range(count)), raised("x", rule="other")], 2000).body
    assert body.splitlines()[-2:] == [f"What to do about warm: {MOVE}", "What to do about door: Close it."]
    assert body.count("Move") == 1


@pytest.mark.parametrize("count", [1, 2, 300])
def test_everything_else_is_shortened_first_and_any_limit_holds(count):
    records = [warm(str(number), site=f"shop-{number % 20}") for number in range(count)]
    for bytes_max in range(140, 900, 19):
        body = compose(records, bytes_max).body
        assert len(body.encode()) <= bytes_max
        assert body.startswith("ALARM: warm")
        assert ("What to do: Move the goods" if bytes_max < 260 else MOVE) in body


def test_long_messages_of_many_rules_leave_room_for_the_alarms():
    body = compose([warm(str(n), rule=f"rule {n}", message="❄" * 1000) for n in range(10)], 2000).body
    assert (len(body.encode()) <= 1800, body.count("ALARM: rule"), "What to do about rule" in body) == (True, 10, True)


@pytest.mark.parametrize("url", ["mmost://127.0.0.1/token", "https://hooks.slack.com/services/T1JJ3/A1BRT/TIiajkdnl"])
def test_in_a_chat_the_operators_link_works_and_a_devices_does_not(url):
    entry = Entry(raised=warm(sensor_name=LINK, value=LINK))
    message = render(Batch([entry], 2000), recipients_of(url)[0].service, UTC)
    assert (message.title + message.body).count("://") == 1
    assert message.body.endswith(f"See {LINK}")


def test_an_edited_message_reaches_the_reminder_and_an_unsent_raise_of_an_open_alarm():
    sent, unsent = Entry(raised=warm("sent"), sent_ms=0), Entry(raised=warm("unsent"))
    outbox = Outbox(Limits(remind_ms=1000), lambda *_: True, [sent, unsent], 5000)
    outbox.reconcile({name: warm(name, message="Call Kim.") for name in ("sent", "unsent")}, 5000)
    batch = outbox.next_batch(5000)
    assert ([one.message for one in batch.records], batch.reminded) == (["Call Kim."] * 2, {"sent"})
