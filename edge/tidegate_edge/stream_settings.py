"""Defines and validates the settings of one stream, which is a `[[streams]]` table in an edge's configuration."""

import math
import re
from datetime import UTC
from typing import Annotated, Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_edge.devices.device_topic import DeviceTopic
from tidegate_edge.devices.event_time import zone_named
from tidegate_edge.devices.exception_rule import ExceptionRule, Threshold
from tidegate_edge.devices.rate_limit import RateRule
from tidegate_edge.devices.screening import IntakePolicy
from tidegate_edge.stream_policy import KEEP_DELIVERED_S_DEFAULT, PRIORITY_DEFAULT, PRIORITY_MAX, StreamPolicy, WhenFull
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.latest import STREAM_LENGTH_MAX
from tidegate_wire.uplink.status_report import WATCHES_STREAM

PartitionBy = Literal["edge", "device"]

_PATH_LENGTH_MAX: Final = 256
_FieldPath = Annotated[str, Field(min_length=1, max_length=_PATH_LENGTH_MAX)]
_FieldPaths = Annotated[tuple[_FieldPath, ...], Field(max_length=256)]
_Pattern = Annotated[str, Field(max_length=1_024)]

_STREAM_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,248}")
"""A valid Kafka topic name that does not begin with `.` or `-`."""

_OWN_STREAMS: Final = frozenset(
    {LOSS_STREAM, PRODUCERS_STREAM, EDGES_STREAM, BRIDGES_STREAM, BATCHES_STREAM, WATCHES_STREAM, OUTCOMES_STREAM}
)


def check_stream_name(name: str) -> str:
    """Return `name`, or raise `ValueError` if it is invalid or is reserved for Tidegate's own streams."""
    if _STREAM_NAME.fullmatch(name) is None:
        raise ValueError(f"{name!r} is not a stream name: use up to 249 letters, digits, `.`, `_` and `-`")
    if name in _OWN_STREAMS or f"{name}.".startswith(f"{COMMANDS_STREAM}."):
        raise ValueError(f"{name} is written by Tidegate itself")
    return name


def check_topic_filters(topics: tuple[str, ...]) -> tuple[str, ...]:
    """Return `topics`, or raise `ValueError` if one of them is not a valid MQTT topic filter."""
    for topic_filter in topics:
        try:
            check_topic_filter(topic_filter)
        except MqttError as error:
            raise ValueError(str(error)) from error
    return topics


def _with_dotted_keys(table: dict[object, object], prefix: str = "") -> dict[str, object]:
    """TOML reads `a.b = 1` as a table within a table. This turns it back into the path that was meant."""
    paths: dict[str, object] = {}
    for key, value in table.items():
        if isinstance(value, dict) and value and len(prefix) < _PATH_LENGTH_MAX:
            paths |= _with_dotted_keys(value, f"{prefix}{key}.")
        else:
            paths[f"{prefix}{key}"] = value
    return paths


def _threshold(given: float | str) -> Threshold:
    is_percent = isinstance(given, str) and given.endswith("%")
    try:
        size = float(str(given).removesuffix("%"))
    except ValueError:
        size = math.nan
    if not 0 <= size < math.inf:
        raise ValueError(f'{given!r} is not a threshold: use a finite number greater than or equal to 0, or "2%"')
    return Threshold(size, is_percent)


def _listed(texts: str | tuple[str, ...] | None) -> tuple[str, ...]:
    return (texts,) if isinstance(texts, str) else texts or ()


class StreamSettings(BaseModel):
    """One stream: the topics whose events go to it, and its policy."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    name: str = Field(description="The stream's name, which is its Kafka topic in the core")
    topics: tuple[str, ...] = Field(
        min_length=1, description="MQTT topic filters. An event goes to the first stream that matches"
    )
    partition_by: PartitionBy = Field(default="edge", description="Whether events are partitioned by edge or by device")
    priority: int = Field(
        default=PRIORITY_DEFAULT,
        ge=0,
        le=PRIORITY_MAX,
        description="Streams with a higher priority are sent first, and are dropped last from a full event log",
    )
    uplink_linger_ms: int | None = Field(
        default=None,
        ge=0,
        le=86_400_000,
        examples=[0],
        description="How long this stream's events are delayed for batching. The default is the edge's "
        "uplink_linger_ms",
    )
    age_s_max: int | None = Field(
        default=None,
        ge=1,
        le=2**32,
        examples=[604_800],
        description="Events that have waited at the edge for longer are dropped, with a loss record. No limit if unset",
    )
    backlog_bytes_max: int | None = Field(
        default=None,
        ge=1_024,
        le=2**62,
        examples=[1_073_741_824],
        description="The most bytes that this stream may use in the event log. If unset, only the edge's limits apply",
    )
    when_full: WhenFull | None = Field(
        default=None,
        examples=["drop_oldest"],
        description="What happens to this stream at its own limit or at the edge's. The default is the edge's "
        "when_full",
    )
    keep_delivered_s: int = Field(
        default=KEEP_DELIVERED_S_DEFAULT,
        ge=0,
        le=2**32,
        description="How long delivered events stay in spare space, so that the edge can resend them if the core loses "
        "them. None expire during an outage. With 0, none are kept",
    )
    latest: bool = Field(
        default=False,
        description="While the stream has a backlog, a copy of the newest event of each device and topic is sent first",
    )
    device_topic: _Pattern | Annotated[tuple[_Pattern, ...], Field(max_length=32)] | None = Field(
        default=None,
        examples=["zigbee2mqtt/{device...}"],
        description="A pattern that takes the device's name from the topic, or a list in which the first match wins. "
        "By default the name is the MQTT client id",
    )
    device_field: _FieldPath | _FieldPaths | None = Field(
        default=None,
        examples=["id"],
        description="The JSON field with the device's name, or a list of fields that are joined by slashes",
    )
    time_field: str | None = Field(
        default=None,
        min_length=1,
        max_length=_PATH_LENGTH_MAX,
        examples=["last_seen"],
        description="The dotted path of the JSON field with the event time: Unix time or ISO 8601",
    )
    time_zone: str | None = Field(
        default=None,
        max_length=64,
        examples=["Europe/Berlin"],
        description="The IANA time zone of device times that have no offset. If unset, they are UTC",
    )
    deadband: dict[_FieldPath, float | str] | None = Field(
        default=None,
        max_length=256,
        examples=[{"temperature": 0.2, "power": "5%"}],
        description="JSON fields and thresholds, absolute or in per cent. A smaller change of a field does not count",
    )
    compare_all_except: _FieldPaths | None = Field(
        default=None,
        examples=[["linkquality"]],
        description="Any change of a JSON field that is neither here nor in deadband is stored at once. If unset, only "
        "the deadband fields are compared",
    )
    always_pass: _FieldPaths | None = Field(
        default=None,
        examples=[["action"]],
        description="An event that has a value in one of these JSON fields is never filtered or held",
    )
    interval_s_min: float | None = Field(
        default=None,
        ge=0,
        le=2**32,
        examples=[10],
        description="After an event is stored, later ones of that device and topic are held for this time. Then the "
        "last one is stored if it differs",
    )
    interval_s_max: float | None = Field(
        default=None,
        gt=0,
        le=2**32,
        examples=[900],
        description="After this time, the next event of a device and topic is stored even if it is within the deadband",
    )
    device_events_per_s_max: float | None = Field(
        default=None,
        gt=0,
        le=2**32,
        examples=[10],
        description="The average rate at which one device may add events. More are dropped, with a loss record",
    )
    device_bytes_per_s_max: float | None = Field(
        default=None,
        gt=0,
        le=2**62,
        examples=[10_000],
        description="The average rate at which one device may add bytes of payloads, topics and properties",
    )
    device_burst_s: float = Field(
        default=60.0, gt=0, le=2**32, description="A device may send this many seconds' worth of its rate at once"
    )
    mqtt_headers: bool = Field(
        default=True, description="Whether headers mark a retained message, a will and a message expiry"
    )

    @property
    def intake_policy(self) -> IntakePolicy:
        """What is applied to an event before it is stored."""
        ignored = self.compare_all_except
        exception = ExceptionRule(
            deadband={path: _threshold(given) for path, given in (self.deadband or {}).items()},
            interval_s_min=self.interval_s_min or 0.0,
            interval_s_max=self.interval_s_max or math.inf,
            always_pass=self.always_pass or (),
            ignored=None if ignored is None else (*ignored, *_listed(self.time_field)),
        )
        rate = RateRule(self.device_events_per_s_max, self.device_bytes_per_s_max, self.device_burst_s)
        return IntakePolicy(
            device_topics=tuple(map(DeviceTopic, _listed(self.device_topic))),
            device_fields=_listed(self.device_field),
            time_field=self.time_field,
            time_zone=UTC if self.time_zone is None else zone_named(self.time_zone),
            exception=exception if exception.compares_fields or exception.interval_s_min else None,
            rate=rate if rate.events_per_s or rate.bytes_per_s else None,
            mqtt_headers=self.mqtt_headers,
        )

    @property
    def policy(self) -> StreamPolicy:
        """What the event log and the uplink apply."""
        return StreamPolicy(
            priority=self.priority,
            uplink_linger_ms=self.uplink_linger_ms,
            age_ms_max=None if self.age_s_max is None else 1000 * self.age_s_max,
            backlog_bytes_max=self.backlog_bytes_max,
            when_full=self.when_full,
            latest=self.latest,
            keep_delivered_ms=1000 * self.keep_delivered_s,
        )

    @field_validator("name")
    @classmethod
    def _name(cls, name: str) -> str:
        return check_stream_name(name)

    @field_validator("topics")
    @classmethod
    def _topics(cls, topics: tuple[str, ...]) -> tuple[str, ...]:
        return check_topic_filters(topics)

    @field_validator("device_topic")
    @classmethod
    def _device_topic(cls, patterns: str | tuple[str, ...] | None) -> str | tuple[str, ...] | None:
        for pattern in _listed(patterns):
            DeviceTopic(pattern)
        return patterns

    @field_validator("time_zone")
    @classmethod
    def _time_zone(cls, name: str | None) -> str | None:
        if name is not None:
            zone_named(name)
        return name

    @field_validator("deadband")
    @classmethod
    def _thresholds(cls, table: dict[str, float | str] | None) -> dict[str, float | str] | None:
        for given in (table or {}).values():
            _threshold(given)
        return table

    @field_validator("deadband", mode="before")
    @classmethod
    def _deadband(cls, table: object) -> object:
        return _with_dotted_keys(table) if isinstance(table, dict) else table

    @model_validator(mode="after")
    def _side_stream_can_be_named(self) -> Self:
        if self.latest and len(self.name) > STREAM_LENGTH_MAX:
            raise ValueError(f"the name of a stream with latest = true has at most {STREAM_LENGTH_MAX} characters")
        return self

    @model_validator(mode="after")
    def _intervals_are_in_order(self) -> Self:
        if (self.interval_s_min or 0.0) > (self.interval_s_max or math.inf):
            raise ValueError(f"interval_s_min of the stream {self.name} is greater than its interval_s_max")
        return self
