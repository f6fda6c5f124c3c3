"""Reads `tidegate.alarms.state`, which the active instance and an operator's commands both write."""

from collections.abc import Mapping
from typing import Final

from tidegate.alarms import ALARMS_STATE_STREAM
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_alarms.cluster import wall_ms
from tidegate_alarms.mutes import MuteTable

SNAPSHOT_KEY: Final = "snapshot"
"""The key of the record that lists the parts of the current snapshot. It is written after them."""
OUTBOX_PREFIX: Final = "outbox/"
TIME_ZONE_KEY: Final = "time_zone"
"""The service stores its setting, so that a command needs no access to the file of rules."""


class StoredState:
    """The last value of each key."""

    def __init__(self, admin: KafkaAdmin) -> None:
        self.values: dict[str, bytes] = {}
        self.table = MuteTable()
        self._admin, self._tail = admin, StreamTail(admin, ALARMS_STATE_STREAM, on_restart=self._forget)

    async def read_on(self) -> None:
        """Read all that was stored before the call. Raises `TidegateError`, also if the stream is missing."""
        await try_again(self._read)

    async def _read(self) -> None:
        if (topic := (await self._admin.describe_cluster()).topics.get(ALARMS_STATE_STREAM)) is None:
            raise CoreUnreachable(f"{ALARMS_STATE_STREAM} is missing, or has no leader")
        async for record in self._tail.read_on(topic):
            key = (record.key or b"").decode(errors="replace")
            self.table.take(key, record.value, wall_ms())
            if record.value:
                self.values[key] = record.value
            else:
                self.values.pop(key, None)

    def _forget(self) -> None:
        self.values, self.table = {}, MuteTable()


def whole_in(values: Mapping[str, bytes], key: str) -> bytes | None:
    """Join the parts that a key lists."""
    keys = values.get(key, b"").decode(errors="replace").split()
    return b"".join(values.get(one, b"") for one in keys) if keys else None
