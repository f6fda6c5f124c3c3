"""Removes the status report of a bridge that was taken out of service."""

from collections.abc import Mapping, Sequence

from tidegate import Consumer
from tidegate.kafka_admin import KafkaAdmin
from tidegate.site_state import BridgeRecord, LastReports
from tidegate_admin.observe.state.poller import wall_ms
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.event import BRIDGES_STREAM


async def read_bridges(
    core: str, login: Login | None
) -> tuple[Mapping[str, BridgeRecord], Mapping[str, StreamPartition]]:
    """Return each bridge's last report, and the partition that has it."""
    reports, partitions = LastReports(), {}
    async with Consumer(BRIDGES_STREAM, core=core, until_end=True, wait_for_streams=True, login=login) as consumer:
        async for event in consumer:
            reports.add_bridge(event)
            partitions[event.device] = StreamPartition(BRIDGES_STREAM, event.partition)
    return reports.bridges(), partitions


async def forget_bridges(admin: KafkaAdmin, names: Sequence[str], *, core: str, login: Login | None) -> None:
    """Write a tombstone for each bridge. Monitors then forget it, and edges no longer fail over to it.

    Raises:
        ConfigError: no such bridge has reported.
        RefusedError: a bridge is still running, or the login may not write the stream.
    """
    now_ms = wall_ms()
    bridges, partitions = await read_bridges(core, login)
    for name in names:
        if name not in bridges or name not in partitions:
            raise ConfigError(f"no bridge named {name} has reported", hint="`tidegate version --all` lists the bridges")
        if bridges[name].is_running(now_ms):
            raise RefusedError(f"bridge {name} is still running", hint="stop it first, or wait 15 s if it has crashed")
    for name in names:
        batch = RecordBatchBuilder()
        batch.append(wall_ms(), name.encode(), None)
        await admin.produce_batch(partitions[name], batch.build(), timeout_ms=10_000)
