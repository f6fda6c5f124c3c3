"""A decoded Sparkplug B message, and what must be known about its node to decode it."""

import base64
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

DATATYPES: Final = (
    "Unknown", "Int8", "Int16", "Int32", "Int64", "UInt8", "UInt16", "UInt32", "UInt64", "Float", "Double", "Boolean",
    "String", "DateTime", "Text", "UUID", "DataSet", "Bytes", "File", "Template", "PropertySet", "PropertySetList",
    "Int8Array", "Int16Array", "Int32Array", "Int64Array", "UInt8Array", "UInt16Array", "UInt32Array", "UInt64Array",
    "FloatArray", "DoubleArray", "BooleanArray", "StringArray", "DateTimeArray",
)  # fmt: skip
"""The specification's name of each datatype, by its number."""

BD_SEQ: Final = "bdSeq"
"""The metric that ties an NDEATH to its NBIRTH."""
REBIRTH: Final = "Node Control/Rebirth"

Quality = Literal["good", "uncertain", "bad", "stale"]
_QUALITIES: Final[tuple[Quality, ...]] = ("good", "uncertain", "bad", "stale")
_QUALITY_CODES: Final[dict[int, Quality]] = {
    **dict.fromkeys(range(192, 256), "good"),
    **dict.fromkeys(range(64, 128), "uncertain"),
    500: "stale",
}
"""Sparkplug defines 0, 192 and 500. The ranges are those of OPC DA, where these codes come from."""


def quality_named(text: str) -> Quality | None:
    """Return the quality that a text such as `Good` or `BadSensorFailure` starts with."""
    start = text[:16].lower()
    return next((quality for quality in _QUALITIES if start.startswith(quality)), None)


def is_bd_seq(name: str) -> bool:
    """Whether a metric is `BD_SEQ`. Some nodes write it in another case, or put it into a folder."""
    return name.rpartition("/")[2].lower().replace("_", "") == "bdseq"


class SparkplugError(ValueError):
    """A payload is not valid Sparkplug B, or it is beyond a limit."""


@dataclass(frozen=True, slots=True)
class Metric:
    """One value. The members of a template instance are metrics of their own, named `INSTANCE/MEMBER`."""

    name: str | None
    """None if the metric has only an alias, and no known birth declares that alias."""
    type: str
    """One of `DATATYPES`. If it is `Unknown`, an integer's sign is unknown too, and the value is read as unsigned."""
    value: Any
    """A DateTime is ms since the Unix epoch, an array is a list, and a DataSet is a list with a dict for each row."""
    time_ms: int | None = None
    """The metric's own time, or else the message's."""
    alias: int | None = None
    is_historical: bool = False
    """The node stored the value and sent it later. It must not replace the current value."""
    is_transient: bool = False
    """The node asks that the value is not stored."""
    unit: str | None = None
    """The property `engUnit` of the metric or of its birth."""
    properties: Mapping[str, Any] = field(default_factory=dict)
    error: str | None = None
    """Why the value could not be read. The value is then None."""

    @property
    def label(self) -> str:
        """The name, or `alias N` if the name is unknown."""
        return f"alias {self.alias}" if self.name is None else self.name

    @property
    def quality(self) -> Quality:
        """What the property `Quality` says. A code that is not known to be good is bad, as is an unreadable value."""
        if self.error:
            return "bad"
        stated = self.properties.get("Quality", self.properties.get("quality"))
        if isinstance(stated, bool):
            return "good" if stated else "bad"
        if isinstance(stated, int):
            return _QUALITY_CODES.get(stated, "bad")
        return (quality_named(stated) if isinstance(stated, str) else None) or "good"

    def to_json(self) -> dict[str, Any]:
        """Return the metric as strict JSON values. Fields that have their default are left out."""
        optional = {
            "historical": self.is_historical,
            "transient": self.is_transient,
            "unit": self.unit,
            "properties": _json_value(self.properties),
            "error": self.error,
            "quality": self.quality != "good" and self.quality,
        }
        fields = {"name": self.name, "type": self.type, "value": _json_value(self.value), "time_ms": self.time_ms}
        if self.alias is not None:
            fields["alias"] = self.alias
        return fields | {name: value for name, value in optional.items() if value}


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """One Sparkplug B message, with its aliases resolved."""

    type: str
    """NBIRTH, NDATA, NDEATH, NCMD, DBIRTH, DDATA, DDEATH or DCMD."""
    group: str
    node: str
    device: str
    """Empty in the node's own messages."""
    time_ms: int | None
    """For an NDEATH this is when the edge received it, because the node wrote the payload when it connected."""
    seq: int | None
    metrics: tuple[Metric, ...]
    is_birth_known: bool
    missed: int = 0
    """How many of the node's messages are missing just before this one, going by `seq` (modulo 256)."""
    stale: Mapping[str, tuple[str, ...]] | None = None
    """For a death: the names of the metrics that are now stale, by device. The node's own are under the empty name.
    It is None in other messages, and in an NDEATH of an earlier connection, which must be ignored."""
    body: bytes = b""

    @property
    def values(self) -> dict[str, Any]:
        """The newest value of each metric by name, without historical values."""
        current = (metric for metric in self.metrics if not metric.is_historical)
        newest = {metric.label: metric.value for metric in sorted(current, key=lambda metric: metric.time_ms or 0)}
        return {metric.label: newest[metric.label] for metric in self.metrics if not metric.is_historical}

    def summary(self) -> str:
        """Return one line such as `temperature=21.5 running=true`. Names in it may hold any character."""
        parts = [
            f"{metric.label}={metric.error or json.dumps(_json_value(metric.value), ensure_ascii=False)}"
            + (" (historical)" if metric.is_historical else "")
            for metric in self.metrics
        ]
        if self.stale is not None:
            parts.append(f"[offline, stale metrics: {sum(map(len, self.stale.values()))}]")
        elif self.type == "NDEATH":
            parts.append("[ignored: the death of an earlier connection]")
        elif not self.is_birth_known:
            parts.append("[birth unknown]")
        if self.missed:
            parts.append(f"[messages missed: {self.missed}]")
        return " ".join(parts)

    def to_json(self, *, with_transient: bool = True) -> dict[str, Any]:
        """Return the message as strict JSON values: bytes as base64, and NaN and the infinities as text."""
        fields: dict[str, Any] = {
            "type": self.type,
            "group": self.group,
            "node": self.node,
            "device": self.device,
            "time_ms": self.time_ms,
            "seq": self.seq,
            "birth_known": self.is_birth_known,
            "missed": self.missed,
            "metrics": [metric.to_json() for metric in self.metrics if with_transient or not metric.is_transient],
        }
        if self.stale is not None:
            fields["stale"] = _json_value(self.stale)
        if self.body:
            fields["body"] = _json_value(self.body)
        return fields


class Declared(NamedTuple):
    """What a birth says about one metric."""

    name: str
    type: str
    unit: str | None


@dataclass(frozen=True, slots=True)
class Definitions:
    """What one birth declares."""

    by_name: dict[str, Declared]
    by_alias: dict[int, Declared]
    bd_seq: int | None


class Context(NamedTuple):
    """What the earlier messages of a node say about one message. `Message` explains `missed` and `stale`."""

    definitions: Definitions | None = None
    missed: int = 0
    stale: Mapping[str, tuple[str, ...]] | None = None


def _json_value(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, (list, tuple)):
        return [_json_value(item) for item in value]
    if isinstance(value, dict):
        return {name: _json_value(item) for name, item in value.items()}
    return value
