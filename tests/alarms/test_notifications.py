"""Settings, recipients, and real destinations."""

import asyncio
import json
import re
import socket
import ssl
import subprocess
import threading
import time
from datetime import UTC
from itertools import pairwise

import pytest
from apprise import NotifyBase
from apprise.plugins import pagerduty
from pydantic import ValidationError

from tests.alarms.receivers import cleared, mail_server, peer_server, raised, webhook
from tests.support.pages import get
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.waiting import until
from tidegate.errors import UnreachableError
from tidegate_alarms.delivery.answers import asked_wait_s
from tidegate_alarms.delivery.outbox import Batch, Entry
from tidegate_alarms.delivery.pacing import Fault
from tidegate_alarms.delivery.recipients import recipients_of
from tidegate_alarms.delivery.rendering import render
from tidegate_alarms.destination import Destination
from tidegate_alarms.notifier import notifiers_of
from tidegate_alarms.problems import Problem, Problems
from tidegate_alarms.settings import AlarmSettings, Notify


def notifiers(url, **settings):
    return notifiers_of([Notify(url=url, **settings)])


def send(url, *alarms):
    destination = Destination(recipients_of(url)[0])
    return destination.send(Batch([Entry(raised=one) for one in alarms or [raised()]], destination.limits.bytes_max))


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
    record = raised(topic="a\r\nBcc: x@example.com\x1b[2J", value="<b>@everyone</b> <!channel> [x](http://example.com)")
    with webhook() as hook, mail_server() as box:
        send(f"{hook.url}/A%2Fb/?Token=x%2By&format=z", record)
        send(box.url, record)
    assert hook.paths == ["/hook/A%2Fb/?Token=x%2By&format=z"]
    assert hook.records() == [record.model_dump(mode="json")]
    assert ("shop" in box.mails[0]["Subject"], box.mails[0]["Bcc"]) == (True, None)
    for text in (hook.posts[0]["message"], box.text().strip(), box.mails[0].get_body().get_content().strip()):
        assert "everyone" in text
        assert not [one for one in ("\nBcc", "\x1b", "<b>", "@everyone", "<!channel", "](", "://") if one in text]


@pytest.mark.parametrize(("status", "words"), [(302, "a login"), (304, "304"), (401, "401"), (500, "500")])
def test_only_a_confirmation_counts_as_sent(status, words):
    with webhook() as hook:
        hook.status = status
        with pytest.raises(UnreachableError, match=words) as caught:
            notifiers(f"{hook.url}/secret")[0].send_test()
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(("status", "body"), [(201, b'{"id":1}'), (202, b"queued"), (204, b""), (200, b'{"ok":true}')])
def test_any_status_of_success_confirms_a_webhooks_message(status, body):
    with webhook() as hook:
        hook.status, hook.body = status, body
        assert send(hook.url) is None


def test_a_body_that_reports_a_failure_is_no_confirmation():
    with webhook() as hook:
        hook.body = b'{"ok": false, "error": "secret"}'
        assert send(hook.url)[:2] == (Fault.UNCLEAR, 'It answered with HTTP status 200, but "ok": false.')


DATE = "Mon, 04 Jan 2027 10:00:00 GMT"


@pytest.mark.parametrize(
    ("status", "headers", "body", "wait_s"),
    [
        (503, {"Retry-After": "Mon, 04 Jan 2027 10:02:00 GMT", "Date": DATE}, b"", 120),
        (503, {"Retry-After": "Thu, 01 Jan 1970 00:02:00 GMT"}, b"", 20),
        (429, {"Retry-After": "65"}, b'{"retry_after": 64570}', 65),
        (429, {"Retry-After": "Mon, 04 Jan 2027 09:00:00 GMT", "Date": DATE}, b"", 0),
        (429, {"Retry-After": "inf"}, b'{"retry_after": NaN, "parameters": 1, "retry_after_ms": [1]}', 0),
        (429, {"Retry-After": "Mon, 04 Jan 99999999999 10:00:00 GMT"}, b"[", 0),
        (429, {"Retry-After": "-5"}, b"", 0),
        (400, {"Retry-After": "5"}, b"", 0),
    ],
)
def test_how_long_an_answer_asks_to_wait(status, headers, body, wait_s):
    assert asked_wait_s(status, headers.get, body, 100) == wait_s


async def test_a_message_is_sent_again_only_after_the_pause_that_was_asked_for():
    with webhook() as hook:
        times_s, (notifier,) = [], notifiers(hook.url)
        hook.status, hook.headers = 503, {"Retry-After": "2"}
        hook.before_answer = lambda: times_s.append(time.monotonic())
        sending = asyncio.create_task(notifier.send([raised()]))
        await until(lambda: "It asked for a pause of 2 s, and the service waits that long." in notifier.failure)
        hook.status = 200
        await sending
    assert min(later - earlier for earlier, later in pairwise(times_s)) >= 2


async def test_a_failing_destination_is_reported_and_retried():
    with webhook() as hook:
        hook.status, notifier = 503, notifiers(hook.url, rules="w*", sites="shop")[0]
        sending = asyncio.create_task(notifier.send([raised(), raised("2", rule="other")]))
        await until(lambda: notifier.failure or sending.done(), "the notification fails", 300)
        assert not sending.done()
        hook.status = 200
        await sending
    assert ([one["id"] for one in hook.records()], notifier.failure) == (["1"], "")


def test_a_rejected_address_fails_alone_with_the_servers_reason():
    with mail_server() as box:
        good, gone = notifiers_of([Notify(url=f"{box.url},gone@example.com")])
        good.send_test()
        with pytest.raises(UnreachableError, match="no such user"):
            gone.send_test()
    assert ([mail["To"] for mail in box.mails], good.slot.key != gone.slot.key) == (["ops@example.com"], True)


def test_a_problem_must_last_and_is_cleared_only_when_it_is_seen_to_be_gone():
    problems, found = Problems(500), [Problem("edge:shop offline", "Offline.", "shop")]

    def update(now_ms, found, raised=(), hidden=False):
        return problems.update(found, raised, now_ms, lambda _: hidden)

    assert update(0, found) == update(400, []) == update(600, found) == update(1099, found) == []
    raised = update(1100, found)
    assert [one.began_ms for one in raised] == [600]
    assert update(2000, found, raised) == update(3000, [], raised, True) == update(4000, [], raised) == []
    assert [(one.id, one.ended_ms) for one in update(4100, [], raised)] == [(raised[0].id, 4000)]


def test_each_copy_of_a_mail_goes_once_and_an_invalid_address_is_reported():
    with mail_server() as box:
        url = f"{box.url},oops,Al B <al@example.com>&cc=cc@example.com&bcc=bcc@example.com&reply=bad"
        # The invalid address's place in the list depends on Apprise's version.
        found = [(recipient.address, one) for recipient, one in zip(recipients_of(url), notifiers(url), strict=True)]
        assert [address for address, one in found if "invalid" in one.failure] == ["oops"]
        for address, one in found:
            if address != "oops":
                one.send_test()
    assert [(mail["To"].addresses[0].username, mail["Cc"]) for mail in box.mails] == [
        (name, None) for name in ("ops", "al", "cc", "bcc")
    ]


@pytest.mark.parametrize(
    ("url", "valid"),
    [
        ("ntfy://127.0.0.1:1/a/b!/c", [True, False, True]),
        ("tgram://123456789:token/12/-13/!!", [True, True, False]),
        ("mmost://127.0.0.1:1/token?channels=a,b", [True, True]),
        ("slack://T1/B1/C1/#a/#b", [True, True]),
        ("opsgenie://key/@ann/@bob", [True]),
    ],
)
def test_a_url_is_split_into_its_recipients(url, valid):
    assert [one.is_valid for one in recipients_of(url)] == valid


@pytest.mark.parametrize("url", ["what://secret", "http://[secret/", "alertmanager://", "mailto://:secret@"])
def test_an_unusable_url_is_not_quoted(url):
    with pytest.raises(ValidationError, match="neither a webhook") as caught:
        Notify(url=url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("scheme", ["http", "ntfy", "mmost", "mailto", "alertmanager"])
def test_a_failure_names_its_cause_and_no_part_of_the_url(scheme, monkeypatch, caplog):
    def unknown(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    path = "?from=secret@example.com" if scheme == "mailto" else "secret"
    url = f"{scheme}://secret:secret@127.0.0.1:{free_port()}/{path}"
    assert send(url)[:2] == (Fault.DOWN, "The connection failed: Connection refused.")
    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert send(url)[:2] == (Fault.DOWN, "The DNS lookup of its host name failed: Name or service not known.")
    assert "secret" not in caplog.text


@pytest.mark.peer("openssl")
def test_the_machines_cas_are_trusted_by_https_and_by_mail_on_port_465(tmp_path, monkeypatch):
    request = "req -x509 -newkey ed25519 -nodes -keyout key -out crt -subj /CN=x -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([require_peer("openssl"), *request.split()], cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")

    def mail():
        (recipient,) = recipients_of("mailtos://127.0.0.1:465?from=tidegate@example.com")
        recipient.service.port = box.port
        return Destination(recipient).send(Batch([Entry(raised=raised())], 1000))

    with webhook(tls) as hook, mail_server(tls) as box:
        for failure in (send(hook.url), mail()):
            assert re.search("certificate is not trusted: self.signed", failure.reason)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "crt"))
        assert (send(hook.url), mail(), len(hook.posts), len(box.mails)) == (None, None, 1, 1)


def test_hanging_destinations_hold_up_neither_other_threads_nor_the_loops_end():
    async def hang():
        topics = "/".join(f"t{number}" for number in range(33))
        sending = [asyncio.create_task(one.send([raised()])) for one in notifiers(f"ntfy://{hook.at}/{topics}")]
        await until(lambda: len(hook.posts) == len(sending))
        await asyncio.wait_for(asyncio.to_thread(int), 30)

    with webhook() as hook:
        hook.before_answer = (answer := threading.Event()).wait
        try:
            asyncio.run(hang())
            assert [one.daemon for one in threading.enumerate() if one.name == "tidegate-notify"] == [True] * 33
        finally:
            answer.set()


def test_a_slow_webhook_gets_more_time_after_a_timeout():
    with webhook() as hook:
        hook.before_answer = (answer := threading.Event()).wait
        destination = Destination(recipients_of(f"json://{hook.at}/?rto=0.05")[0])
        batch = Batch([Entry(raised=raised())], 1000)
        failure = destination.send(batch)
        hook.before_answer = lambda: threading.Event().wait(0.5)
        answer.set()
        assert "timed out" in failure.reason
        assert any(destination.send(batch) is None for _ in range(8))


@pytest.mark.parametrize("url", [f"discord://{'1' * 18}/{'t' * 64}", "mmost://127.0.0.1:1/token", "slack://T1/B1/C1"])
def test_device_text_is_no_markup_in_a_chat_and_fits_after_escaping(url):
    service = recipients_of(url)[0].service
    for markup in ("**x**", "`x`", "~x~", "_x_", "@all", "<!here>", "www.example.com", "example.com/x", "http://x"):
        message = render(Batch([Entry(raised=raised(topic=markup, value=markup))], 2000), service, UTC)
        assert markup not in message.title + message.body
        assert markup in re.sub("[\\\\\u200b]", "", message.body)
    storm = [Entry(raised=raised(f"{'*ä' * 20}{number}", site=f"shop-{number}")) for number in range(100)]
    assert len(render(Batch(storm, 2000), service, UTC).body.encode()) <= 2000


def test_a_title_fits_a_service_with_short_titles():
    service = recipients_of(f"zulip://bot@example/{'t' * 32}/alarms")[0].service
    title = render(Batch([Entry(raised=raised("a" * 99))], 2000), service, UTC).title
    assert (len(title), title[:5], title[-1]) == (60, "ALARM", "…")


def test_a_topic_can_be_searched_for_in_mail_and_webhooks():
    alarm = raised(topic="cold_room.north/a_1")
    with webhook() as hook, mail_server() as box:
        assert (send(hook.url, alarm), send(box.url, alarm)) == (None, None)
    assert alarm.topic in box.text()
    assert alarm.topic in hook.posts[0]["message"]


@pytest.mark.parametrize(("options", "actions"), [("", ["trigger"]), ("?action=map", ["trigger", "resolve"])])
async def test_a_clear_opens_no_incident(options, actions, monkeypatch):
    with webhook() as hook:
        monkeypatch.setattr(pagerduty, "PAGERDUTY_API_LOOKUP", dict.fromkeys(pagerduty.PAGERDUTY_API_LOOKUP, hook.url))
        monkeypatch.setattr(pagerduty.NotifyPagerDuty, "request_rate_per_sec", 0)
        (notifier,) = notifiers(f"pagerduty://integration@key{options}")
        await notifier.send([raised()])
        await notifier.send([cleared(raised())])
    assert [post["event_action"] for post in hook.posts] == actions


@pytest.mark.parametrize(
    "url",
    [
        "pagertree://int_xxxxxxxxxxx",
        "signl4://secret",
        "opsgenie://key?action=new",
        "splunk://r@key?action=critical",
        f"spike://{'a' * 32}",
    ],
)
def test_other_pagers_get_no_clears_either(url):
    assert not Destination(recipients_of(url)[0]).limits.takes_clears


def test_a_mail_with_a_clear_has_no_high_priority():
    with mail_server() as box:
        destination = Destination(recipients_of(f"{box.url}&+X-Priority=1&+Importance=high&+X-Team=cold")[0])
        for entry in (Entry(raised=raised()), Entry(raised=raised(), cleared=cleared(raised()), sent_ms=1)):
            assert destination.send(Batch([entry], 1000)) is None
    headers = [(one["X-Priority"], one["Importance"], one["X-Team"]) for one in box.mails]
    assert headers == [("1", "high", "cold"), (None, None, "cold")]


@pytest.mark.peer("ntfy")
async def test_a_real_ntfy_is_quiet_only_for_a_message_that_has_nothing_but_clears(tmp_path, monkeypatch):
    at, first, second, late = f"127.0.0.1:{free_port()}", raised(), raised("2"), raised("3")
    (config := tmp_path / "server.yml").write_text(f'listen-http: "{at}"\n')
    with peer_server(tmp_path, f"http://{at}/v1/health", "ntfy", "serve", f"--config={config}"):
        (notifier,) = notifiers(f"ntfy://{at}/shops?priority=max")
        monkeypatch.setattr(NotifyBase, "throttle", lambda *_, **__: None)
        for records in ([first], [cleared(first), second], [late, cleared(late)], [cleared(second)]):
            await notifier.send(records)
        got = [json.loads(line) for line in get(f"http://{at}/shops/json?poll=1").splitlines()]
    assert [one["priority"] for one in got] == [5, 5, 5, 2]


@pytest.mark.peer("ntfy")
@pytest.mark.parametrize("limit", ["4096", "700"])
async def test_a_real_ntfy_gets_a_storm_and_the_alarm_after_it(tmp_path, limit):
    at = f"127.0.0.1:{free_port()}"
    (config := tmp_path / "server.yml").write_text(f'listen-http: "{at}"\nmessage-size-limit: "{limit}"\n')
    with peer_server(tmp_path, f"http://{at}/v1/health", "ntfy", "serve", f"--config={config}"):
        (notifier,) = notifiers(f"ntfy://{at}/shops")
        async with asyncio.timeout(60):
            await notifier.send([raised(f"морозильник-{n}", site=f"shop-{n % 40}") for n in range(400)])
            await notifier.send([raised("later")])
        storm, later = (json.loads(line)["message"] for line in get(f"http://{at}/shops/json?poll=1").splitlines())
    assert ("shop-" in storm, "freezers/later" in later, notifier.failure) == (True, True, "")
