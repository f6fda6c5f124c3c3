"""A bridge spreads a sink's hourly request over time, and passes on a monitor's watch at once."""

import asyncio
import time
from random import Random

import pytest

from tests.support.waiting import until
from tidegate.watermarks.report_requests import PeriodRequests
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.status.edge_reports import EdgeReports
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_wire.uplink.bridge_report import BridgeProcess
from tidegate_wire.uplink.status_report import WATCHES_STREAM, StatusReport, Watch


@pytest.mark.slow
async def test_each_own_site_is_called_once_and_a_monitor_does_not_wait(stage):
    chance, calls, sites = Random(1).random, [], [f"site-{number:03}" for number in range(400)]
    client = KafkaClient([await stage.core()], request_timeout_ms=10_000, chance=chance)

    def called(edge, _call):
        calls.append((edge, time.monotonic()))

    reports = EdgeReports(client, called, process=BridgeProcess("a", 1), chance=chance)
    requests, asked, monitored = PeriodRequests(3600), sites[:160], sites[160:]
    for site in sites:
        reports.roster.note(StatusReport(edge=site, online=True, watched=False), 0)
    for site in (*asked, "elsewhere"):
        requests.note(site, StatusReport(edge=site, online=True), 0)
    (hourly,) = requests.due(dict.fromkeys([*asked, "elsewhere"]), time.time())
    running = asyncio.create_task(reports.run())
    try:
        await until(lambda: reports.has_read)
        watches = {"sink": hourly.encode(), "other sink": hourly.encode(), "monitor": Watch(edges=monitored).encode()}
        await CompactedWriter(client, WATCHES_STREAM, chance=chance).write(watches)
        await until(lambda: len(calls) >= len(sites))
    finally:
        await cancel_and_wait([running])
        await client.close()
    order = [edge for edge, _ in calls]
    assert (sorted(order[:240]), order[240:]) == (monitored, asked)
    assert calls[-1][1] - calls[240][1] > 1
