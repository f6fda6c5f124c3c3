"""Defines and validates the settings of an edge."""

from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_broker.limits import EndpointLimits
from tidegate_edge.devices.acl_file import Dialect
from tidegate_edge.event_log.commit_policy import FEW_WRITES
from tidegate_edge.event_log.settings import LogSettings
from tidegate_edge.event_log.storage.schema import STREAMS_MAX
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.silence.quiet_days import check_quiet_day
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.stream_settings import PartitionBy, StreamSettings, check_stream_name, check_topic_filters
from tidegate_edge.uplink.settings import UplinkSettings
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import ServerTls, TlsCertificate, TlsIdentity
from tidegate_runtime.tls.rotations import steps_file

MESSAGE_BYTES_DEFAULT: Final = 1_000_000
"""The default limit for one record batch, both in a bridge and in a Kafka broker."""
_PACKET_SPARE_BYTES: Final = 48_576
"""Room for the topic and properties. With the default payload limit, a packet may have 1 MiB."""
_MIB: Final = 1024 * 1024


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
        return check_topic_filters(topics)


class EdgeSettings(LogSettings, UplinkSettings):
    """All settings of an edge."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    listen: str = Field(
        default="127.0.0.1:1883",
        description="HOST:PORT at which devices connect. Beyond loopback, they need a login. Port 0 picks a free port",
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
        default=False,
        description="Whether clients may connect without a login. If false, they may do so only at a loopback address, "
        "and only while the site has no passwords",
    )
    password_file: Path | None = Field(
        default=None,
        description="Device accounts in mosquitto's format (see `tidegate device password-file`). "
        "If set, devices at listen must "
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
    central_accounts: bool = Field(
        default=True, description="Whether the edge takes device accounts from `tidegate device`, over its uplink"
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
    quiet_s_max: int | None = Field(
        default=None,
        ge=0,
        le=2**32,
        description="The longest time without any reading before `tidegate status` reports the site. If unset, the "
        "edge learns it. With 0, stopped readings are never reported",
    )
    quiet_days: tuple[str, ...] = Field(
        default=(),
        max_length=400,
        examples=[["12-24..01-02", "2027-03-26"]],
        description="The days on which the site may send no readings, in the edge's time zone",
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
        default=10_000,
        ge=1,
        description="The most sessions to keep, never fewer than connections_max. The one that has been offline "
        "longest is "
        "dropped first",
    )
    session_expiry_s_max: int = Field(
        default=604_800,
        ge=0,
        le=0xFFFF_FFFF,
        description="The longest time that a session is kept after its client disconnects",
    )
    device_keepalive_s_max: int = Field(
        default=3_600,
        ge=1,
        le=65_535,
        description="The keep-alive assigned to MQTT 5 clients that ask for a longer one, or for none",
    )
    in_flight_messages_max: int = Field(
        default=100,
        ge=1,
        le=10_000,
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
        default=32 * _MIB,
        ge=1,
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
        default=50_000,
        ge=0,
        description="The most topics with a retained message. Further messages are not retained, and the edge logs "
        "that",
    )
    retained_bytes_max: int = Field(
        default=16 * _MIB, ge=0, description="The most bytes of topics and payloads in all retained messages"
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
    def saves_traffic(self) -> bool:
        """Whether the link is metered, or events wait longer for their batch than they would for a commit."""
        return self.metered or self.uplink_linger_ms >= FEW_WRITES.qos0_pause_ms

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
        """Whether any listener requires client certificates."""
        return any(listener.require_certificate for listener in self.all_listeners.values())

    def tls_of(self, listener: ListenerSettings) -> ServerTls | None:
        """Return a listener's certificate and trusted CAs, or None if it has no TLS or a file is not set."""
        certificate, key = listener.tls_certificate or self.tls_certificate, listener.tls_key or self.tls_key
        authorities = listener.tls_authorities or self.tls_authorities
        if not listener.tls or certificate is None or key is None:
            return None
        if not listener.require_certificate:
            return TlsCertificate(certificate, key)
        if authorities is None:
            return None
        rotations = steps_file(self.tls_certificate or certificate)
        return TlsIdentity(certificate, key, authorities, edge=self.id, rotations=rotations)

    @field_validator("forward", "local")
    @classmethod
    def _filters(cls, topics: tuple[str, ...]) -> tuple[str, ...]:
        return check_topic_filters(topics)

    @field_validator("quiet_days")
    @classmethod
    def _quiet_days(cls, entries: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(map(check_quiet_day, entries))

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
        return check_stream_name(name)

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
