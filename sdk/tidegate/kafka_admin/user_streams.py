"""Tells the users' streams of events from Tidegate's own streams, and from the topics of other applications."""

import re
from contextlib import suppress
from typing import Final

from tidegate.kafka_admin import streams
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.ownership import read_ownerships
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.kafka.stream_records import STREAMS_STREAM
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.status_report import StatusReport

DEFAULT_STREAM: Final = "events"
"""The default of an edge's `default_stream`."""

REPORTS_READ_MAX: Final = 2 * SITES_MAX
"""How many of the newest records are searched for the names of streams: a report and a last will for each site."""

_STREAM_NAME: Final = re.compile(rb'"name":"([\w.-]+)","stored"')


class UserStreams:
    """Finds the users' streams in one cluster. It remembers the status reports that it has read."""

    def __init__(self, admin: KafkaAdmin) -> None:
        self._admin = admin
        self._reported: set[str] = set()
        self._reports = StreamTail(admin, EDGES_STREAM, newest_max=REPORTS_READ_MAX)

    async def find(self) -> set[str]:
        """Return the users' streams that exist, and that this client may see.

        On the built-in core, a compacted topic may hold an application's state, such as the passwords of Kafka Connect.
        Such a topic counts only if an edge has reported it. On another cluster, any topic may belong to another
        application, so only the default stream and the gateway's own count. A client that can't read which those are,
        because its ACLs or the bridges are from an earlier version, goes by the reports there too.

        Raises:
            CoreUnreachable: the cluster does not answer.
        """
        admin = self._admin
        topics = (await admin.describe_cluster()).topics
        names = {name for name in topics if not name.startswith(OWN_PREFIXES)}
        doubtful = names - {DEFAULT_STREAM}
        if doubtful and await admin.is_built_in_core():
            doubtful = await streams.only_compacted(admin, sorted(doubtful))
        elif doubtful and STREAMS_STREAM in topics:
            with suppress(RequestRefused):
                ownerships = await read_ownerships(admin, doubtful)
                return (names - doubtful) | {name for name, one in ownerships.items() if one.is_written}
        if doubtful and EDGES_STREAM in topics:
            with suppress(RequestRefused):  # this client may not read the reports
                await self.reported(topics[EDGES_STREAM])
        return names - (doubtful - self._reported)

    async def reported(self, reports: TopicInfo) -> set[str]:
        """Read the new records of the stream of status reports, and return all streams that edges have named.

        Raises:
            CoreUnreachable: the reports have no leader.
            RequestRefused: this client may not read them.
        """
        newest: dict[bytes | None, bytes] = {}
        try:
            async for record in self._reports.read_on(reports):
                # An edge's last will names no streams, so it must not replace the report before it.
                if record.value and b'"stored"' in record.value:
                    newest[record.key] = record.value
        finally:  # the next read continues after these records
            for value in filter(self._may_name_more, newest.values()):
                with suppress(UplinkMessageError):
                    self._reported |= {stream.name for stream in StatusReport.decode(value, with_devices=False).streams}
        return set(self._reported)

    def _may_name_more(self, report: bytes) -> bool:
        """Most sites of a fleet have the same streams, so their reports need not be decoded."""
        names = _STREAM_NAME.findall(report)
        return len(names) < report.count(b'"stored"') or not self._reported.issuperset(map(bytes.decode, names))
