"""Runs the recipe for OPC UA as printed: `make site-programs`.

The first run builds Telegraf with Go and installs asyncua, both into build/.
"""

import json
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.interop.site_programs import installed
from tests.interop.telegraf_to_sql import DEADLINE_S, gateway_with_sink, printed_rows, telegraf, wait_for_rows
from tests.support.markdown import manual, programs_of
from tests.support.ports import free_port
from tests.support.postgres import query
from tests.support.processes import Process, accepts_connections
from tests.support.waiting import wait_until

ASYNCUA = "asyncua==2.1.0"
RECIPE = manual("data/opc-ua")

pytestmark = pytest.mark.timeout(1800)


def now_ms():
    return time.time_ns() // 1_000_000


def change(directory, node, value, status, time_ms):
    with (directory / "changes").open("a") as changes:
        changes.write(json.dumps([node, value, status, time_ms]) + "\n")


@contextmanager
def oven(directory):
    """Yields the port of the OPC UA server."""
    install = [sys.executable, "-m", "uv", "pip", "install", "--python", sys.executable, "--compile-bytecode", ASYNCUA]
    home = installed(ASYNCUA, lambda home: subprocess.check_call([*install, "--target", home]))
    port = free_port()
    command = [sys.executable, str(Path(__file__).with_name("opcua_server.py")), str(port), str(directory)]
    with Process(command, directory / "opcua.log", {"PYTHONPATH": str(home)}) as server:
        wait_until(lambda: accepts_connections(port) or not server.running(), DEADLINE_S, "the OPC UA server listens")
        assert server.running(), server.output()
        yield port


def test_readings_reach_sql_with_their_names_source_times_and_status(tmp_path):
    (config,), (statement,), (printed,) = (programs_of(RECIPE, language) for language in ("toml", "sql", "text"))
    hour_ago_ms = now_ms() - 3_600_000
    change(tmp_path, "Oven.Celsius", 181.5, "Good", hour_ago_ms)
    change(tmp_path, "Oven.Rpm", 1462, "Good", hour_ago_ms + 1000)
    with oven(tmp_path) as port, gateway_with_sink(tmp_path) as (gateway, dsn):
        config = config.replace("192.168.1.60:4840", f"127.0.0.1:{port}").replace("/var/lib/telegraf", str(tmp_path))
        with telegraf(config, gateway) as agent:
            wait_for_rows(dsn, statement, 2, agent)
            change(tmp_path, "Oven.Celsius", -999.0, "BadSensorFailure", failed_ms := now_ms())
            wait_for_rows(dsn, statement, 3, agent)
            change(tmp_path, "Oven.Celsius", 182.5, "Good", repaired_ms := now_ms())
            rows = wait_for_rows(dsn, statement, 4, agent)
        codes = query(dsn, "SELECT json->'fields'->>'Quality' FROM readings ORDER BY sequence")
    cells = [[topic, field, "" if value is None else f"{value:g}", quality] for _, topic, field, value, quality in rows]
    assert cells == [row[1:] for row in printed_rows(printed)]
    celsius_ms, rpm_ms, bad_ms, good_ms = (round(1000 * row[0].timestamp()) for row in rows)
    assert (celsius_ms, rpm_ms, good_ms) == (hour_ago_ms, hour_ago_ms + 1000, repaired_ms)
    assert failed_ms <= bad_ms <= repaired_ms
    assert "BadSensorFailure (0x808C0000)" in codes[2][0]
