"""Reads one of Tidegate's own streams with the admin client, and continues where the last read has ended."""

from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.jumps import read_bounds, read_spans
from tidegate_runtime.kafka_client.fetch import Fetched
from tidegate_runtime.kafka_client.follower import StreamFollower
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_values.event import StreamPartition
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.offset_jumps import offset_before
from tidegate_wire.records import Record

_FETCH_BYTES_MAX: Final = 1024 * 1024


class StreamTail:
    """Follows a stream. After a rollback, it yields the stream's records from the beginning again."""

    def __init__(
        self,
        admin: KafkaAdmin,
        stream: str,
        *,
        newest_max: int | None = None,
        on_restart: Callable[[], None] = lambda: None,
    ) -> None:
        """With `newest_max`, a read skips all but that many of each partition's newest records.

        `on_restart` is called after a rollback, before the stream is read again.
        """
        self._admin, self._follower, self._newest_max = admin, StreamFollower(stream, on_restart), newest_max

    async def read_on(self, topic: TopicInfo | None = None) -> AsyncIterator[Record]:
        """Yield the unread records. There are none if this client does not see the stream.

        A caller that has just described the cluster saves a request by passing the stream's `topic`.

        Raises:
            CoreUnreachable, RequestRefused: the stream has no leader, or this client may not read it.
        """
        admin, stream = self._admin, self._follower.stream
        if (topic := topic or (await admin.describe_cluster()).topics.get(stream)) is None:
            return
        partitions = [StreamPartition(stream, one.partition) for one in topic.partitions]
        if self._newest_max is None:
            starts, ends = await read_bounds(admin, partitions)
        else:
            starts, ends, jumps = await read_spans(admin, partitions)
            starts = {one: max(starts[one], offset_before(jumps[one], ends[one], self._newest_max)) for one in starts}
        if not all(one in starts and one in ends for one in partitions):
            raise CoreUnreachable(f"{stream} has no leader")
        spans = {one.partition: range(min(starts[one], ends[one]), ends[one]) for one in partitions}
        async for read in self._follower.read_on(_BoundedSource(admin, topic, spans), list(spans)):
            for record in read.records:
                yield record


@dataclass(frozen=True, slots=True)
class _BoundedSource:
    """Fetches only between the offsets that the leaders have listed. A new leader lists none while it lags."""

    admin: KafkaAdmin
    topic: TopicInfo
    spans: Mapping[int, range]

    async def reach_leader(self, _stream: str, partition: int) -> object:
        described = self.topic.partitions[partition]
        return described.leader, described.leader_epoch, self.admin.reconnects

    async def fetch(self, stream: str, partition: int, offset: Offset) -> Fetched:
        end = Offset(self.spans[partition].stop)
        if offset not in self.spans[partition]:
            code = ErrorCode.none if offset == end else ErrorCode.offset_out_of_range
            return Fetched(error_code=code, high_watermark=end)
        batches = await self.admin.fetch_batches(StreamPartition(stream, partition), offset, _FETCH_BYTES_MAX)
        if not batches:
            raise CoreUnreachable(f"{stream} has a new leader")
        return Fetched(error_code=ErrorCode.none, high_watermark=end, records=batches)

    async def earliest_offset(self, _stream: str, partition: int) -> Offset:
        return Offset(self.spans[partition].start)
