"""Decodes and encodes Sparkplug B payloads."""

import zlib
from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.protobuf.message import DecodeError

from tidegate_wire.sparkplug.message import (
    DATATYPES,
    Context,
    Declared,
    Definitions,
    Message,
    Metric,
    SparkplugError,
    is_bd_seq,
)
from tidegate_wire.sparkplug.schema import Envelope, Payload
from tidegate_wire.sparkplug.topics import SparkplugTopic
from tidegate_wire.sparkplug.values import BadValueError, Budget, read_properties, read_value, text, type_name

PAYLOAD_BYTES_MAX: Final = 4 * 1024 * 1024
"""This limit also holds after decompression."""

_COMPRESSED: Final = b"SPBV1.0_COMPRESSED"
"""The `uuid` with which Eclipse Tahu and Ignition mark a payload whose `body` is the real one, as DEFLATE or GZIP."""
_UNIT: Final = "engUnit"
_METRIC_ITEMS: Final = 6
"""What a metric counts for in a `Budget`. That allows about 150,000 metrics in a message."""
_UNDECLARED: Final = Declared("", "Unknown", None)
_NO_DEFINITIONS: Final = Definitions({}, {}, None)
_VALUE_FIELDS: Final = {
    **dict.fromkeys(("Int8", "Int16", "Int32", "UInt8", "UInt16", "UInt32"), "int_value"),
    **dict.fromkeys(("Int64", "UInt64", "DateTime"), "long_value"),
    **dict.fromkeys(("String", "Text", "UUID"), "string_value"),
    "Float": "float_value",
    "Double": "double_value",
    "Boolean": "boolean_value",
}


def decode(topic: SparkplugTopic, payload: bytes, context: Context, received_ms: int | None = None) -> Message:
    """Decode one message.

    Raises:
        SparkplugError: the payload is malformed or beyond a limit.
    """
    parsed = _parse(Payload, payload)
    time_ms = received_ms if topic.type == "NDEATH" else _optional(parsed, "timestamp")
    definitions = None if topic.is_birth else context.definitions
    metrics = _Metrics(definitions).read(parsed.metrics, Metric("", "Template", None, time_ms))
    return Message(
        type=topic.type,
        group=topic.group,
        node=topic.node,
        device=topic.device,
        time_ms=time_ms,
        seq=_optional(parsed, "seq"),
        metrics=tuple(metric for metric in metrics if metric.type != "Template"),
        is_birth_known=topic.is_birth or definitions is not None,
        missed=context.missed,
        stale=context.stale,
        body=parsed.body,
    )


def read_seq(payload: bytes) -> int | None:
    """Return a payload's `seq` without decoding its metrics. It is None if the payload has none or is malformed."""
    try:
        return _optional(_parse(Envelope, payload), "seq")
    except SparkplugError:
        return None


def read_definitions(payload: bytes) -> Definitions | None:
    """Return what a birth declares. It is None if the payload is empty or malformed."""
    by_name: dict[str, Declared] = {}
    by_alias: dict[int, Declared] = {}
    ambiguous: set[int] = set()
    candidates: list[Metric] = []
    try:
        for metric in _Metrics(None).read(_parse(Payload, payload).metrics, Metric("", "Template", None)):
            if metric.name is None:
                continue
            declared = by_name[metric.name] = Declared(metric.name, metric.type, metric.unit)
            if metric.alias is not None and by_alias.setdefault(metric.alias, declared).name != metric.name:
                ambiguous.add(metric.alias)
            if is_bd_seq(metric.name):
                candidates.append(metric)
    except SparkplugError:
        return None
    by_alias = {alias: declared for alias, declared in by_alias.items() if alias not in ambiguous}
    return Definitions(by_name, by_alias, _bd_seq(candidates)) if payload else None


def read_death_bd_seq(payload: bytes, birth: Definitions) -> int | None:
    """Return the `bdSeq` of an NDEATH, which may give it by name, by the birth's alias, or as its only metric."""
    try:
        metrics = list(_Metrics(birth).read(_parse(Payload, payload).metrics, Metric("", "Template", None)))
    except SparkplugError:
        return None
    if len(metrics) == 1 and metrics[0].name is None:
        return _bd_seq(metrics)
    return _bd_seq([metric for metric in metrics if is_bd_seq(metric.label)])


def _bd_seq(candidates: list[Metric]) -> int | None:
    """A metric outside any folder comes first, because a node may pass on the `bdSeq` of other nodes."""
    value = min(candidates, key=lambda metric: metric.label.count("/")).value if candidates else None
    if isinstance(value, str):
        return int(value) if value.isdecimal() and len(value) <= 20 else None
    return int(value) if isinstance(value, int) or (isinstance(value, float) and value.is_integer()) else None


def encode(metrics: Iterable[Metric], *, time_ms: int | None = None, seq: int | None = None) -> bytes:
    """Encode metrics of the scalar datatypes. A metric without a name gets no datatype either, as in a data message."""
    payload = Payload(timestamp=time_ms, seq=seq)
    for metric in metrics:
        encoded = payload.metrics.add(
            alias=metric.alias,
            timestamp=metric.time_ms,
            is_historical=metric.is_historical or None,
            is_transient=metric.is_transient or None,
            is_null=metric.value is None or None,
        )
        if metric.name is not None:
            encoded.name, encoded.datatype = metric.name.encode(), DATATYPES.index(metric.type)
        if metric.unit:
            encoded.properties.keys.append(_UNIT.encode())
            encoded.properties.values.add(type=DATATYPES.index("String"), string_value=metric.unit.encode())
        if (value := metric.value) is not None:
            name = _VALUE_FIELDS[metric.type]
            if name in ("int_value", "long_value"):
                value %= 2**32 if name == "int_value" else 2**64
            setattr(encoded, name, value.encode() if isinstance(value, str) else value)
    data: bytes = payload.SerializeToString()
    return data


class _Metrics:
    """Reads the metrics of one message."""

    def __init__(self, definitions: Definitions | None) -> None:
        self._definitions = definitions or _NO_DEFINITIONS
        self._budget = Budget()

    def read(self, encoded_metrics: Any, parent: Metric, level: int = 0) -> Iterator[Metric]:
        """Yield each metric. A template instance is followed by its members, and a template definition is skipped."""
        self._budget.spend(_METRIC_ITEMS * len(encoded_metrics), level=level)
        for encoded in encoded_metrics:
            if not encoded.HasField("template_value"):
                yield self._read_one(encoded, parent, is_template=False)
            elif not encoded.template_value.is_definition:
                yield (instance := self._read_one(encoded, parent, is_template=True))
                yield from self.read(encoded.template_value.metrics, instance, level + 1)

    def _read_one(self, encoded: Any, parent: Metric, *, is_template: bool) -> Metric:
        alias, budget = _optional(encoded, "alias"), self._budget
        if encoded.name:
            name: str | None = f"{parent.label}/{text(encoded.name)}" if parent.label else text(encoded.name)
            declared = self._definitions.by_name.get(name or "", _UNDECLARED)
        else:
            declared = _UNDECLARED if alias is None else self._definitions.by_alias.get(alias, _UNDECLARED)
            name = declared.name or None
        datatype = "Template" if is_template else type_name(encoded.datatype) if encoded.datatype else declared.type
        properties = read_properties(encoded.properties, budget) if encoded.HasField("properties") else {}
        unit = properties[_UNIT] if isinstance(properties.get(_UNIT), str) else declared.unit
        budget.spend(0, len(name or "") + len(unit or ""))
        try:
            value, error = None if encoded.is_null or is_template else read_value(encoded, datatype, budget), None
        except BadValueError as problem:
            value, error = None, str(problem)
        return Metric(
            name,
            datatype,
            value,
            encoded.timestamp or parent.time_ms,
            alias,
            encoded.is_historical or parent.is_historical,
            encoded.is_transient or parent.is_transient,
            unit,
            properties,
            error,
        )


def _optional(message: Any, name: str) -> int | None:
    return getattr(message, name) if message.HasField(name) else None


def _parse(kind: Any, payload: bytes) -> Any:
    parsed = _parse_plain(kind, payload)
    if parsed.uuid != _COMPRESSED:
        return parsed
    inflater = zlib.decompressobj(zlib.MAX_WBITS | 32)  # takes a zlib header or a gzip header
    try:
        inner = inflater.decompress(_parse_plain(Payload, payload).body, PAYLOAD_BYTES_MAX + 1)
    except zlib.error as error:
        raise SparkplugError(f"its compressed body is damaged: {error}") from error
    if not inflater.eof and len(inner) <= PAYLOAD_BYTES_MAX:
        raise SparkplugError("its compressed body is truncated")
    return _parse_plain(kind, inner)


def _parse_plain(kind: Any, payload: bytes) -> Any:
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise SparkplugError(f"it is larger than {PAYLOAD_BYTES_MAX // 2**20} MiB")
    try:
        return kind.FromString(payload)
    except (DecodeError, RecursionError) as error:
        raise SparkplugError("it is not a valid protobuf message") from error
