"""The settings of a bridge."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.kafka_client.login import Login, bootstrap_servers
from tidegate_runtime.tls.identity import ClientTls, TlsIdentity, TlsTrust, client_tls
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink import commands


class BridgeSettings(BaseModel):
    """Where uplinks come in, where the core is, and how much is held at most. Exactly one of `listen` and `broker`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    listen: str | None = Field(default=None, description="HOST:PORT on which edges connect; port 0 takes a free one.")
    broker: str | None = Field(
        default=None,
        description="mqtt://HOST:PORT of an MQTT broker through which the edges' uplinks pass, instead of listen; "
        "mqtts:// with TLS, USER:PASSWORD@HOST:PORT to log in.",
    )
    core: tuple[str, ...] = Field(
        min_length=1, description="HOST:PORT of one or more core nodes, or of any Kafka cluster's brokers."
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="This bridge's certificate (PEM); with it, edges connect in TLS, and the core is spoken to in TLS.",
    )
    tls_key: Path | None = Field(default=None, description="The key of tls_certificate (PEM, no passphrase).")
    tls_authorities: Path | None = Field(
        default=None, description="The authorities (PEM) whose certificates this bridge believes."
    )
    client_properties: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/client.properties"],
        description="A Kafka client's properties file with the login to the core, and its addresses if core is unset.",
    )
    security_protocol: str | None = Field(
        default=None,
        examples=["SASL_SSL"],
        description="Towards the core: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL; with sasl_username the last.",
    )
    sasl_mechanism: str | None = Field(
        default=None,
        examples=["OAUTHBEARER"],
        description="PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 (if unset) or OAUTHBEARER (with oauth_token_url).",
    )
    sasl_username: str | None = Field(
        default=None, examples=["bridge-1"], description="Who logs in to the core; for OAUTHBEARER the client id."
    )
    sasl_password_file: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/bridge.password"],
        description="Holds the password or client secret; unset: the variable TIDEGATE_SASL_PASSWORD does.",
    )
    oauth_token_url: str | None = Field(
        default=None, examples=["https://login.example/token"], description="Where tokens for OAUTHBEARER are given."
    )
    oauth_scope: str | None = Field(
        default=None, examples=["kafka"], description="The scope that tokens are asked for."
    )
    core_authorities: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/authority.crt"],
        description="The authorities of the core's certificates; unset: with a login the system's, else "
        "tls_authorities.",
    )
    site_authority: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/site-authority.pem"],
        description="site-authority.pem of `tidegate site init`: sites that joined are let in, revoked ones are not.",
    )
    join_listen: str | None = Field(
        default=None,
        examples=["0.0.0.0:8884"],
        description="With site_authority: HOST:PORT at which sites join and renew their certificates.",
    )
    site_list_file: Path | None = Field(
        default=None,
        examples=["/var/lib/tidegate/bridge/site-list.jsonl"],
        description="With site_authority: the bridge's copy of tidegate.sites, with which it detects a rolled-back "
        "cluster. Unset: a file in systemd's state directory, or else beside tls_certificate.",
    )
    site_certificate_days: float = Field(
        default=365,
        gt=0,
        le=3_650,
        description="How long a site's certificate is valid; it is renewed after a third of that.",
    )
    edges_without_role: tuple[str, ...] = Field(
        default=(),
        description="If this bridge's certificate has a role: new edges that may connect although theirs has none, as "
        "patterns with * and ?. Edges that have reported to this cluster before need no entry.",
    )
    streams: tuple[str, ...] = Field(
        default=("*",),
        description="The streams that edges may write, as patterns with * and ?; tidegate.losses is always one.",
    )
    command_channels: tuple[str, ...] = Field(
        default=(),
        max_length=32,
        description="Channels of commands beside tidegate.commands: each is the stream tidegate.commands.NAME, with "
        "ACLs of its own.",
    )
    stream_partitions: int = Field(
        default=4, ge=1, le=10_000, description="How many partitions a stream gets when a bridge creates it."
    )
    shared_subscription: bool = Field(
        default=True,
        description="With broker: share the uplinks with other bridges where the broker can; false: take all of them.",
    )
    connections_max: int = Field(
        default=5_000, ge=1, le=100_000, description="With listen: edges connected at once; more are refused."
    )
    batch_bytes_max: int = Field(
        default=1_000_000,
        ge=1_024,
        le=64 * 1024 * 1024,
        description="The largest record batch taken; the bridge warns where a stream's max.message.bytes is less.",
    )
    records_bytes_max: int = Field(
        default=16 * 1024 * 1024,
        ge=1_024,
        le=64 * 1024 * 1024,
        description="The most bytes that a batch may decompress to. A value below batch_bytes_max counts as that.",
    )
    edge_streams_max: int = Field(
        default=100,
        ge=0,
        description="How many streams one edge may create while this bridge runs. Existing streams do not count.",
    )
    window_batches_max: int = Field(
        default=32, ge=1, le=1_000, description="How many batches an edge is told to have in flight at most."
    )
    partition_batches_max: int | None = Field(
        default=None,
        ge=1,
        le=5,
        description="How many batches of one partition an edge may have in flight. Unset: 5 with the built-in core, "
        "and 1 with any other cluster. With more than 1, a restart of Apache Kafka can cause duplicates.",
    )
    in_flight_bytes_max: int = Field(
        default=64 * 1024 * 1024,
        ge=1_024,
        description="Bytes of batches taken and not yet answered; beyond it nothing more is read.",
    )
    in_flight_batches_max: int = Field(
        default=4_096, ge=1, description="Batches taken and not yet answered; beyond it nothing more is read."
    )
    request_timeout_ms: int = Field(
        default=10_000, ge=100, description="How long the core may take to answer; then the connection is made anew."
    )
    retry_ms: int = Field(
        default=30_000,
        ge=0,
        description="How long a batch is tried while the core can't take it; then the edge is told to send it again.",
    )
    bridge_id: str | None = Field(
        default=None,
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._:-]{0,127}$",
        description="The bridge's name in tidegate.bridges; unset: the host's name and what it listens on.",
    )
    ready_file: Path | None = Field(default=None, description="Written as JSON when the bridge serves.")
    metrics_listen: str | None = Field(
        default=None,
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, in clear text; unset: not served.",
    )

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """Who this bridge is in TLS; None: it speaks plain text."""
        if isinstance(self.broker_tls, TlsTrust):  # tls_authorities alone are the broker's
            return None
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    @property
    def broker_tls(self) -> ClientTls | None:
        """How `broker` is spoken to; None: in plain text."""
        if self.broker is None or not MqttUrl.parse(self.broker).is_tls:
            return None
        return client_tls(self.tls_certificate, self.tls_key, self.tls_authorities)

    def login(self) -> Login:
        """How this bridge gets into the core.

        Raises:
            ConfigError: the settings for it do not fit together, or a file can't be used.
        """
        return Login.from_settings(vars(self), self.tls_identity)

    @property
    def name(self) -> str:
        """What the bridge is called; the same after a restart."""
        return self.bridge_id or f"{socket.gethostname()}-{self.listen or MqttUrl.parse(self.broker or '').address}"

    @field_validator("listen", "metrics_listen", "join_listen")
    @classmethod
    def _check_listen(cls, value: str | None) -> str | None:
        return None if value is None else str(Address.parse(value))

    @field_validator("broker")
    @classmethod
    def _check_broker(cls, value: str | None) -> str | None:
        return None if value is None else MqttUrl.parse(value).secret_text

    @field_validator("command_channels")
    @classmethod
    def _check_channels(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        for name in names:
            if commands.NAME.fullmatch(name) is None:
                raise ValueError(f"{name!r} can't name a channel: it has to match {commands.NAME.pattern}")
        return tuple(dict.fromkeys(names))

    @field_validator("core")
    @classmethod
    def _check_core(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(str(Address.parse(address)) for address in value)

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

    @model_validator(mode="before")
    @classmethod
    def _authorities_of_the_core(cls, values: dict[str, Any]) -> dict[str, Any]:
        """As for every command: with a login, tls_authorities needs no certificate where nothing else speaks TLS."""
        given = {name for name, value in values.items() if value is not None}
        if (
            given & {"sasl_username", "client_properties", "security_protocol"}
            and given & {"tls_authorities", "tls_certificate", "tls_key", "core_authorities"} == {"tls_authorities"}
            and not str(values.get("broker")).startswith("mqtts")
        ):
            return values | {"core_authorities": values["tls_authorities"], "tls_authorities": None}
        return values

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        if (self.listen is None) == (self.broker is None):
            raise ValueError("a bridge either listens itself or subscribes at a broker: set one of listen and broker")
        _ = self.tls_identity  # raises where one of its three settings is missing
        if self.in_flight_bytes_max < self.batch_bytes_max:
            raise ValueError("in_flight_bytes_max is less than batch_bytes_max: the largest batch would never fit")
        return self
