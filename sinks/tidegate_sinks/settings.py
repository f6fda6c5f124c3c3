"""The settings that all sinks share: what to read, and how to log in to the core."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate import Login
from tidegate_runtime.address import Address
from tidegate_runtime.files import read_text
from tidegate_runtime.kafka_client.client_files import GROUP_PREFIX_KEY, ClientProperties
from tidegate_runtime.kafka_client.login import bootstrap_servers
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import SHARE_PREFIX, check_topic_filter, filter_matches

MIB: Final = 1024 * 1024

ALL_STREAMS: Final = "*"

_STREAM_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")


class SinkSettings(BaseModel):
    """The base of each sink's settings."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    core: tuple[str, ...] = Field(
        min_length=1,
        examples=[["127.0.0.1:9092"]],
        description="HOST:PORT of one or more core nodes, or of any Kafka cluster's brokers.",
    )
    stream: tuple[str, ...] = Field(
        default=(),
        min_length=1,
        examples=[[ALL_STREAMS]],
        description="The streams to copy. The sink waits for a missing stream. * stands for all of your streams, also "
        "later ones. Unset: * for a table or Parquet folder that was new at the sink's first start, otherwise events.",
    )
    topic: tuple[str, ...] = Field(
        default=(),
        examples=[["sensors/+/temperature", "alarms/#"]],
        description="Copy only the events whose MQTT topic matches one of these topic filters. Unset: all events.",
    )
    group: str | None = Field(
        default=None,
        min_length=1,
        examples=["tidegate-sink-reports"],
        description="The consumer group. Sinks in one group share the partitions, so they need the same destination. "
        "Unset: tidegate-sink-KIND- and a hash of the destination, after the name of the reader in client_properties.",
    )
    until_end: bool = Field(default=False, description="Copy the events that the streams hold now, then exit.")
    batch_events_max: int = Field(default=20_000, ge=1, le=5_000_000, description="The most events in one batch.")
    batch_bytes_max: int = Field(
        default=16 * MIB, ge=1_024, le=1024 * MIB, description="A batch is written when its payloads reach this size."
    )
    batch_wait_s: float = Field(
        default=0.2, ge=0.001, le=86_400, description="A batch is written this long after its first event was read."
    )
    session_timeout_ms: int = Field(
        default=10_000,
        ge=1_000,
        le=300_000,
        description="How long the group waits for a sink that crashed before another sink gets its partitions.",
    )
    skip_unreadable: bool = Field(
        default=True, description="Log, count and skip a record batch that can't be decoded. False: exit with code 5."
    )
    tls_certificate: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/sink.crt"],
        description="The sink's client certificate (PEM) for the core.",
    )
    tls_key: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/sink.key"],
        description="The key of tls_certificate (PEM, no passphrase).",
    )
    tls_authorities: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/authority.crt"],
        description="The CA certificates (PEM) that verify the core. Unset: those of the system.",
    )
    client_properties: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/client.properties"],
        description="A Kafka client's properties file with the login to the core, and its addresses if core is unset.",
    )
    security_protocol: str | None = Field(
        default=None,
        examples=["SASL_SSL"],
        description="PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL (the default with sasl_username).",
    )
    sasl_mechanism: str | None = Field(
        default=None,
        examples=["OAUTHBEARER"],
        description="PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 (if unset) or OAUTHBEARER (with oauth_token_url).",
    )
    sasl_username: str | None = Field(
        default=None, examples=["sink"], description="The user name at the core, or the client id for OAUTHBEARER."
    )
    sasl_password_file: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/sink.password"],
        description="A file with the password or client secret. Unset: the variable TIDEGATE_SASL_PASSWORD has it.",
    )
    oauth_token_url: str | None = Field(
        default=None, examples=["https://login.example/token"], description="The token endpoint for OAUTHBEARER."
    )
    oauth_scope: str | None = Field(default=None, examples=["kafka"], description="The scope of requested tokens.")
    ready_file: Path | None = Field(
        default=None,
        examples=["/run/tidegate/sink.json"],
        description="Written as JSON when the sink has reached the core and its destination.",
    )
    metrics_listen: str | None = Field(
        default=None,
        examples=["127.0.0.1:9467"],
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, without TLS. Off if unset.",
    )

    def group_prefix(self) -> str:
        """The start of the default group's name, which a file from `tidegate reader add` sets."""
        return ClientProperties.read(self.client_properties).get(GROUP_PREFIX_KEY) if self.client_properties else ""

    def selects(self, topic: str) -> bool:
        """Whether the sink copies the events with this MQTT topic."""
        return not self.topic or any(filter_matches(one.split("/"), topic.split("/")) for one in self.topic)

    def login(self) -> Login:
        """The login to the core.

        Raises:
            ConfigError: the settings contradict each other, or a file can't be used.
        """
        identity = self._identity()
        return Login.from_settings(
            vars(self) | {"core_authorities": None if identity else self.tls_authorities}, identity
        )

    def _identity(self) -> TlsIdentity | None:
        if self.tls_certificate is None and self.tls_key is None:
            return None
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    @field_validator("core")
    @classmethod
    def _check_core(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(str(Address.parse(address)) for address in addresses)

    @field_validator("stream")
    @classmethod
    def _check_streams(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        for name in names:
            if name != ALL_STREAMS and (not _STREAM_NAME.fullmatch(name) or name in {".", ".."}):
                raise ValueError(
                    f"{name!r} is not a stream name: use up to 249 letters, digits, '.', '_' and '-', or * alone"
                )
        return tuple(sorted(set(names)))

    @field_validator("topic")
    @classmethod
    def _check_topics(cls, filters: tuple[str, ...]) -> tuple[str, ...]:
        for text in filters:
            try:
                check_topic_filter(text)
            except MalformedPacketError as error:
                raise ValueError(str(error)) from error
            if text.startswith(SHARE_PREFIX):
                raise ValueError(f"{text!r} is a shared subscription: give only its filter, and share with group")
        return tuple(sorted(set(filters)))

    @field_validator("metrics_listen")
    @classmethod
    def _check_listen(cls, address: str | None) -> str | None:
        return None if address is None else str(Address.parse(address))

    @model_validator(mode="before")
    @classmethod
    def _core_from_properties(cls, values: dict[str, Any]) -> dict[str, Any]:
        if "core" in values or not isinstance(values.get("client_properties"), str | Path):
            return values
        try:
            servers = bootstrap_servers(Path(values["client_properties"]))
        except ConfigError as error:
            raise ValueError(f"client_properties: {error}") from error
        return values | {"core": servers} if servers else values

    @model_validator(mode="after")
    def _check_identity(self) -> Self:
        self._identity()  # raises if one of its three settings is missing
        return self


def read_secret(path: Path) -> str:
    """The content of a password file, without its line ending.

    Raises:
        ConfigError: the file can't be read, or is empty.
    """
    secret = read_text(path, bytes_max=MIB).rstrip("\n")
    if not secret:
        raise ConfigError(f"{path} is empty", hint="write the password into it")
    return secret
