"""Finds the version that each node, bridge and edge runs.

Core nodes are asked directly. Bridges and edges give their version in their status reports.
"""

import asyncio
import time
from typing import Final, NamedTuple

from tidegate import Consumer
from tidegate.kafka_admin import KafkaAdmin
from tidegate.site_state import LastReports, SiteState
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import TidegateError, UnreachableError
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM

NODE_SETTING: Final = "tidegate.version"
UNKNOWN: Final = "unknown"


class Running(NamedTuple):
    """Holds a component's version and state."""

    part: str
    name: str
    version: str
    state: str


async def find_versions(admin: KafkaAdmin, *, core: str, login: Login | None) -> list[Running]:
    """Return the nodes, then the bridges, then the edges.

    Raises:
        TidegateError: the cluster does not answer, or the status reports may not be read.
    """
    cluster = await admin.describe_cluster()
    found = await asyncio.gather(*(_ask_node(admin, node) for node in sorted({*cluster.nodes, *cluster.missing_nodes})))
    reports, now_ms = LastReports(), time.time_ns() // 1_000_000
    takers = {BRIDGES_STREAM: reports.add_bridge, EDGES_STREAM: reports.add_edge}
    # The streams are asked for even if the cluster lists neither: it hides those that the client may not read.
    async with Consumer(*takers, core=core, until_end=True, wait_for_streams=True, login=login) as consumer:
        async for event in consumer:
            takers[event.stream](event)
    for name, bridge in sorted(reports.bridges().items()):
        gone = SiteState.SILENT if bridge.report.online else SiteState.OFFLINE
        state = SiteState.ONLINE if bridge.is_running(now_ms) else gone
        found.append(Running("bridge", name, _version(bridge.report.software), state))
    sites = reports.sites(now_ms).values()
    return [*found, *(Running("edge", site.name, _version(site.software), site.state) for site in sites)]


async def _ask_node(admin: KafkaAdmin, node: int) -> Running:
    try:
        settings = await admin.describe_settings(node, NODE_SETTING)
    except TidegateError as error:
        state = "silent" if isinstance(error, UnreachableError) else f"online; {error}"
        return Running("node", str(node), UNKNOWN, state)
    return Running("node", str(node), settings.get(NODE_SETTING, UNKNOWN), "online")


def _version(software: str) -> str:
    return software.rpartition(" ")[2] or UNKNOWN
