"""Every kind of webhook has the same rule for redirects, and calls its URL as it was written."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

from tests.alarms.receivers import answering_proxy, raised, trusted_tls
from tidegate.errors import UnreachableError
from tidegate_alarms.delivery.outbox import Batch, Entry
from tidegate_alarms.delivery.recipients import recipients_of
from tidegate_alarms.delivery.redirects import Hop, doubt
from tidegate_alarms.destination import Destination
from tidegate_alarms.heartbeat import Heartbeat

RESULT, WORD = ("application/json", b'{"result":"success"}'), ("text/html", b"OK")
PAGE = ("text/html", b"<!DOCTYPE html><form method=post><input type=password></form>")
SCHEMES = ["http", "json", "form", "xml", "ntfy", "gotify", "mmost", "alertmanager", "post+http"]


@contextmanager
def receiver(status=200, location="", answer=RESULT, redirects=1):
    """Redirect the first requests, and answer the next one with status 200."""
    seen = SimpleNamespace(targets=[], methods=[], logins=[])

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(status if len(seen.targets) < redirects else 200)
            seen.targets.append(self.path)
            seen.methods.append(self.command)
            seen.logins.append(self.headers["Authorization"])
            self.send_header("Location", location.format(path=self.path))
            self.send_header("Content-Type", answer[0])
            self.end_headers()
            self.wfile.write(answer[1])

        do_GET = do_POST  # noqa: N815

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        seen.at = f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield seen
        finally:
            server.shutdown()


def failure_of(url):
    """Send a message, or a heartbeat if the URL starts with `post+` or `get+`."""
    if url.startswith(("post+", "get+")):
        try:
            return Heartbeat(url.removeprefix("get+")).call()
        except UnreachableError as error:
            return str(error)
    destination = Destination(recipients_of(url)[0])
    failure = destination.send(Batch([Entry(raised=raised())], destination.limits.bytes_max))
    return failure and failure.reason


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    ("status", "location", "answer", "method"),
    [
        (302, "/macros/echo?user_content_key=GVQ", RESULT, "GET"),
        (303, "/results/7", ("text/plain", b"stored"), "GET"),
        (307, "/elsewhere", RESULT, "POST"),
        (308, "{path}/", WORD, "POST"),
    ],
)
def test_a_redirect_to_a_result_is_a_delivery(scheme, status, location, answer, method):
    with receiver(status, location, answer) as seen:
        assert failure_of(f"{scheme}://{seen.at}/s3cret") is None
    assert seen.methods == ["POST", method]


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    ("status", "location", "answer"),
    [
        (302, "/portal", PAGE),
        (302, "/portal", ("text/html", b"")),
        (307, "/portal", PAGE),
        (303, "/portal", ("text/plain", PAGE[1])),
        (302, "/users/sign_in", RESULT),
        (307, "/oauth2/start", WORD),
        (301, "/results/7", RESULT),
        (302, "{path}/", RESULT),
    ],
)
def test_a_redirect_to_a_login_or_without_the_message_is_no_delivery(scheme, status, location, answer):
    with receiver(status, location, answer) as seen:
        failure = failure_of(f"{scheme}://{seen.at}/s3cret")
    assert failure.startswith("It redirected to")
    assert "s3cret" not in failure


@pytest.mark.parametrize(
    ("url", "is_delivered"),
    [
        ("https://ops.example/auth-team/hook?key=1", False),
        ("https://www.ops.example/v2/auth-team/hook", False),
        ("https://gate.example/?rd=http%3A%2F%2Fops.example%2Fauth-team%2Fhook", False),
        ("https://sso.example/", False),
        ("http://ops.example/auth-team/hook?result=7", True),
        ("http://ops.example/auth-team/results/7", True),
        ("https://lessons.example/7", True),
    ],
)
def test_a_result_is_told_from_a_move_and_from_a_login_by_its_address(url, is_delivered):
    hops = [Hop("POST", "http://ops.example/auth-team/hook?key=1", 302), Hop("GET", url, 200)]
    assert (doubt(hops, *RESULT) == "") == is_delivered


def test_a_heartbeat_by_get_follows_a_move_and_keeps_its_login_from_another_server():
    with receiver(answer=WORD) as new, receiver(301, f"http://{new.at}{{path}}") as old:
        assert failure_of(f"get+http://me:pass@{old.at}/ping/s3cret") is None
    assert (old.logins, new.logins, new.targets) == (["Basic bWU6cGFzcw=="], [None], ["/ping/s3cret"])


@pytest.mark.parametrize("scheme", ["http", "get+http"])
def test_endless_redirects_are_a_failure(scheme):
    with receiver(307, "{path}", redirects=1000) as seen:
        assert failure_of(f"{scheme}://{seen.at}/s3cret") == "Its redirects do not end. Correct the URL."


@pytest.mark.parametrize("scheme", ["http", "HTTP", "json", "get+http", "post+http"])
@pytest.mark.parametrize(
    "target",
    [
        "/hook?tag=a&tag=b&flag&empty=",
        "/a//b/../c/./%7Euser/?x&y=",
        "/a%2fb/%7Euser/?sig=x%2By%3d&text=a%20b+c&list=1,2;3",
        "/hook;v=1//@me:now?q=[1]&next=http://x/y?z&percent=100%",
        "/[x]/a%2Fb/../c?s=%41",
        "/50%/a%2Fb?s=%2B%41",
        "/a//;p=1/%zz/%C3%BC/?a=b+c&a=%41&q=[1]|{x}&%41%20b=%",
    ],
)
def test_a_url_is_called_as_it_was_written(scheme, target):
    with receiver() as seen:
        assert failure_of(f"{scheme}://{seen.at}{target}") is None
    assert seen.targets == [target]


def test_only_what_http_cannot_carry_is_encoded():
    with receiver() as seen:
        assert failure_of(f"http://{seen.at}/kühl raum?ort=süd#top") is None
    assert seen.targets == ["/k%C3%BChl%20raum?ort=s%C3%BCd"]


def test_the_options_of_apprise_do_not_reach_the_receiver():
    with receiver() as seen:
        assert failure_of(f"json://{seen.at}/hook?code=a%3D&+Authorization=Bearer%20x&rto=9&-added=1&:x=2") is None
    assert (seen.targets, seen.logins) == (["/hook?code=a%3D&added=1"], ["Bearer x"])


def test_a_chats_own_url_and_a_url_through_a_proxy_keep_their_query(tmp_path, monkeypatch):
    target = f"/api/webhooks/{'1' * 18}/{'t' * 64}?thread_id=42"
    with answering_proxy(trusted_tls(tmp_path, monkeypatch, ["discord.com"]), monkeypatch) as proxy:
        assert failure_of(f"https://discord.com{target}") is None
        assert failure_of("http://ops.example/%7ehook?a&a") is None
    assert [one.path for one in proxy.requests] == [target, "http://ops.example/%7ehook?a&a"]
