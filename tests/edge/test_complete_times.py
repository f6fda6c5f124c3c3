"""The event log says up to which time it has no events left to deliver."""

import asyncio
import time

from tests.edge.support import open_log
from tidegate_edge.event_log.event import Event


async def test_an_event_holds_the_time_back_before_and_after_it_is_committed(tmp_path):
    async with open_log(tmp_path, "events", "alarms") as log:
        received_ms = time.time_ns() // 1_000_000 - 5000
        appending = asyncio.create_task(log.append([Event("alarms", "d", "t", 1, received_ms, b"x", 0, None)]))
        await asyncio.sleep(0)
        assert (await log.complete_times_ms())[0] == received_ms
        await appending
        stored_ms, oldest_ms = await log.complete_times_ms()
        assert stored_ms >= received_ms + 5000
        assert oldest_ms == {"alarms": received_ms}
