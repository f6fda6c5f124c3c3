"""Defines and validates the settings of one stream, which is a `[[streams]]` table in an edge's configuration."""

from __future__ import annotations

import math
import re
from typing import Annotated, Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_edge.devices.device_topic import DeviceTopic
from tidegate_edge.devices.exception_filter import ExceptionRule
from tidegate_edge.devices.rate_limit import RateRule
from tidegate_edge.devices.screening import IntakePolicy
from tidegate_edge.stream_policy import PRIORITY_DEFAULT, PRIORITY_MAX, StreamPolicy, WhenFull
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.latest import STREAM_LENGTH_MAX
from tidegate_wire.uplink.status_report import WATCHES_STREAM

PartitionBy = Literal["edge", "device"]

_PATH_LENGTH_MAX: Final = 256
_FieldPath = Annotated[str, Field(min_length=1, max_length=_PATH_LENGTH_MAX)]
_Threshold = Annotated[float, Field(ge=0, allow_inf_nan=False)]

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
            raise ValueError(f"{topic_filter!r} is not a topic filter: {error}") from error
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
    latest: bool = Field(
        default=False,
        description="While the stream has a backlog, a copy of the newest event of each device and topic is sent first",
    )
    device_topic: str | None = Field(
        default=None,
        max_length=1_024,
        examples=["zigbee2mqtt/{device}"],
        description="A pattern that takes the device's name from the topic. If unset, the name is the MQTT client id",
    )
    time_field: str | None = Field(
        default=None,
        min_length=1,
        max_length=_PATH_LENGTH_MAX,
        examples=["last_seen"],
        description="The dotted path of the JSON field with the event time: Unix time or ISO 8601",
    )
    deadband: dict[_FieldPath, _Threshold] | None = Field(
        default=None,
        max_length=256,
        examples=[{"temperature": 0.2}],
        description="JSON fields and thresholds. An event is stored only if one of the fields has changed by that much",
    )
    interval_s_min: float | None = Field(
        default=None,
        ge=0,
        le=2**32,
        examples=[10],
        description="At most one event of each device and topic is stored in this time; the others are filtered",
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
        exception = ExceptionRule(self.deadband or {}, self.interval_s_min or 0.0, self.interval_s_max or math.inf)
        rate = RateRule(self.device_events_per_s_max, self.device_bytes_per_s_max, self.device_burst_s)
        return IntakePolicy(
            device_topic=None if self.device_topic is None else DeviceTopic(self.device_topic),
            time_field=self.time_field,
            exception=exception if exception.deadband or exception.interval_s_min else None,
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
    def _device_topic(cls, pattern: str | None) -> str | None:
        if pattern is not None:
            DeviceTopic(pattern)
        return pattern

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
