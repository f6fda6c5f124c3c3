"""Tests what components write to their logs, and what they never write."""

import base64
import json
import os
import pty
import re
import secrets
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.device import Device
from tests.support.gateway import Gateway
from tidegate_wire.mqtt.packets import Puback
from tidegate_wire.records import RecordBatchBuilder

PARTS: tuple[str, ...] = ("core", "bridge", "edge")
DEBUG: dict[str, list[str]] = {name: ["--log-level", "debug"] for name in PARTS}


def traces_of(marker: bytes) -> set[str]:
    """How a payload could stand in a log."""
    encoded = base64.b64encode(marker).decode()
    return {marker.decode(), marker.hex(), encoded[4:-4], str(list(marker))[1:-1]}


@pytest.mark.slow
def test_no_part_logs_a_payload_at_any_level(tmp_path: Path) -> None:
    marker = b"secret-" + secrets.token_hex(12).encode()
    options = {**DEBUG, "bridge": [*DEBUG["bridge"], "--batch-bytes-max", "20000"]}
    with Gateway(tmp_path, options=options) as gateway:
        gateway.start("core", "edge")
        _publish(gateway, marker)
        gateway.start("bridge")
        _misbehave(gateway, marker)
        gateway.settled()
        assert any(marker in event.payload for event in gateway.read("events"))
        gateway.kill("core")
        _publish(gateway, marker)
        gateway.start("core")
        gateway.settled()
        for part in reversed(PARTS):
            gateway.stop(part)
        assert '"level": "debug"' in gateway.part("bridge").output()
        for part in PARTS:
            output = gateway.part(part).output()
            assert len(output) > 1_000, part
            assert [trace for trace in traces_of(marker) if trace in output] == [], part


def _publish(gateway: Gateway, marker: bytes) -> None:
    """What is taken, and what is too large: a loss at the uplink, or at the door once the edge knows the limit."""
    with Device(gateway.ports["edge"], "good") as device:
        device.connect()
        device.publish_acknowledged([marker, marker * 3])
        for packet_id, payload in ((8, secrets.token_bytes(30_000) + marker), (9, marker)):
            device.publish(payload, packet_id, dup=True)
            assert device.receive(Puback).packet_id == packet_id


def _misbehave(gateway: Gateway, marker: bytes) -> None:
    """Payloads in packets and requests that are refused, at every door."""
    for port in (gateway.ports["edge"], gateway.ports["bridge"]):
        for packet in (
            bytes([0x30, 2 + len(marker) + 1, 0, 1]) + b"#" + marker,  # a topic with a wildcard
            bytes([0x36, 5 + len(marker), 0, 1]) + b"t" + b"\0\1" + marker,  # QoS 3
            marker,
        ):
            device = Device(port, "bad")
            device.connect()
            device.send_bytes(packet)
            _until_closed(device)
    to_bridge = Device(gateway.ports["bridge"], "lost")
    to_bridge.connect()
    to_bridge.publish(marker, 1)
    _until_closed(to_bridge)
    for topic in ("tidegate/v1/x/batch", "tidegate/v1/x/hello", "tidegate/v1/x/presence"):
        device = Device(gateway.ports["bridge"], "x")
        device.connect()
        device.publish(marker, 1, topic=topic)
        assert device.receive(Puback).packet_id == 1
        device.drop()
    builder = RecordBatchBuilder()
    builder.append(0, b"key", marker)
    batch = bytearray(builder.build())
    batch[-1] ^= 1
    records = bytes(batch)
    body = struct.pack(">hhih", 0, 3, 7, 1) + b"x" + struct.pack(">hhii", -1, -1, 1_000, 1)
    body += struct.pack(">h", 6) + b"events" + struct.pack(">iii", 1, 0, len(records)) + records
    for frame in (struct.pack(">i", len(body)) + body, marker * 4):
        with socket.create_connection(("127.0.0.1", gateway.ports["core"]), timeout=10) as client:
            client.sendall(frame)
            client.shutdown(socket.SHUT_WR)
            client.recv(65_536)


def _until_closed(device: Device) -> None:
    with pytest.raises(ConnectionError):
        device.receive(Puback)
    device.drop()


@pytest.mark.slow
def test_every_line_of_a_log_in_a_file_is_one_json_object(tmp_path: Path) -> None:
    with Gateway(tmp_path, options=DEBUG) as gateway:
        gateway.start(*PARTS)
        _publish(gateway, b"payload")
        gateway.settled()
        for part in reversed(PARTS):
            gateway.stop(part)
        for part in PARTS:
            lines = [json.loads(line) for line in gateway.part(part).output().splitlines()]
            assert lines
            assert all({"event", "level", "timestamp"} <= line.keys() for line in lines), part


CONFIGURE = (
    "from tidegate_runtime.observability.logs import LogSettings, configure_logs\nimport logging, structlog, warnings\n"
)


def written(program: str, *, terminal: bool, env: dict[str, str] | None = None) -> str:
    """What a program writes to stderr, which is a terminal or a pipe."""
    environment = {name: value for name, value in os.environ.items() if name != "NO_COLOR"} | (env or {})
    command = [sys.executable, "-c", CONFIGURE + program]
    if not terminal:
        result = subprocess.run(command, capture_output=True, text=True, env=environment, check=True, timeout=60)
        return result.stderr
    screen, side = pty.openpty()
    try:
        process = subprocess.Popen(command, stderr=side, stdout=subprocess.DEVNULL, env=environment)
        os.close(side)
        received = bytearray()
        try:
            while data := os.read(screen, 65_536):
                received += data
        except OSError:  # Linux says so when the other side of a terminal is gone
            pass
        assert process.wait(60) == 0
    finally:
        os.close(screen)
    return received.decode()


SAY = "configure_logs(LogSettings()); structlog.get_logger().warning('something_happened', count=3)"


def test_a_terminal_gets_text_in_colour() -> None:
    text = written(SAY, terminal=True)
    assert "\x1b[" in text
    assert "something_happened" in text


def test_no_color_is_honoured() -> None:
    text = written(SAY, terminal=True, env={"NO_COLOR": "1"})
    assert "\x1b" not in text
    assert re.search(r"\[warning +\] something_happened +count=3", text)


@pytest.mark.slow
def test_an_empty_no_color_does_not_count() -> None:
    assert "\x1b[" in written(SAY, terminal=True, env={"NO_COLOR": ""})


@pytest.mark.slow
def test_json_can_be_had_on_a_terminal() -> None:
    program = SAY.replace("LogSettings()", "LogSettings(log_format='json')")
    assert json.loads(written(program, terminal=True))["count"] == 3


RAISE = """
configure_logs(LogSettings(log_format='{}'))
def handle(payload):
    raise ValueError('it is no good')
try:
    handle('the ' + 'payload')
except ValueError:
    structlog.get_logger().exception('failed')
    logging.getLogger('library').exception('failed there')
"""


@pytest.mark.slow
@pytest.mark.parametrize("log_format", ["console", "json"])
@pytest.mark.parametrize("terminal", [True, False])
def test_a_traceback_shows_code_and_no_values(log_format: str, *, terminal: bool) -> None:
    text = written(RAISE.format(log_format), terminal=terminal, env={"NO_COLOR": "1"})
    assert text.count("ValueError: it is no good") == 2
    assert "handle" in text
    assert "the payload" not in text


HOSTILE = "configure_logs(LogSettings(log_format='{}')); reason = 'a' + chr(27) + ']0;title' + chr(7) + chr(10) + 'b'\n"


@pytest.mark.slow
def test_names_from_peers_give_no_orders_to_a_terminal() -> None:
    program = HOSTILE.format("console") + "structlog.get_logger().warning('refused', reason=reason)"
    text = written(program, terminal=True, env={"NO_COLOR": "1"})
    assert "\x1b" not in text
    assert "\x07" not in text
    assert len(text.splitlines()) == 1
    program = HOSTILE.format("console") + "logging.getLogger('library').warning(reason)"
    assert "\x1b" not in written(program, terminal=True, env={"NO_COLOR": "1"})


def test_names_from_peers_make_no_lines_of_their_own_in_json() -> None:
    program = HOSTILE.format("json") + "structlog.get_logger().warning('refused', reason=reason)"
    (line,) = written(program, terminal=False).splitlines()
    assert json.loads(line)["reason"] == "a\x1b]0;title\x07\nb"


def test_warnings_and_libraries_write_json_too() -> None:
    program = "configure_logs(LogSettings()); warnings.warn('old'); logging.getLogger('asyncio').error('task failed')"
    lines = [json.loads(line) for line in written(program, terminal=False).splitlines()]
    assert [line["level"] for line in lines] == ["warning", "error"]
    assert lines[1]["event"] == "task failed"


@pytest.mark.slow
@pytest.mark.parametrize(("level", "count"), [("debug", 4), ("info", 3), ("warning", 2), ("error", 1)])
def test_a_level_leaves_out_what_is_less_important(level: str, count: int) -> None:
    calls = "; ".join(f"structlog.get_logger().{name}('said')" for name in ("debug", "info", "warning", "error"))
    program = f"configure_logs(LogSettings(log_level='{level}')); {calls}"
    assert len(written(program, terminal=False).splitlines()) == count
