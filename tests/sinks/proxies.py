"""Proxies that stand before a real server, understand its protocol, and make chosen requests fail."""

import http.client
import socket
import socketserver
import threading
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler

LINK_FAULTS = ["request lost", "request truncated", "answer lost", "silence"]

S3_FAULTS = [
    *LINK_FAULTS,
    *("503 SlowDown", "500 InternalError", "429 TooManyRequests", "400 RequestTimeout", "403 QuotaExceeded"),
    *("400 XMinioAdminBucketQuotaExceeded", "507 XMinioStorageFull", "409 OperationAborted", "502", "404", "200"),
    *("500 after success", "answer truncated", "request corrupted", "request late"),
]
"""A status without a code is a load balancer's page."""

POSTGRES_FAULTS = [
    *LINK_FAULTS,
    *("FATAL 57P01", "FATAL 53300", "ERROR 53100", "ERROR 53200", "ERROR 40001", "ERROR 40P01", "ERROR 55P03"),
    *("ERROR 57014", "ERROR 25006", "ERROR 54000", "ERROR 58030", "ERROR XX000", "TRIGGER P0001", "TRIGGER 23514"),
]
"""Shutdown, too many connections, full disk, no memory, serialization, deadlock, lock and statement timeouts, standby,
wraparound, I/O and internal errors. A TRIGGER fault hits only the statements that write events."""

MQTT_FAULTS = [
    *LINK_FAULTS,
    *(f"CONNACK {code}" for code in ("80", "88", "89", "97", "9F")),
    *(f"PUBACK {code}" for code in ("80", "83", "87", "90", "91", "97", "99")),
    *(f"DISCONNECT {code}" for code in ("00", "80", "89", "8B", "95", "96", "97")),
]


class Plan:
    """The requests whose numbers are in `failing` get the fault. Only requests that can have it are counted."""

    def __init__(self, fault="", failing=()):
        self.fault, self.hits = fault, 0
        self._failing, self._requests, self._lock = failing, 0, threading.Lock()

    def fault_for(self, *, is_possible=True):
        with self._lock:
            self._requests += is_possible
            fails = is_possible and self._requests in self._failing
            self.hits += fails
            return self.fault if fails else ""


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def finish_request(self, request, address):
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError, EOFError, http.client.HTTPException):
            super().finish_request(request, address)


@contextmanager
def proxy(handler, target_port):
    """Yields the server. Set its `plan`, and connect to its `port`."""
    with _Server(("127.0.0.1", 0), handler) as server:
        server.port, server.target_port, server.plan, server.late = server.server_address[1], target_port, Plan(), []
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def _connect(port):
    upstream = socket.create_connection(("127.0.0.1", port))
    upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return upstream


def _read(file, count):
    if len(data := file.read(count)) < count:
        raise EOFError
    return data


class S3(BaseHTTPRequestHandler):
    """A late request waits in the server's list `late`, as a function that delivers it."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def do_PUT(self):
        body = _read(self.rfile, int(self.headers["Content-Length"] or 0))
        needs_body = self.server.plan.fault in {"request truncated", "request corrupted", "request late"}
        fault = self.server.plan.fault_for(is_possible=bool(body) or not needs_body)
        status, _, code = fault.partition(" ")
        headers = {name: value for name, value in self.headers.items() if name != "Expect"}
        request = self.command, self.path, headers
        self.close_connection = bool(fault)
        if fault == "silence":
            self.rfile.read()
        elif fault == "request late":
            self.server.late.append(lambda: self._forward(*request, body))
        elif fault == "request truncated":
            self._forward(*request, body[: len(body) // 2], hangs_up=True)
        elif fault == "request corrupted":
            self._answer(*self._forward(*request, bytes([body[0] ^ 1]) + body[1:]))
        elif status.isdigit():
            if code == "after success":
                self._forward(*request, body)
            page = f"<Error><Code>{code}</Code></Error>" if code else "<html><body>Back soon<br></body></html>"
            self._answer(int(status), {}, page.encode())
        elif fault != "request lost":
            answer = self._forward(*request, body)
            if fault != "answer lost":
                self._answer(*answer, is_truncated=fault == "answer truncated")

    do_GET = do_POST = do_HEAD = do_DELETE = do_PUT  # noqa: N815

    def _forward(self, method, path, headers, body, *, hangs_up=False):
        with closing(http.client.HTTPConnection("127.0.0.1", self.server.target_port)) as upstream:
            upstream.request(method, path, body or None, headers)
            if hangs_up:
                return None
            with upstream.getresponse() as answer:
                return answer.status, dict(answer.getheaders()), answer.read()

    def _answer(self, status, headers, body, *, is_truncated=False):
        self.send_response_only(status)
        headers.pop("Transfer-Encoding", None)
        closes = {"Connection": "close"} if self.close_connection else {}
        for name, value in (headers | closes | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body[: len(body) // 2] if is_truncated else body)


class _LockStep(socketserver.StreamRequestHandler):
    """Passes on one request and its answer at a time."""

    def handle(self):
        with _connect(self.server.target_port) as self.upstream, self.upstream.makefile("rb") as self.answers:
            while self.serve(self.read_request()):
                pass

    def pass_on(self, request, fault):
        """Returns whether the connection goes on."""
        if fault == "silence":
            self.rfile.read()
        elif fault == "request truncated":
            self.upstream.sendall(request[: len(request) // 2])
        elif fault != "request lost":
            self.upstream.sendall(request)
            answer = self.read_answer()
            if not fault:
                self.wfile.write(answer)
        return not fault


def _postgres_message(kind, body):
    return kind + (len(body) + 4).to_bytes(4) + body


def _read_postgres_message(file, head_bytes=5):
    head = _read(file, head_bytes)
    return head + _read(file, int.from_bytes(head[-4:]) - 4)


class Postgres(_LockStep):
    """For an ERROR, the real server gets a request that fails, so that its transaction really is aborted."""

    has_started = False

    def read_request(self):
        if not self.has_started:
            self.has_started = True
            return _read_postgres_message(self.rfile, 4)
        messages = [_read_postgres_message(self.rfile)]
        while messages[-1][:1] not in b"QScfpX":
            messages.append(_read_postgres_message(self.rfile))
        return b"".join(messages)

    def read_answer(self):
        messages = [_read_postgres_message(self.answers)]
        asks_for_password = messages[0][:1] == b"R" and any(messages[0][5:9])
        while not asks_for_password and messages[-1][:1] not in b"ZG":
            messages.append(_read_postgres_message(self.answers))
        return b"".join(messages)

    def serve(self, request):
        kind = request[:1]
        severity, _, code = self.server.plan.fault.partition(" ")
        is_possible = {
            "ERROR": kind in b"QPd" and b"ROLLBACK" not in request[:20],
            "TRIGGER": kind == b"d" or b'INTO "readings" ' in request or b'INTO "readings_last" ' in request,
        }.get(severity, True)
        fault = self.server.plan.fault_for(is_possible=is_possible and kind != b"X")
        if not fault or fault in LINK_FAULTS:
            return self.pass_on(request, fault)
        level = "FATAL" if severity == "FATAL" else "ERROR"
        self.wfile.write(_postgres_message(b"E", f"S{level}\0V{level}\0C{code}\0Mplanned fault\0\0".encode()))
        if level == "FATAL":
            return False
        failing = b"ROLLBACK\0" if request[5:] == b"COMMIT\0" else b"SELECT 1 / 0\0"
        self.upstream.sendall(_postgres_message(b"f" if kind == b"d" else b"Q", failing))
        self.wfile.write(self.read_answer()[-6:])  # ReadyForQuery
        return True


def _read_mqtt_packet(file):
    head = _read(file, 2)
    while head[-1] & 0x80:
        head += _read(file, 1)
    return head + _read(file, sum((byte & 0x7F) << 7 * index for index, byte in enumerate(head[1:])))


class Mqtt(_LockStep):
    """Makes a CONNECT or a PUBLISH fail."""

    def read_request(self):
        return _read_mqtt_packet(self.rfile)

    def read_answer(self):
        return _read_mqtt_packet(self.answers)

    def serve(self, request):
        packet = self.server.plan.fault.partition(" ")[0]
        kinds = {"CONNACK": {1}, "PUBACK": {3}, "DISCONNECT": {3}}.get(packet, {1, 3})
        fault = self.server.plan.fault_for(is_possible=request[0] >> 4 in kinds)
        return self.answer(request, fault)

    def answer(self, request, fault):
        """Returns whether the connection goes on."""
        packet, _, code = fault.partition(" ")
        if not fault or fault in LINK_FAULTS:
            return self.pass_on(request, fault)
        if packet == "PUBACK":
            topic_at = 2 + next(index for index, byte in enumerate(request[1:]) if byte < 0x80)
            id_at = topic_at + 2 + int.from_bytes(request[topic_at : topic_at + 2])
            self.wfile.write(b"\x40\x03" + request[id_at : id_at + 2] + bytes.fromhex(code))
            return True
        self.wfile.write(bytes.fromhex(f"2003 00 {code} 00" if packet == "CONNACK" else f"e001 {code}"))
        self.rfile.read()
        return False


class OnlyMqtt311(Mqtt):
    """Hangs up on a CONNECT of MQTT 5."""

    def serve(self, request):
        return b"MQTT\x05" not in request[:10] and super().serve(request)
