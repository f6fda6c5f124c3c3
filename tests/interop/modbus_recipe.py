"""Runs the recipe for Modbus as printed: `make site-programs`. The first run builds Telegraf with Go, into build/."""

import json
import socketserver
import struct
import threading
from contextlib import contextmanager

import pytest

from tests.interop.site_programs import telegraf_with
from tests.support.gateway import Gateway, Wiring
from tests.support.markdown import manual, programs_of
from tests.support.processes import Process, wait_until

RECIPE = manual("data/recipes", "Read Modbus devices with Telegraf")
DEADLINE_S = 120
READ_HOLDING_REGISTERS = 3

pytestmark = pytest.mark.timeout(1800)


class Boiler(socketserver.StreamRequestHandler):
    """A Modbus TCP device with four holding registers."""

    def handle(self):
        while request := self.rfile.read(12):
            transaction, _, _, unit, function, address, count = struct.unpack(">HHHBBHH", request)
            assert function == READ_HOLDING_REGISTERS
            data = struct.pack(">h2xf", self.server.tenths, 1.5)[2 * address : 2 * (address + count)]
            self.wfile.write(struct.pack(">HHHBBB", transaction, 0, 3 + len(data), unit, function, len(data)) + data)
            self.server.polls += address == 0


@contextmanager
def boiler():
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Boiler) as server:
        server.tenths, server.polls = 713, 0
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.shutdown()


def test_changes_of_a_modbus_device_reach_the_core(tmp_path):
    telegraf = telegraf_with("modbus", "inputs.modbus", "outputs.mqtt", "serializers.json")
    for_telegraf, for_edge = programs_of(RECIPE, "toml")
    (tmp_path / "edge.toml").write_text(for_edge)
    wiring = Wiring(options={"edge": ["--config", str(tmp_path / "edge.toml")]})
    with boiler() as device, Gateway(tmp_path, wiring) as gateway:
        gateway.start("core", "bridge", "edge")
        for_telegraf = for_telegraf.replace("192.168.1.50:502", f"127.0.0.1:{device.server_address[1]}")
        (tmp_path / "telegraf.conf").write_text(for_telegraf.replace("127.0.0.1:1883", gateway.address("edge")))
        with Process([str(telegraf), "--config", str(tmp_path / "telegraf.conf")], tmp_path / "telegraf.log") as agent:
            for tenths in (713, 715, -45):
                device.tenths, polls = tenths, device.polls + 3
                wait_until(lambda n=polls: device.polls >= n or not agent.running(), DEADLINE_S, "Telegraf polls")
                assert agent.running(), agent.output()
            wait_until(lambda: len(gateway.read("modbus")) >= 2, DEADLINE_S, "the readings are in the core")
            events = gateway.read("modbus")
    assert [event.json()["fields"]["celsius"] for event in events] == pytest.approx([71.3, -4.5])
    assert {(event.device, event.client_id) for event in events} == {("boiler", "telegraf")}
    assert all(event.event_time_ms == event.json()["timestamp"] for event in events)
    (printed,) = map(json.loads, programs_of(RECIPE, "json"))
    assert events[0].json() | {"timestamp": 0} == printed | {"timestamp": 0}
