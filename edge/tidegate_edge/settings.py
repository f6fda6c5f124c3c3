"""Defines and validates the settings of an edge."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Literal, Self

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_broker.limits import EndpointLimits
from tidegate_edge.devices.acl_file import Dialect
from tidegate_edge.devices.device_topic import DeviceTopic
from tidegate_edge.devices.exception_filter import ExceptionRule
from tidegate_edge.devices.rate_limit import RateRule
from tidegate_edge.devices.screening import IntakePolicy
from tidegate_edge.event_log.schema import STREAMS_MAX
from tidegate_edge.event_log.settings import LogSettings
from tidegate_edge.stream_policy import PRIORITY_DEFAULT, PRIORITY_MAX, StreamPolicy, WhenFull
from tidegate_edge.uplink.settings import UplinkSettings
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import ServerTls, TlsCertificate, TlsIdentity
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.latest import STREAM_LENGTH_MAX
from tidegate_wire.uplink.status_report import WATCHES_STREAM

PartitionBy = Literal["edge", "device"]

MESSAGE_BYTES_DEFAULT: Final = 1_000_000
"""The default limit for one record batch, both in a bridge and in a Kafka broker."""
_PACKET_SPARE_BYTES: Final = 48_576
"""Room for the topic and properties. With the default payload limit, a packet may have 1 MiB."""
_MIB: Final = 1024 * 1024

_PATH_LENGTH_MAX: Final = 256
_FieldPath = Annotated[str, Field(min_length=1, max_length=_PATH_LENGTH_MAX)]
_Threshold = Annotated[float, Field(ge=0, allow_inf_nan=False)]

_STREAM_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,248}")
"""A valid Kafka topic name that does not begin with `.` or `-`."""

_OWN_STREAMS: Final = frozenset(
    {LOSS_STREAM, PRODUCERS_STREAM, EDGES_STREAM, BRIDGES_STREAM, BATCHES_STREAM, WATCHES_STREAM, OUTCOMES_STREAM}
)


def _check_stream_name(name: str) -> str:
    if _STREAM_NAME.fullmatch(name) is None:
        raise ValueError(f"{name!r} is not a stream: letters, digits, `.`, `_` and `-`, at most 249")
    if name in _OWN_STREAMS or f"{name}.".startswith(f"{COMMANDS_STREAM}."):
        raise ValueError(f"{name} is written by Tidegate itself")
    return name


def _check_filters(topics: tuple[str, ...]) -> tuple[str, ...]:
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
        description="While the stream is behind, a copy of each device's and topic's newest event goes first",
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
        return _check_stream_name(name)

    @field_validator("topics")
    @classmethod
    def _topics(cls, topics: tuple[str, ...]) -> tuple[str, ...]:
        return _check_filters(topics)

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


class ListenerSettings(BaseModel):
    """An additional address at which devices connect."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    listen: str = Field(description="HOST:PORT")
    protocol: Literal["mqtt", "websocket"] = Field(
        default="mqtt", description="The protocol that clients use on this listener"
    )
    tls: bool = Field(default=False, description="Whether this listener uses TLS")
    require_certificate: bool = Field(default=False, description="With tls: whether clients must present a certificate")
    tls_certificate: Path | None = Field(
        default=None, description="This listener's certificate. The default is the edge's"
    )
    tls_key: Path | None = Field(default=None, description="The private key of this listener's tls_certificate")
    tls_authorities: Path | None = Field(
        default=None, description="The CAs that sign client certificates. The default is the edge's"
    )
    own_rules: bool = Field(
        default=False, description="Whether the five settings below replace the edge's on this listener"
    )
    password_file: Path | None = Field(
        default=None, description="With own_rules: the accounts. If unset, no client can log in with a password"
    )
    acl_file: Path | None = Field(
        default=None, description="With own_rules: the topic ACLs. If unset, every topic is allowed"
    )
    allow_anonymous: bool = Field(
        default=False, description="With own_rules: whether clients may connect without a user name"
    )
    use_username_as_clientid: bool = Field(
        default=False, description="With own_rules: whether the user name replaces the client id"
    )
    use_identity_as_username: bool = Field(
        default=True, description="With own_rules: if false, a client with a certificate must also log in"
    )

    @field_validator("listen")
    @classmethod
    def _listen(cls, text: str) -> str:
        return str(Address.parse(text))

    @model_validator(mode="after")
    def _nothing_is_ignored(self) -> Self:
        for switch, names in (
            ("tls", ("require_certificate", "tls_certificate", "tls_key")),
            ("require_certificate", ("tls_authorities",)),
            ("tls_certificate", ("tls_key",)),
            ("tls_key", ("tls_certificate",)),
            ("own_rules", ("password_file", "acl_file", "allow_anonymous", "use_username_as_clientid")),
        ):
            for name in names:
                if getattr(self, name) and not getattr(self, switch):
                    raise ValueError(f"the listener {self.listen} has {name}: set {switch} too")
        if not self.use_identity_as_username and not self.own_rules:
            raise ValueError(f"the listener {self.listen} has use_identity_as_username: set own_rules too")
        return self


class CommandRule(BaseModel):
    """Defines which targets the commands of one channel may reach."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    channel: str = Field(default="", description="The channel that this rule applies to. Empty means tidegate.commands")
    devices: tuple[str, ...] = Field(
        default=("*",), description="The client ids that the channel may send commands to, as patterns with * and ?"
    )
    topics: tuple[str, ...] = Field(
        default=(), description="Filters for the topics that a command may use instead of the device's command topic"
    )
    edge: bool = Field(
        default=False,
        description="Whether the channel may send commands to the edge itself, such as desired configuration",
    )

    @field_validator("topics")
    @classmethod
    def _topics(cls, topics: tuple[str, ...]) -> tuple[str, ...]:
        return _check_filters(topics)


class EdgeSettings(LogSettings, UplinkSettings):
    """All settings of an edge."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    listen: str = Field(
        default="127.0.0.1:1883", description="HOST:PORT at which devices connect. Port 0 picks a free port"
    )
    tls_listen: str | None = Field(
        default=None, description="An additional HOST:PORT at which devices connect with TLS and client certificates"
    )
    tls_require_certificate: bool = Field(
        default=True, description="If false, devices at tls_listen need no certificate, and log in as they do at listen"
    )
    listen_ws: str | None = Field(default=None, description="HOST:PORT for MQTT over WebSocket, which browsers use")
    listen_wss: str | None = Field(
        default=None,
        description="HOST:PORT for MQTT over WebSocket with TLS, using tls_certificate. Clients log in as they do at "
        "listen",
    )
    listeners: tuple[ListenerSettings, ...] = Field(
        default=(),
        max_length=32,
        examples=[[{"listen": "127.0.0.1:1884", "own_rules": True}]],
        description="Additional listeners, each of which can have its own certificate and access rules",
    )
    join: str | None = Field(
        default=None,
        description="HOST:PORT of a bridge's join_listen, where the edge renews its certificate and fetches "
        "revocations",
    )
    allow_anonymous: bool = Field(
        default=False, description="With password_file: whether clients may also connect without a user name"
    )
    password_file: Path | None = Field(
        default=None,
        description="Device accounts in mosquitto's format (see `tidegate passwd`). If set, devices at listen must "
        "log in",
    )
    acl_file: Path | None = Field(
        default=None,
        description="The topics that devices may publish and subscribe to, in mosquitto's format. If unset, all are "
        "allowed",
    )
    use_username_as_clientid: bool = Field(
        default=False,
        description="Whether a device's user name or certificate name replaces its client id, also in its events",
    )
    trust_usernames: bool = Field(
        default=False, description="Without a password_file, accept any user name unchecked, as mosquitto does"
    )
    client_id_prefix: str = Field(default="", description="Only clients whose id begins with this text may connect")
    access_dialect: Dialect = Field(
        default="tidegate",
        description="Read password_file and acl_file as this mosquitto version does: skip invalid accounts, expand "
        "%u and "
        "%c",
    )
    commands: tuple[CommandRule, ...] = Field(
        default=(CommandRule(edge=True),),
        max_length=100,
        examples=[[{"channel": "heating", "devices": ["valve-*"]}]],
        description="Rules for which channels may send commands to which devices. Other commands are refused",
    )
    forward: tuple[str, ...] = Field(
        default=("#",), description="Filters for the topics that are stored as events and forwarded to the core"
    )
    local: tuple[str, ...] = Field(
        default=(),
        examples=[["zigbee2mqtt/bridge/#"]],
        description="Filters for the topics that stay at the site, even if they match forward",
    )
    streams: tuple[StreamSettings, ...] = Field(
        default=(), max_length=STREAMS_MAX - 2, description="Streams, and which topics go to them"
    )
    default_stream: str = Field(default="events", description="The stream for topics that match no other stream")
    default_partition_by: PartitionBy = Field(
        default="edge", description="Whether the default stream is partitioned by edge or by device"
    )
    connections_max: int = Field(
        default=1_000,
        ge=1,
        le=100_000,
        description="The most devices that may be connected at once. Further ones are refused as server busy",
    )
    user_connections_max: int | None = Field(
        default=None, ge=1, description="The most connections of one user name. By default there is no such limit"
    )
    user_share_percent: int = Field(
        default=100,
        ge=1,
        le=100,
        description="The percentage of the subscription and retained message limits that one user name may use",
    )
    message_bytes_max: int = Field(
        default=MESSAGE_BYTES_DEFAULT,
        ge=1,
        le=64 * _MIB,
        description="The largest payload. An event must also fit in the bridge's batch_bytes_max",
    )
    sessions_max: int = Field(
        default=20_000,
        ge=1,
        description="The most sessions to keep, never fewer than connections_max. The one that has been offline "
        "longest is "
        "dropped first",
    )
    session_expiry_s_max: int = Field(
        default=604_800,
        ge=0,
        le=0xFFFF_FFFF,
        validation_alias=AliasChoices("session_expiry_s_max", "session_expiry_max_s"),
        description="The longest time that a session is kept after its client disconnects",
    )
    device_keepalive_s_max: int = Field(
        default=3_600,
        ge=1,
        le=65_535,
        validation_alias=AliasChoices("device_keepalive_s_max", "device_keepalive_max_s"),
        description="The keep-alive assigned to MQTT 5 clients that ask for a longer one, or for none",
    )
    in_flight_messages_max: int = Field(
        default=100,
        ge=1,
        le=10_000,
        validation_alias=AliasChoices("in_flight_messages_max", "inflight_messages_max"),
        description="The most unacknowledged QoS 1 and 2 messages sent to one subscriber",
    )
    queue_messages_max: int = Field(
        default=10_000,
        ge=1,
        description="The most QoS 1 and 2 messages queued for one subscriber. Newer ones are dropped",
    )
    queue_bytes_max: int = Field(
        default=4 * _MIB,
        ge=1,
        description="The most bytes queued for one subscriber, counting 300 extra per message. One message always fits",
    )
    queue_total_bytes_max: int = Field(
        default=64 * _MIB,
        ge=1,
        validation_alias=AliasChoices("queue_total_bytes_max", "queue_bytes_total_max"),
        description="The most bytes queued for all subscribers together",
    )
    queue_qos0_messages: bool = Field(
        default=False, description="Whether QoS 0 messages are also queued for a session whose client is offline"
    )
    allow_control_characters: bool = Field(
        default=True,
        description="If false, a client that sends a control character in a topic, name or property is disconnected, "
        "as in "
        "mosquitto",
    )
    retain_available: bool = Field(default=True, description="Whether messages are retained for later subscribers")
    retained_messages_max: int = Field(
        default=100_000,
        ge=0,
        description="The most topics with a retained message. Further messages are not retained, and the edge logs "
        "that",
    )
    retained_bytes_max: int = Field(
        default=32 * _MIB, ge=0, description="The most bytes of topics and payloads in all retained messages"
    )
    sys_interval_s: float = Field(
        default=10.0, ge=0, le=86_400, description="How often the $SYS/broker/# topics are updated. 0 turns them off"
    )
    ready_file: Path | None = Field(
        default=None, description="A file in which the edge writes its listening addresses once it is ready"
    )
    metrics_listen: str | None = Field(
        default=None,
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, without TLS. Off if unset",
    )

    @property
    def stream_policies(self) -> dict[str, StreamPolicy]:
        """The policy of each stream, by stream name."""
        return {stream.name: stream.policy for stream in self.streams}

    @property
    def endpoint_limits(self) -> EndpointLimits:
        """The limits of the edge's MQTT broker."""
        usual = EndpointLimits.for_connections(self.connections_max)
        return replace(
            usual,
            held_bytes_max=max(8 * _MIB, 4 * self.message_bytes_max),
            tls_buffer_bytes=8_192,
            qos2_total_max=98_304,
            payload_bytes_max=self.message_bytes_max,
            packet_bytes_max=self.message_bytes_max + _PACKET_SPARE_BYTES,
            sessions_max=max(self.sessions_max, self.connections_max),
            subscriptions_max=max(usual.subscriptions_max, 5 * self.sessions_max),
            session_expiry_max_s=self.session_expiry_s_max,
            keep_alive_max_s=self.device_keepalive_s_max,
            inflight_max=self.in_flight_messages_max,
            queued_messages_max=self.queue_messages_max,
            queued_bytes_max=self.queue_bytes_max,
            queued_bytes_total_max=self.queue_total_bytes_max,
            queue_qos0_messages=self.queue_qos0_messages,
            allow_control_characters=self.allow_control_characters,
            retain_available=self.retain_available,
            retained_messages_max=self.retained_messages_max,
            retained_bytes_max=self.retained_bytes_max,
            user_connections_max=self.user_connections_max,
            user_share=self.user_share_percent / 100,
        )

    @property
    def all_listeners(self) -> dict[str, ListenerSettings]:
        """Every address for devices, by the setting that names it."""
        found = {"listen": ListenerSettings(listen=self.listen)}
        if self.tls_listen is not None:
            found["tls_listen"] = ListenerSettings(
                listen=self.tls_listen, tls=True, require_certificate=self.tls_require_certificate
            )
        if self.listen_ws is not None:
            found["listen_ws"] = ListenerSettings(listen=self.listen_ws, protocol="websocket")
        if self.listen_wss is not None:
            found["listen_wss"] = ListenerSettings(listen=self.listen_wss, protocol="websocket", tls=True)
        return found | {f"listeners.{number}": listener for number, listener in enumerate(self.listeners)}

    @property
    def asks_for_certificates(self) -> bool:
        """Whether devices show certificates at some listener."""
        return any(listener.require_certificate for listener in self.all_listeners.values())

    def tls_of(self, listener: ListenerSettings) -> ServerTls | None:
        """Return a listener's certificate and trusted CAs, or None if it has no TLS or a file is not set."""
        certificate, key = listener.tls_certificate or self.tls_certificate, listener.tls_key or self.tls_key
        authorities = listener.tls_authorities or self.tls_authorities
        if not listener.tls or certificate is None or key is None:
            return None
        if not listener.require_certificate:
            return TlsCertificate(certificate, key)
        return None if authorities is None else TlsIdentity(certificate, key, authorities, edge=self.id)

    @field_validator("forward", "local")
    @classmethod
    def _filters(cls, topics: tuple[str, ...]) -> tuple[str, ...]:
        return _check_filters(topics)

    @field_validator("listen")
    @classmethod
    def _listen(cls, text: str) -> str:
        return str(Address.parse(text))

    @field_validator("metrics_listen", "tls_listen", "listen_ws", "listen_wss", "join")
    @classmethod
    def _other_listen(cls, text: str | None) -> str | None:
        return None if text is None else str(Address.parse(text))

    @field_validator("default_stream")
    @classmethod
    def _default_stream(cls, name: str) -> str:
        return _check_stream_name(name)

    @model_validator(mode="after")
    def _tls_has_an_identity(self) -> Self:
        for name, listener in self.all_listeners.items():
            if listener.tls and self.tls_of(listener) is None:
                files = ", tls_key and tls_authorities" if listener.require_certificate else " and tls_key"
                raise ValueError(f"{name} is set: set tls_certificate{files}")
        return self

    @model_validator(mode="after")
    def _user_names_are_checked(self) -> Self:
        has_names = self.password_file is not None or self.asks_for_certificates or self.trust_usernames
        if self.use_username_as_clientid and not has_names:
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
        if self.default_stream in names and (names[-1], self.streams[-1].topics) != (self.default_stream, ("#",)):
            raise ValueError(
                f"{self.default_stream} is the default stream, which takes the topics that no other stream names. "
                'To give it a policy, list it last, with topics = ["#"]'
            )
        return self
