"""Runs a real edge, with devices that write MQTT packets to plain sockets."""

import socket
import ssl
import struct
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.support.waiting import wait_until

TIDEGATE = [sys.executable, "-m", "tidegate"]


def text(value: str) -> bytes:
    return struct.pack(">H", len(value)) + value.encode()


def packet(first: int, body: bytes) -> bytes:
    size, head = len(body), bytearray([first])
    while size > 127:
        head.append(size & 127 | 128)
        size >>= 7
    return bytes(head) + bytes([size]) + body


def receive(link: socket.socket, size: int) -> None:
    while size:
        data = link.recv(size)
        assert data, "the edge closed the connection"
        size -= len(data)


def connect(port: int, name: str, filters=(), tls: ssl.SSLContext | None = None) -> socket.socket:
    """Connect with a persistent session, and subscribe."""
    link = socket.create_connection(("127.0.0.1", port), 300)
    link = tls.wrap_socket(link, server_hostname="localhost") if tls else link
    subscribe = packet(0x82, b"\0\1" + b"".join(text(one) + b"\1" for one in filters)) if filters else b""
    link.sendall(packet(0x10, text("MQTT") + bytes([4, 0, 14, 16]) + text(name)) + subscribe)
    receive(link, 4 + (4 + len(filters) if filters else 0))
    return link


def publish(link: socket.socket, messages, first_byte: int = 0x32) -> None:
    for start in range(0, len(messages), 1000):
        some = list(enumerate(messages[start : start + 1000], start))
        ids = (struct.pack(">H", number % 65_535 + 1) for number, _ in some)
        link.sendall(b"".join(packet(first_byte, text(topic) + next(ids) + data) for _, (topic, data) in some))
        receive(link, 4 * len(some))


@contextmanager
def running(directory: Path, component: str, *options: str):
    (ready := directory / f"{component}.ready").unlink(missing_ok=True)
    command = [*TIDEGATE, component, *options, f"--ready-file={ready}"]
    with (
        (directory / f"{component}.log").open("a") as log,
        subprocess.Popen(command, cwd=directory, stderr=log) as process,
    ):
        try:
            wait_until(
                lambda: ready.exists() or process.poll() is not None, 600, f"the {component} is ready", every_s=0.1
            )
            assert process.poll() is None, Path(log.name).read_text()[-2000:]
            yield process
        finally:
            process.terminate()
