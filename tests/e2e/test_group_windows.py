"""Two instances of a service close time windows through a site's outage, with the edges' default reports."""

import asyncio
import itertools
import time
from collections import defaultdict
from contextlib import ExitStack

import pytest

from tests.support.device import Device
from tests.support.ports import free_ports
from tests.support.processes import TidegatePart
from tests.support.relay import Relay
from tests.support.waiting import until
from tidegate import Consumer
from tidegate.watermarks import report_requests
from tidegate_devtools.local import topology
from tidegate_runtime.backoff import Backoff

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

STREAMS = ("events", "doors")
SETTINGS = """
reconnect_delay_s_max = 0.5
default_partition_by = "device"
streams = [{ name = "doors", topics = ["door"], interval_s_min = 2 }]
"""


class Instance:
    """Collects each site's events in windows of a second."""

    def __init__(self, core):
        self.consumer = Consumer(
            *STREAMS, core=core, group="windows", completeness=True, auto_commit=True, wait_for_streams=True
        )
        self.complete_s, self.closed = {}, set()

    async def run(self):
        windows, closed_s = defaultdict(set), {}
        async with self.consumer as consumer:
            async for events in consumer.batches(5, yield_empty=True):
                for event in events:
                    at_s = event.receive_time.timestamp()
                    assert at_s >= closed_s.get((event.edge, (event.stream, event.partition)), 0), event
                    windows[event.edge, int(at_s) + 1].add(event.id)
                times, partitions = await consumer.complete_up_to(), consumer.next_offsets
                self.complete_s = {site: at.timestamp() for site, at in times.items() if at}
                closed_s = {(site, one): at_s for site, at_s in self.complete_s.items() for one in partitions}
                for key in [key for key in windows if key[1] <= self.complete_s.get(key[0], 0)]:
                    self.closed |= windows.pop(key)


async def test_two_instances_close_every_window_whole_through_an_outage_and_a_rebalance(tmp_path, monkeypatch):
    monkeypatch.setattr(report_requests, "FRESH_S", 1)
    monkeypatch.setattr(report_requests, "RETRY_S", Backoff(first=1, longest=1))
    core_port, bridge_port, *ports = free_ports(4)
    core, sites, numbers = f"127.0.0.1:{core_port}", dict(zip(("oslo", "lima"), ports, strict=True)), itertools.count()
    (config := tmp_path / "edge.toml").write_text(SETTINGS)

    def publish():
        """Return the end of the last window. A door's second event is held, so the next door's first overtakes it."""
        for port, number in itertools.product(ports, range(8)):
            with Device(port, f"device-{number}") as device:
                device.connect()
                for topic in ("door", "door", "celsius"):
                    device.publish_acknowledged([b"%d" % next(numbers)], topic=topic)
        return int(time.time()) + 1

    def complete_s(site, *instances):
        return [one.complete_s.get(site, 0) for one in instances]

    with ExitStack() as stack:
        link = stack.enter_context(Relay(bridge_port))
        commands = {
            "core": [*topology.core_node(1, core, tmp_path / "core"), "--group-initial-delay-ms", "0"],
            "bridge": topology.bridge(f"127.0.0.1:{bridge_port}", core),
        }
        for site, uplink in (("oslo", bridge_port), ("lima", link.port)):
            addresses = f"127.0.0.1:{sites[site]}", f"127.0.0.1:{uplink}"
            commands[site] = topology.edge(site, *addresses, tmp_path / site, "--config", str(config))
        for part in [stack.enter_context(TidegatePart(words, tmp_path, name=name)) for name, words in commands.items()]:
            part.wait_ready()

        both = first, second = Instance(core), Instance(core)
        async with asyncio.TaskGroup() as tasks:
            runs = [tasks.create_task(one.run()) for one in both]
            await asyncio.to_thread(publish)
            await until(
                lambda: all(len(one.consumer.next_offsets) == 4 and one.complete_s.get("lima") for one in both),
                timeout_s=120,
            )

            link.cut()
            cut_s, end_s = time.time(), await asyncio.to_thread(publish)
            await until(lambda: min(complete_s("oslo", *both)) >= end_s, timeout_s=120)
            assert max(complete_s("lima", *both)) <= cut_s
            link.mend()
            await until(lambda: min(complete_s("lima", *both)) >= end_s, timeout_s=120)

            second.consumer.stop()
            await runs[1]
            end_s = await asyncio.to_thread(publish)
            await until(lambda: len(first.consumer.next_offsets) == 8, timeout_s=120)
            end_s = max(end_s, time.time())
            await until(lambda: all(first.complete_s.get(site, 0) >= end_s for site in sites), timeout_s=120)
            first.consumer.stop()

        async with Consumer(*STREAMS, core=core, until_end=True) as consumer:
            stored = [event async for event in consumer]
    assert sum(event.stream == "events" for event in stored) == 3 * 2 * 8
    assert first.closed | second.closed == {event.id for event in stored}
    assert second.closed - first.closed
