"""Encodes and decodes the handshake, batches and acknowledgements between edge and bridge. No I/O.

All messages but `Batch` are JSON objects, so that `mosquitto_sub -t 'tidegate/v1/#'` shows them readably. Unknown keys
are ignored, so that an older version understands a newer one.
"""

import struct
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from json.encoder import encode_basestring
from typing import Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, strings, to_json
from tidegate_wire.uplink.receipts import ReceiptAnswer, StreamReceipts, read_receipts, read_verdicts
from tidegate_wire.uplink.resumption import Behind, StreamLog, read_behind, read_logs

PROTOCOL_VERSION: Final = 1

DIRECT: Final = ("tidegate", "bridge")
"""A user property in the CONNACK of a bridge with TLS. It shows that no other broker is in between."""

DUPLICATE_ID_MS: Final = 300_000
"""A duplicate edge id is reported for this long after the two edges last disconnected each other."""

__all__ = [
    "DIRECT",
    "DUPLICATE_ID_MS",
    "Ack",
    "AckError",
    "Batch",
    "Feature",
    "Hello",
    "StreamInfo",
    "UplinkMessageError",
    "Welcome",
]

PARTITION_BATCHES_MAX: Final = 5
"""How many batches of a producer a running Kafka log recognises when they are sent again."""

PRIORITY_DEFAULT: Final = 5
PRIORITY_MAX: Final = 9

_OMITTED_IF_EMPTY: Final = ("priorities", "metered")
_BATCH_PREFIX = struct.Struct(">BqiH")  # layout version, when it was sent, partition, length of the stream's name
_BATCH_LAYOUT: Final = 2


class Feature(StrEnum):
    """An optional feature. A `Hello` offers features, and the `Welcome` names those that both sides will use."""

    PROBE = "probe"
    """An ack states how many records it covers, so that a batch can be told from a probe with only its first record."""
    WATCH = "watch"
    """The bridge tells the edge when a monitor is watching (`status_report.Call`)."""
    ROLL_CALL = "roll-call"
    """A bridge that uses a broker publishes on `topics.ROLL_CALL` when it starts or stops."""
    COMMANDS = "commands"
    """The edge accepts notifications of commands, and may poll (`commands.Poll`)."""
    PARTITION_WINDOW = "partition-window"
    """The edge obeys `Welcome.partition_batches_max`."""
    LATEST = "latest"
    """The bridge takes copies of latest values (`latest`)."""
    BRIDGES = "bridges"
    """The bridge sends the addresses of all bridges (`bridge_list`), and the edge fails over between them."""
    RECEIPTS = "receipts"
    """The bridge checks that the core still has what it acknowledged to the edge (`receipts`)."""
    BUSY = "busy"
    """The bridge may ask the edge to wait (`busy.Busy`), also before its `Welcome`."""


REQUIRED_OF_BRIDGE: Final = frozenset(Feature) - {Feature.ROLL_CALL, Feature.BRIDGES, Feature.BUSY}
"""Every bridge offers these, and an edge sends no events without them. The others depend on the bridge's settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamInfo:
    """What an edge must know about a stream to build its batches."""

    name: str
    partitions: int
    """How many partitions the stream has; batches go to `partition_for(edge or device, partitions)`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """Starts the handshake. An edge sends it after connecting, and again when it needs a new producer id."""

    edge: str
    session: str
    """A random token of this connection. The `Welcome` repeats it, so that an old one is not mistaken for a new one."""
    streams: tuple[str, ...]
    wants_producer_id: bool
    """False while batches of an earlier producer id still wait for their acks."""
    software: str = ""
    protocol_version: int = PROTOCOL_VERSION
    features: tuple[str, ...] = ()
    instance: str = ""
    """A random token of the edge's process. If two tokens alternate, two edges have the same id."""
    address: str = ""
    """The edge's address as the edge sees it. A bridge can't see it through a broker."""
    logs: dict[str, StreamLog] = field(default_factory=dict)
    """The state of each stream. It is sent only with a request for a producer id."""
    cluster: str = ""
    """The id of the cluster that gave the receipts."""
    receipts: dict[str, StreamReceipts] = field(default_factory=dict)
    """What the bridge is to check, by stream."""
    priorities: dict[str, int] = field(default_factory=dict)
    """The priority of each stream that does not have `PRIORITY_DEFAULT`."""
    metered: bool = False
    """Whether the site pays for its bytes."""

    def encode(self) -> bytes:
        """The JSON payload."""
        return to_json({name: one for name, one in asdict(self).items() if one or name not in _OMITTED_IF_EMPTY})

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not a hello.
        """
        fields = from_json(payload, "hello")
        return cls(
            edge=get(fields, "edge", str),
            session=get(fields, "session", str),
            streams=tuple(strings(get(fields, "streams", list), "streams")),
            wants_producer_id=get(fields, "wants_producer_id", bool),
            software=get(fields, "software", str, ""),
            protocol_version=get(fields, "protocol_version", int, PROTOCOL_VERSION),
            features=tuple(strings(get(fields, "features", list, []), "features")),
            instance=get(fields, "instance", str, ""),
            address=get(fields, "address", str, ""),
            logs=read_logs(get(fields, "logs", dict, {})),
            cluster=get(fields, "cluster", str, ""),
            receipts=read_receipts(get(fields, "receipts", dict, {})),
            priorities=_priorities(get(fields, "priorities", dict, {})),
            metered=get(fields, "metered", bool, False),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """Completes the handshake with the streams, the limits and, if requested, a producer id."""

    session: str
    producer_id: int | None
    producer_epoch: int
    streams: tuple[StreamInfo, ...]
    refused_streams: dict[str, str] = field(default_factory=dict)
    """Stream name to the reason it may not be written by this edge."""
    batch_bytes_max: int
    window_batches_max: int
    partition_batches_max: int = PARTITION_BATCHES_MAX
    """How many batches of one partition may be unacknowledged: as many as the cluster recognises after a restart."""
    bridge: str = ""
    cluster: str = ""
    """Kafka's cluster id. A producer id is valid in only one cluster."""
    features: tuple[str, ...] = ()
    time_ms: int | None = None
    """The bridge's clock (Unix time)."""
    is_time_synchronized: bool = False
    """Whether a time service is known to keep that clock right."""
    address: str = ""
    """Where the edge connects from."""
    twin_address: str = ""
    """The address of another edge with the same id."""
    behind: dict[str, Behind] = field(default_factory=dict)
    """Streams in which the edge had got further than its log knows. It gets no producer id until it has caught up."""
    topic_ids: dict[str, str] = field(default_factory=dict)
    """With `Feature.RECEIPTS`, the topic id of each granted stream, unless the `Hello`'s receipts name the same."""
    verdicts: dict[str, ReceiptAnswer] = field(default_factory=dict)
    """With `Feature.RECEIPTS`, the granted streams in which the core has more or less than the receipts say."""
    inherited: dict[str, StreamReceipts] = field(default_factory=dict)
    """For streams in `behind`: receipts for what the edge delivered before it was restored, oldest first."""

    def encode(self) -> bytes:
        """The JSON payload."""
        streams = [_fields_of(stream) for stream in self.streams]
        return to_json(_fields_of(self) | {"streams": streams})

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not a welcome.
        """
        fields = from_json(payload, "welcome")
        streams = [
            StreamInfo(name=get(stream, "name", str), partitions=get(stream, "partitions", int))
            for stream in get(fields, "streams", list)
        ]
        if any(stream.partitions < 1 for stream in streams):
            raise UplinkMessageError("welcome: a stream has at least one partition")
        return cls(
            session=get(fields, "session", str),
            producer_id=get_optional(fields, "producer_id", int),
            producer_epoch=get(fields, "producer_epoch", int),
            streams=tuple(streams),
            refused_streams={str(k): str(v) for k, v in get(fields, "refused_streams", dict, {}).items()},
            batch_bytes_max=get(fields, "batch_bytes_max", int),
            window_batches_max=get(fields, "window_batches_max", int),
            partition_batches_max=max(1, get(fields, "partition_batches_max", int, PARTITION_BATCHES_MAX)),
            bridge=get(fields, "bridge", str, ""),
            cluster=get(fields, "cluster", str, ""),
            features=tuple(strings(get(fields, "features", list, []), "features")),
            time_ms=get_optional(fields, "time_ms", int),
            is_time_synchronized=get(fields, "is_time_synchronized", bool, False),
            address=get(fields, "address", str, ""),
            twin_address=get(fields, "twin_address", str, ""),
            behind=read_behind(get(fields, "behind", dict, {})),
            topic_ids={str(k): str(v) for k, v in get(fields, "topic_ids", dict, {}).items()},
            verdicts=read_verdicts(get(fields, "verdicts", dict, {})),
            inherited=read_receipts(get(fields, "inherited", dict, {})),
        )


@dataclass(slots=True, kw_only=True)  # a frozen one takes several times as long to make
class Batch:
    """A record batch in transit: the bytes that the core will store, and their destination."""

    stream: str
    partition: int
    record_batch: bytes | memoryview
    """One whole record batch (magic 2) with producer id, epoch and base sequence in its header."""
    sent_ms: int
    """When the edge last passed the batch to its connection, as Unix time by the edge's clock."""

    def encode(self) -> bytes:
        """A binary payload: layout version (1), sent_ms (8), partition (4), name length (2), name, record batch."""
        name = self.stream.encode()
        prefix = _BATCH_PREFIX.pack(_BATCH_LAYOUT, self.sent_ms, self.partition, len(name))
        return b"".join((prefix, name, self.record_batch))

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a payload; `record_batch` is a view into it, unchecked.

        Raises:
            UplinkMessageError: it is not a batch of a layout known here.
        """
        view = memoryview(payload)
        if len(view) < _BATCH_PREFIX.size:
            raise UplinkMessageError(f"batch: {len(view)} bytes are too few for its prefix")
        layout, sent_ms, partition, name_length = _BATCH_PREFIX.unpack_from(view)
        if layout != _BATCH_LAYOUT:
            raise UplinkMessageError(f"batch: layout {layout} is unknown; this side knows {_BATCH_LAYOUT}")
        start = _BATCH_PREFIX.size + name_length
        if partition < 0 or start > len(view):
            raise UplinkMessageError("batch: the prefix does not fit the payload")
        try:
            stream = str(view[_BATCH_PREFIX.size : start], "utf-8")
        except UnicodeDecodeError as error:
            raise UplinkMessageError("batch: the stream's name is not UTF-8") from error
        return cls(stream=stream, partition=partition, record_batch=view[start:], sent_ms=sent_ms)


@dataclass(frozen=True, slots=True, kw_only=True)
class AckError:
    """Why a batch was not stored."""

    code: str
    """A Kafka error's name in lower case (`corrupt_message`, `out_of_order_sequence_number`, ...) or
    `unknown_producer_id`, `stream_not_allowed`, `malformed_batch`."""
    reason: str
    retriable: bool
    """True: send the same bytes again. False: this batch will never be taken."""


@dataclass(slots=True, kw_only=True)  # not frozen, for the same reason as `Batch`
class Ack:
    """A bridge's answer to one batch, which it identifies by fields of the batch's header."""

    stream: str
    partition: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    offset: int | None = None
    """The batch's first offset in the partition; None where the core only knows that it has the batch."""
    error: AckError | None = None
    records: int
    """The number of records in the batch. Like the fields of its header, it is -1 if the header can't be read."""
    may_be_duplicate: bool = False
    """The batch is stored, but the bridge could not find out whether an earlier transmission was stored too."""

    def encode(self) -> bytes:
        """The JSON payload. It is formatted directly, which is faster than a JSON encoder."""
        error = "null" if self.error is None else to_json(asdict(self.error)).decode()
        # The field is rarely true, and acks are a large part of a metered link's traffic.
        doubt = ',"may_be_duplicate":true' if self.may_be_duplicate else ""
        return (
            f'{{"stream":{encode_basestring(self.stream)},"partition":{self.partition},'
            f'"producer_id":{self.producer_id},"producer_epoch":{self.producer_epoch},'
            f'"base_sequence":{self.base_sequence},"offset":{"null" if self.offset is None else self.offset},'
            f'"error":{error},"records":{self.records}{doubt}}}'
        ).encode()

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not an ack.
        """
        fields = from_json(payload, "ack")
        error = get_optional(fields, "error", dict)
        return cls(
            stream=get(fields, "stream", str),
            partition=get(fields, "partition", int),
            producer_id=get(fields, "producer_id", int),
            producer_epoch=get(fields, "producer_epoch", int),
            base_sequence=get(fields, "base_sequence", int),
            offset=get_optional(fields, "offset", int),
            records=get(fields, "records", int),
            may_be_duplicate=get(fields, "may_be_duplicate", bool, False),
            error=None
            if error is None
            else AckError(
                code=get(error, "code", str),
                reason=get(error, "reason", str),
                retriable=get(error, "retriable", bool),
            ),
        )


def _priorities(fields: dict[str, object]) -> dict[str, int]:
    return {stream: min(max(get(fields, stream, int), 0), PRIORITY_MAX) for stream in fields}


def _fields_of(message: Welcome | StreamInfo) -> dict[str, object]:
    """Return a message's fields without copying their values. `asdict` takes five times as long."""
    return {name: getattr(message, name) for name in message.__slots__}
