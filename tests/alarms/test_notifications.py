"""Settings, messages, and real destinations."""

import asyncio

import pytest
from pydantic import ValidationError

from tests.alarms.receivers import mail_server, webhook
from tidegate.alarms import Alarm
from tidegate.errors import UnreachableError
from tidegate_alarms.destination import Destination
from tidegate_alarms.findings import Problem, Problems
from tidegate_alarms.notifier import Notifier, notifiers_of, rate_limit
from tidegate_alarms.settings import AlarmSettings, Notify


def alarm(**fields):
    usual = {"id": "1", "state": "raised", "rule": "warm", "text": "celsius is above -15", "site": "shop"}
    return Alarm(**usual | fields, began_ms=0, raised_ms=1)


@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ({}, "exactly one condition"),
        ({"above": 1, "state": "open"}, "exactly one condition"),
        ({"above": 1, "for": 10}, "a number and a unit"),
        ({"above": 1, "for": "forever"}, "a number and a unit"),
        ({"above": float("nan")}, "finite"),
        ({"above": 2, "below": 8}, "could never clear"),
        ({"state": "open", "hysteresis": 1}, "use clear_after"),
        ({"state": []}, "as its state"),
        ({"silent_for": "1m", "for": "1m"}, "neither for"),
        ({"above": 1, "topic": "a/#/b"}, "#"),
        ({"above": 1, "name": "status"}, "another name"),
        ({"above": 1, "name": "warn"}, "did you mean warn"),
    ],
)
def test_a_bad_rule_is_explained(rule, error):
    with pytest.raises(ValidationError) as caught:
        AlarmSettings(
            core=["127.0.0.1:1"],
            alarm=[{"name": "warm", "topic": "a"} | rule],
            notify=[{"url": "http://127.0.0.1:1/", "rules": "warm"}],
        )
    assert error in caught.value.errors()[0]["msg"]


def test_device_text_stays_text():
    record = alarm(topic="a\r\nBcc: x@example.com\x1b[2J", value="<b>@everyone</b> <!channel> [x](http://example.com)")
    with webhook() as hook, mail_server() as box:
        Destination(f"{hook.url}/A%2Fb/?Token=x%2By&format=z").send([record])
        Destination(box.url).send([record])
    assert hook.paths == ["/hook/A%2Fb/?Token=x%2By&format=z"]
    assert hook.records() == [record.model_dump(mode="json")]
    assert box.mails[0]["Subject"].startswith(r"ALARM: warm at shop, a\r\nBcc:")
    assert box.mails[0]["Bcc"] is None
    for text in (hook.posts[0]["message"], box.text().strip(), box.mails[0].get_body().get_content().strip()):
        assert "everyone" in text
        assert not [one for one in ("\n", "\x1b", "<b>", "@everyone", "<!channel", "](", "://") if one in text]


@pytest.mark.parametrize("status", [302, 401, 500])
def test_only_a_confirmation_counts_as_sent(status):
    with webhook() as hook:
        hook.status = status
        with pytest.raises(UnreachableError, match=str(status)) as caught:
            Destination(f"{hook.url}/secret").send([alarm()])
    assert "secret" not in str(caught.value)


async def test_a_failing_destination_is_reported_and_retried():
    with webhook() as hook:
        hook.status, notifier = 503, Notifier(1, Notify(url=hook.url, rules="w*"))
        sending = asyncio.create_task(notifier.send([alarm(), alarm(id="2", rule="other")]))
        while not notifier.failure:
            assert not sending.done()
            await asyncio.sleep(0.02)
        hook.status = 200
        await sending
    assert ([one["id"] for one in hook.records()], notifier.failure) == (["1"], "")


def test_a_rejected_address_fails_alone_with_the_servers_reason():
    with mail_server() as box:
        good, gone = notifiers_of([Notify(url=f"{box.url},gone@example.com")])
        good.send_test()
        with pytest.raises(UnreachableError, match="no such user"):
            gone.send_test()
    assert ([mail["To"] for mail in box.mails], good.key != gone.key) == (["ops@example.com"], True)


def test_the_rate_limit_allows_a_burst_and_recovers():
    limit = rate_limit(60)

    def wait_after_message(now_s):
        limit.refill(now_s)
        limit.take(1)
        return limit.wait(now_s)

    assert [wait_after_message(100) for _ in range(10)] == [0] * 9 + [60]
    assert (wait_after_message(160), wait_after_message(5000)) == (60, 0)


def test_a_problem_must_last_and_is_cleared_only_when_it_is_seen_to_be_gone():
    problems, found = Problems(500), [Problem("edge:shop offline", "Offline.", "shop")]

    def update(now_ms, found, raised=(), hidden=False):
        return problems.update(found, raised, now_ms, lambda _: hidden)

    assert update(0, found) == update(400, []) == update(600, found) == update(1099, found) == []
    raised = update(1100, found)
    assert [one.began_ms for one in raised] == [600]
    assert update(2000, found, raised) == update(3000, [], raised, True) == update(4000, [], raised) == []
    assert [(one.id, one.ended_ms) for one in update(4100, [], raised)] == [(raised[0].id, 4000)]
