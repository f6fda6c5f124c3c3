"""Stands in for `umqtt.simple`, which MicroPython for Linux lacks. It speaks MQTT 3.1.1, in packets below 128 bytes."""

import socket


def _texts(*texts):
    return b"".join(bytes([0, len(text)]) + text.encode() for text in texts)


class MQTTClient:
    def __init__(self, client_id, server, port, *, user, password, ssl):
        self._login, self._address, self._tls = _texts(client_id, user, password), (server, port), ssl

    def connect(self):
        plain = socket.socket()
        plain.connect(socket.getaddrinfo(*self._address)[0][-1])
        self._stream = self._tls.wrap_socket(plain, server_hostname=self._address[0])
        self._send(0x10, _texts("MQTT") + b"\x04\xc2\0\0" + self._login)
        assert self._stream.read(4) == b"\x20\x02\0\0", "the login was refused"

    def publish(self, topic, message, *, qos):
        self._send(0x30 + 2 * qos, _texts(topic) + b"\0\x01" + message.encode())
        assert self._stream.read(4) == b"\x40\x02\0\x01", "there was no PUBACK"

    def disconnect(self):
        self._send(0xE0, b"")

    def _send(self, kind, body):
        self._stream.write(bytes([kind, len(body)]) + body)
