"""A stream in memory that answers a follower as a Kafka leader does."""

from tidegate_runtime.kafka_client.fetch import Fetched
from tidegate_wire.errors import UnreachableError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import RecordBatchBuilder, read_records


class ModelStream:
    def __init__(self, chance, partitions=1):
        self.chance, self.tenure, self.failure_rate, self.fetched_bytes = chance, 0, 0, []
        self.starts, self.ends = [0] * partitions, [0] * partitions
        self.logs = [[] for _ in range(partitions)]
        """For each batch, the offset after it, its bytes, and its readable records."""

    def append(self, *values, partition=0, is_damaged=False):
        builder = RecordBatchBuilder()
        for value in values:
            builder.append(0, b"%d" % partition, value)
        batch = self.ends[partition].to_bytes(8) + bytes(builder.build())[8:]
        self.ends[partition] += len(values)
        stored = (batch[:-1] + b"!", []) if is_damaged else (batch, list(read_records(batch)))
        self.logs[partition].append((self.ends[partition], *stored))

    def expire(self, partition, batches):
        for _ in range(batches):
            self.starts[partition] = self.logs[partition].pop(0)[0]

    def restore(self, partition, batches):
        log = self.logs[partition] = self.logs[partition][:batches]
        self.ends[partition] = log[-1][0] if log else self.starts[partition]

    def records(self):
        return {record for log in self.logs for _, _, records in log for record in records}

    async def reach_leader(self, _stream, _partition):
        return self.tenure

    async def fetch(self, _stream, partition, offset):
        if self.chance.random() < self.failure_rate:
            raise UnreachableError("the leader is new")
        if not self.starts[partition] <= offset <= self.ends[partition]:
            return Fetched(error_code=ErrorCode.offset_out_of_range)
        batches = [batch for end, batch, _ in self.logs[partition] if end > offset]
        records = b"".join(batches[:1]) + b"".join(batches[1:])[: self.chance.randrange(300)]
        self.fetched_bytes.append(len(records))
        return Fetched(error_code=ErrorCode.none, high_watermark=self.ends[partition], records=records)

    async def earliest_offset(self, _stream, partition):
        return self.starts[partition]
