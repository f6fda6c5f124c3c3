"""Setting a retention ends the wait for sinks, so the command asks first if that deletes what a sink holds."""

import asyncio
import time

import pytest

from tests.sinks.rig import create_stream, running_core
from tidegate.kafka_admin import KafkaAdmin
from tidegate.sink_report import SinkReport
from tidegate_admin.cluster import sink_groups, streams

DAY_MS = 86_400_000


@pytest.mark.slow
def test_a_retention_that_a_sink_has_overrun_is_a_risk(tmp_path):
    async def risks(days):
        async with KafkaAdmin(core.address) as admin:
            await sink_groups.hold(admin, "copy", SinkReport(sink="mqtt", time_ms=1, holds=True, streams=("events",)))
            return (await streams.plan_alteration(admin, "events", None, {"retention.ms": str(days * DAY_MS)})).risks

    with running_core(tmp_path) as core:
        create_stream(core, "events").produce("events", 3, partitions=1, time_ms=int(1000 * time.time()) - 10 * DAY_MS)
        assert not asyncio.run(risks(30))
        (risk,) = asyncio.run(risks(7))
        assert "events that group copy has not copied" in risk
