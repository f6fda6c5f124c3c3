"""The settings of an edge."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_edge.event_log.schema import STREAMS_MAX
from tidegate_edge.event_log.settings import LogSettings
from tidegate_edge.uplink.settings import UplinkSettings
from tidegate_wire.address import Address
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM

PartitionBy = Literal["edge", "device"]

_STREAM_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,248}")
"""What may be a Kafka topic, but for `.` and `..`."""

_OWN_STREAMS: Final = frozenset({LOSS_STREAM, PRODUCERS_STREAM, EDGES_STREAM, BRIDGES_STREAM, BATCHES_STREAM})


def _check_stream_name(name: str) -> str:
    if _STREAM_NAME.fullmatch(name) is None:
        raise ValueError(f"{name!r} is not a stream: letters, digits, `.`, `_` and `-`, at most 249")
    if name in _OWN_STREAMS:
        raise ValueError(f"{name} is written by Tidegate itself")
    return name


class StreamSettings(BaseModel):
    """One stream, and the topics whose events go to it."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(description="The stream's name; the topic's name in the core")
    topics: tuple[str, ...] = Field(min_length=1, description="MQTT topic filters; the first stream that matches wins")
    partition_by: PartitionBy = Field(
        default="edge", description="What an event's partition follows from: all of an edge in one, or by device"
    )

    @field_validator("name")
    @classmethod
    def _name(cls, name: str) -> str:
        return _check_stream_name(name)

    @field_validator("topics")
    @classmethod
    def _topics(cls, topics: tuple[str, ...]) -> tuple[str, ...]:
        for topic_filter in topics:
            try:
                check_topic_filter(topic_filter)
            except MqttError as error:
                raise ValueError(f"{topic_filter!r} is not a topic filter: {error}") from error
        return topics


class EdgeSettings(LogSettings, UplinkSettings):
    """Everything that can be set of an edge."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    listen: str = Field(default="127.0.0.1:1883", description="HOST:PORT for devices; port 0 asks for a free one")
    tls_listen: str | None = Field(
        default=None, description="HOST:PORT for devices that speak TLS and have certificates, beside listen"
    )
    password_file: Path | None = Field(
        default=None,
        description="Accounts of devices, in mosquitto's format (`tidegate passwd`); at listen they have to log in",
    )
    acl_file: Path | None = Field(
        default=None,
        description="What devices may publish and subscribe to, in mosquitto's format; unset: everything",
    )
    use_username_as_clientid: bool = Field(
        default=False,
        description="A device's name in events is its user name, or its certificate's, whatever client id it gives",
    )
    streams: tuple[StreamSettings, ...] = Field(
        default=(), max_length=STREAMS_MAX - 2, description="Streams, and which topics go to them"
    )
    default_stream: str = Field(default="events", description="The stream for topics that no stream names")
    default_partition_by: PartitionBy = Field(
        default="edge", description="What an event's partition in the default stream follows from"
    )
    connections_max: int = Field(
        default=1_000, ge=1, le=100_000, description="Devices connected at once; more are refused"
    )
    ready_file: Path | None = Field(default=None, description="Written once the edge serves: where it listens")
    metrics_listen: str | None = Field(
        default=None,
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, in clear text; unset: not served",
    )

    @field_validator("listen")
    @classmethod
    def _listen(cls, text: str) -> str:
        return str(Address.parse(text))

    @field_validator("metrics_listen", "tls_listen")
    @classmethod
    def _other_listen(cls, text: str | None) -> str | None:
        return None if text is None else str(Address.parse(text))

    @field_validator("default_stream")
    @classmethod
    def _default_stream(cls, name: str) -> str:
        return _check_stream_name(name)

    @model_validator(mode="after")
    def _tls_has_an_identity(self) -> Self:
        if self.tls_identity is None and self.tls_listen is not None:
            raise ValueError("tls_listen is set: set tls_certificate, tls_key and tls_authorities")
        return self

    @model_validator(mode="after")
    def _user_names_are_checked(self) -> Self:
        if self.use_username_as_clientid and self.password_file is None and self.tls_listen is None:
            raise ValueError("use_username_as_clientid: no device has a user name; set password_file or tls_listen")
        return self

    @model_validator(mode="after")
    def _streams_differ(self) -> Self:
        seen: dict[str, str] = {}
        for name in (*(stream.name for stream in self.streams), self.default_stream):
            other = seen.setdefault(name.lower(), name)
            if other != name:
                raise ValueError(f"the streams {other} and {name} differ in upper and lower case only")
        names = [stream.name for stream in self.streams]
        for name in names:
            if names.count(name) > 1:
                raise ValueError(f"the stream {name} is there twice; give it all of its topics in one place")
        if self.default_stream in names:
            raise ValueError(f"{self.default_stream} is the default stream; it takes what no stream names")
        return self
