"""Destinations on loopback, which keep what they get, and alarms to send to them."""

import email
import email.policy
import json
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.request import ProxyHandler, build_opener

from aiosmtpd.controller import Controller

from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, wait_until
from tidegate.alarms import Alarm


def raised(name="1", at_ms=1000, **fields):
    usual = {"rule": "warm", "text": "celsius is above -15", "site": "shop", "topic": f"freezers/{name}", "value": -3.5}
    return Alarm(id=name, state="raised", began_ms=at_ms, raised_ms=at_ms, **usual | fields)


def cleared(alarm, at_ms=2000):
    return alarm.model_copy(update={"state": "cleared", "ended_ms": at_ms})


def get(url):
    with build_opener(ProxyHandler({})).open(url, timeout=30) as response:
        return response.read().decode()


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
    hook.records = lambda: [record for post in hook.posts for record in post["alarms"]]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            post, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), hook.status
            hook.paths.append(self.path)
            if status == 200:
                hook.posts.append(post)
            hook.before_answer()
            self.send_response(status)
            self.send_header("Location", "/login")
            self.end_headers()

        def do_GET(self):
            self.send_response(200)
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


@contextmanager
def mail_server(tls=None):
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
    )
    server.start()
    try:
        yield box
    finally:
        server.stop()
