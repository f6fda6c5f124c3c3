"""Raw TLS clients for the listeners of a secured gateway."""

import socket
import ssl
from contextlib import suppress

from tests.support.site import DEADLINE_S
from tidegate_runtime.address import Address

CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"
ACCEPTED = b"\x20\x02\x00\x00"
API_VERSIONS = b"\0\0\0\x0a\0\x12\0\0\0\0\0\1\xff\xff"


def connect(address, identity):
    at = Address.parse(address)
    with socket.create_connection((at.host, at.port), DEADLINE_S) as plain:
        return identity.client_context().wrap_socket(plain, server_hostname=at.host)


def answer(connection, question=b""):
    with suppress(ssl.SSLError, ConnectionError):
        connection.sendall(question)
        return connection.recv(65_536)
    return b""


def heard(address, identity, question):
    with connect(address, identity) as connection:
        return answer(connection, question)
