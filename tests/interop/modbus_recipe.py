"""Runs the recipe for Modbus as printed: `make site-programs`. The first run builds Telegraf with Go, into build/."""

import socketserver
import struct
import threading
from contextlib import contextmanager

import pytest

from tests.interop.telegraf_to_sql import DEADLINE_S, gateway_with_sink, printed_rows, telegraf, wait_for_rows
from tests.support.markdown import manual, programs_of
from tests.support.postgres import query
from tests.support.waiting import wait_until

RECIPE = manual("data/modbus")
FOR_TELEGRAF, FOR_EDGE = programs_of(RECIPE, "toml")
TIMES = """
    SELECT 1000 * extract(epoch FROM v.event_time) IN (SELECT (json->>'timestamp')::numeric FROM readings)
    FROM readings_fields AS v
"""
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


@contextmanager
def polled_boiler(directory, *edge_options):
    """The recipe's Telegraf, which polls ten times as often as printed."""
    with boiler() as device, gateway_with_sink(directory, *edge_options) as (gateway, dsn):
        config = FOR_TELEGRAF.replace("192.168.1.50:502", f"127.0.0.1:{device.server_address[1]}")
        with telegraf(config.replace('interval = "10s"', 'interval = "1s"'), gateway) as agent:
            yield device, agent, dsn


def test_polls_reach_sql_without_any_settings(tmp_path):
    (statement,), (printed,) = programs_of(RECIPE, "sql"), programs_of(RECIPE, "text")
    with polled_boiler(tmp_path) as (_, agent, dsn):
        rows = wait_for_rows(dsn, statement, 2, agent)
        times = query(dsn, TIMES)
    assert [[topic, field, f"{value:g}"] for topic, field, value in rows] == printed_rows(printed)
    assert {is_time_of_poll for (is_time_of_poll,) in times} == {True}


def test_with_a_deadband_only_changes_reach_sql(tmp_path):
    (tmp_path / "edge.toml").write_text(FOR_EDGE)
    with polled_boiler(tmp_path, "--config", str(tmp_path / "edge.toml")) as (device, agent, dsn):
        for tenths in (713, 715, -45):
            device.tenths, polls = tenths, device.polls + 3
            wait_until(lambda n=polls: device.polls >= n or not agent.running(), DEADLINE_S, "Telegraf polls")
        statement = "SELECT stream, value FROM readings_fields WHERE field LIKE '%celsius' ORDER BY event_time"
        rows = wait_for_rows(dsn, statement, 2, agent)
    assert rows == [("modbus", pytest.approx(71.3)), ("modbus", pytest.approx(-4.5))]
