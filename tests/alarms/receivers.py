"""A webhook and a mail server on loopback, which keep what they get."""

import email
import email.policy
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

from aiosmtpd.controller import Controller

from tests.support.ports import free_port


@contextmanager
def webhook():
    hook = SimpleNamespace(status=200, posts=[], paths=[])
    hook.records = lambda: [record for post in hook.posts for record in post["alarms"]]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            post, status = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), hook.status
            hook.paths.append(self.path)
            if status == 200:
                hook.posts.append(post)
            self.send_response(status)
            self.send_header("Location", "/login")
            self.end_headers()

        def do_GET(self):
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        hook.url = f"http://127.0.0.1:{server.server_port}/hook"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield hook
        finally:
            server.shutdown()


@contextmanager
def mail_server():
    port = free_port()
    box = SimpleNamespace(mails=[], url=f"mailto://127.0.0.1:{port}?from=tidegate@example.com&to=ops@example.com")
    box.text = lambda: "\n".join(mail.get_body(("plain",)).get_content() for mail in box.mails)

    async def receive(_server, _session, envelope):
        if "gone@example.com" in envelope.rcpt_tos:
            return "550 no such user"
        box.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"

    server = Controller(
        SimpleNamespace(handle_DATA=receive), "127.0.0.1", port, ready_timeout=60, server_hostname="localhost"
    )
    server.start()
    try:
        yield box
    finally:
        server.stop()
