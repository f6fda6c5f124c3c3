"""From an edge's deadband, through its status reports, to the time for which a value holds in PostgreSQL."""

import json
import time
from contextlib import contextmanager, nullcontext

import pytest

from tests.sinks.rig import DEADLINE_S
from tests.support.commits import V0_6_0, parts_of
from tests.support.device import Device
from tests.support.ports import free_ports
from tests.support.postgres import query, row_count
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate_devtools.local import topology

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

STREAMS = {
    "timed": 'deadband = { n = 1 }\ninterval_s_max = "6h"',
    "open": "compare_all_except = ['time']",
    "paced": "interval_s_min = 0.001",
    "plain": "",
}
HELD = """
    SELECT topic, array_agg(extract(epoch FROM held_until - event_time)::float8 / 3600 ORDER BY event_time)
    FROM readings_periods WHERE field = 'n' GROUP BY 1
"""


def test_values_hold_as_the_edge_has_filtered_them_also_in_a_backlog_and_at_an_edge_of_0_6_0(core, dsn, tmp_path):
    port, bridge, nowhere = free_ports(3)
    start_s = round(time.time()) - 20 * 86_400

    @contextmanager
    def edge(uplink, streams, version=None):
        config = tmp_path / "edge.toml"
        tables = (f'[[streams]]\nname = "{name}"\ntopics = ["{name}"]\n{text}\n' for name, text in streams.items())
        config.write_text("".join(tables))
        words = topology.edge("farm", f"127.0.0.1:{port}", f"127.0.0.1:{uplink}", tmp_path / "farm")
        with parts_of(version.python_path()) if version else nullcontext():
            part = TidegatePart([*words, "--config", str(config)], tmp_path, name="edge")
        with part:
            part.wait_ready()
            yield

    def publish(day):
        """Send a value to each stream, and repeat it where a deadband leaves that out."""
        (device := Device(port, "probe")).connect(clean_start=True)
        for name in STREAMS:
            payload = json.dumps({"time": start_s + day * 86_400, "n": 10 * day}).encode()
            device.publish_acknowledged([payload] * (2 if day == 0 and name in {"timed", "open"} else 1), topic=name)
        device.drop()

    def wait_for(expected):
        def found():
            return dict(query(dsn, HELD)) if row_count(dsn, "readings_complete") else {}

        wait_until(lambda: found() == expected, DEADLINE_S, f"the values hold for {expected}")

    with (
        TidegatePart(topology.bridge(f"127.0.0.1:{bridge}", core.address), tmp_path, name="bridge"),
        TidegatePart(["sink", "postgres", "--core", core.address, "--dsn", dsn], tmp_path, name="sink"),
    ):
        with edge(bridge, STREAMS, V0_6_0):
            publish(0)
            wait_until(lambda: row_count(dsn) == 4, DEADLINE_S, "the first events arrive")
        wait_for({"timed": [24], "open": [24], "paced": [2], "plain": [2]})
        with edge(bridge, STREAMS):
            publish(2)
            wait_until(lambda: row_count(dsn) == 8, DEADLINE_S, "the events arrive")
        wait_for({"timed": [24, 7], "open": [24, 24], "paced": [2, 2], "plain": [2, 2]})
        with edge(nowhere, STREAMS):
            publish(4)
        with edge(bridge, dict.fromkeys(STREAMS, "")):
            publish(6)
            wait_until(lambda: row_count(dsn) == 16, DEADLINE_S, "the backlog arrives")
        wait_for({"timed": [24, 7, 7, 2], "open": [24, 24, 24, 2], "paced": [2] * 4, "plain": [2] * 4})
