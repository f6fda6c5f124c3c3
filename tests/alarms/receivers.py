"""Destinations on loopback, which keep what they get, and alarms to send to them."""

import email
import email.policy
import json
import ssl
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.parse import parse_qsl

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from tests.support.certificates import LOOPBACK, Authority
from tests.support.pages import get
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate.alarms import Alarm


def raised(name="1", at_ms=1000, **fields):
    usual = {"rule": "warm", "text": "celsius is above -15", "site": "shop", "topic": f"freezers/{name}", "value": -3.5}
    return Alarm(id=name, state="raised", began_ms=at_ms, raised_ms=at_ms, **usual | fields)


def cleared(alarm, at_ms=2000):
    return alarm.model_copy(update={"state": "cleared", "ended_ms": at_ms})


@contextmanager
def peer_server(directory, ready_url, program, *arguments):
    def is_ready():
        with suppress(OSError):
            return get(ready_url)

    with Process([require_peer(program), *arguments], directory / f"{program}.log"):
        wait_until(is_ready, 60, f"{program} is ready")
        yield


@contextmanager
def webhook(tls=None):
    hook = SimpleNamespace(status=200, posts=[], paths=[], before_answer=lambda: None)
    hook.headers, hook.body = {}, b""
    hook.records = lambda: [record for post in hook.posts for record in post["alarms"]]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            post, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), hook.status
            hook.paths.append(self.path)
            if status // 100 == 2:
                hook.posts.append(post)
            hook.before_answer()
            self.send_response(status)
            for name, value in ({"Location": "/login"} | hook.headers).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(hook.body)

        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        hook.at = f"127.0.0.1:{server.server_port}"
        hook.url = f"{'https' if tls else 'http'}://{hook.at}/hook"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield hook
        finally:
            server.shutdown()


def trusted_tls(directory, monkeypatch, hosts):
    """Return a server's TLS context for these hosts and for loopback, and make this process trust it."""
    identity = Authority(directory).identity("receiver", hosts=(*LOOPBACK, *hosts))
    monkeypatch.setenv("SSL_CERT_FILE", str(identity.authorities))
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(identity.authorities))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(identity.certificate, identity.key)
    return tls


@contextmanager
def answering_proxy(tls, monkeypatch):
    """Take all HTTP requests of this process, for services with fixed hosts. It forwards nothing."""
    proxy = SimpleNamespace(status=200, requests=[], headers={}, body=None)
    # Each service's client finds its confirmation in this answer. Slack's is the plain word.
    answer = {"ok": True, "user_id": "@bot:example.com", "room_id": "!room:example.com", "access_token": "session"}

    class Handler(BaseHTTPRequestHandler):
        def do_CONNECT(self):
            self.send_response(200)
            self.end_headers()
            with tls.wrap_socket(self.connection, server_side=True) as inner:
                Handler(inner, self.client_address, self.server)

        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            is_form = "urlencoded" in self.headers.get("Content-Type", "")
            body = dict(parse_qsl(body)) if is_form else json.loads(body or "null")
            proxy.requests.append(SimpleNamespace(path=self.path, headers=self.headers, body=body))
            text = b"ok" if self.headers["Host"] == "hooks.slack.com" else json.dumps(answer).encode()
            text = text if proxy.body is None else proxy.body
            # The Matrix server delegates to no other host, and its room has no encryption.
            self.send_response(404 if "/.well-known/" in self.path or "/state/" in self.path else proxy.status)
            for name, value in ({"Content-Length": str(len(text))} | proxy.headers).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(text)

        do_GET = do_PUT = do_POST  # noqa: N815

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        proxy.at = f"127.0.0.1:{server.server_port}"
        for name in ("http_proxy", "https_proxy"):
            monkeypatch.setenv(name, f"http://{proxy.at}")
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield proxy
        finally:
            server.shutdown()


@contextmanager
def mail_server(tls=None, *, starttls=None):
    """`tls` starts with the connection. With `starttls`, a client must ask for TLS and then log in."""
    port = free_port()
    box = SimpleNamespace(
        mails=[], port=port, url=f"mailto://127.0.0.1:{port}?from=tidegate@example.com&to=ops@example.com"
    )
    box.text = lambda: "\n".join(mail.get_body(("plain",)).get_content() for mail in box.mails)

    async def receive(_server, _session, envelope):
        if "gone@example.com" in envelope.rcpt_tos:
            return "550 no such user"
        box.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"

    server = Controller(
        SimpleNamespace(handle_DATA=receive),
        "127.0.0.1",
        port,
        ready_timeout=60,
        server_hostname="localhost",
        ssl_context=tls,
        tls_context=starttls,
        require_starttls=bool(starttls),
        auth_required=bool(starttls),
        authenticator=lambda *_: AuthResult(success=True),
    )
    server.start()
    try:
        yield box
    finally:
        server.stop()
