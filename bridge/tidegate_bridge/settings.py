"""Defines and validates the settings of a bridge."""

import re
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.container_volume import lasting_host_name
from tidegate_runtime.kafka_client.login import Login, with_core_from_properties
from tidegate_runtime.tls.identity import ClientTls, TlsIdentity, TlsTrust, client_tls
from tidegate_wire.uplink import commands
from tidegate_wire.uplink.bridge_list import BRIDGES_MAX, BridgeAddresses
from tidegate_wire.uplink.bridge_report import SITE_KEY_STREAMS_MAX


class BridgeSettings(BaseModel):
    """How edges reach the bridge, how it reaches the core, and its limits. Set either `listen` or `broker`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    listen: str | None = Field(default=None, description="HOST:PORT at which edges connect. Port 0 picks a free port.")
    advertise: str | None = Field(
        default=None,
        examples=["bridge-2.example:8883"],
        description="With listen: HOST:PORT at which edges reach this bridge. Edges learn the addresses of all bridges "
        "that set it, and fail over between them.",
    )
    further_ports: tuple[int, ...] = Field(
        default=(),
        max_length=BRIDGES_MAX - 1,
        description="With listen: the uplink ports of further bridges on this machine, to use more cores. This bridge "
        "starts one process for each port, with its own settings. Their names end in .2, .3 and so on, and their "
        "metrics ports rise in steps of 100.",
    )
    spread_sites: bool = Field(
        default=False,
        description="Whether each edge chooses its bridge by a hash of its name, among the bridges that set advertise. "
        "If false, an edge stays with the bridge that it has until that bridge fails.",
    )
    spread_window_s: int = Field(
        default=600,
        ge=1,
        le=86_400,
        description="With spread_sites: an edge that is not at its own bridge moves there at a random time within this "
        "window. Allow at least a second for every 20 sites that one bridge gets.",
    )
    broker: str | None = Field(
        default=None,
        description="mqtt://HOST:PORT of an MQTT broker that carries the edges' uplinks. Set it instead of listen. Use "
        "mqtts:// for TLS, and USER:PASSWORD@HOST:PORT to log in.",
    )
    core: tuple[str, ...] = Field(
        min_length=1, description="HOST:PORT of one or more core nodes, or of any Kafka cluster's brokers."
    )
    core_nodes_file: Path | None = Field(
        default=None,
        examples=["/var/lib/tidegate/bridge/core-nodes.json"],
        description="A file in which the bridge keeps the addresses of the core's nodes. With it, the bridge also "
        "starts while all nodes in core are offline. The addresses are ignored once core changes.",
    )
    cluster_file: Path | None = Field(
        default=None,
        examples=["/var/lib/tidegate/bridge/cluster.json"],
        description="A file in which the bridge keeps its cluster's id. The bridge then refuses a wiped or different "
        "cluster, except after `tidegate cluster move`. Unset: cluster.json in an installed service's state "
        "directory, or beside core_nodes_file.",
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="This bridge's certificate (PEM). If it is set, the bridge uses TLS with edges and with the core.",
    )
    tls_key: Path | None = Field(default=None, description="The private key of tls_certificate (PEM, no passphrase).")
    tls_authorities: Path | None = Field(
        default=None, description="The certificate authorities (CAs) that this bridge trusts (PEM)."
    )
    client_properties: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/client.properties"],
        description="A Kafka client properties file with the login to the core. If core is unset, the file also "
        "provides "
        "the addresses.",
    )
    security_protocol: str | None = Field(
        default=None,
        examples=["SASL_SSL"],
        description="How to connect to the core: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL. With sasl_username, the "
        "default is SASL_SSL.",
    )
    sasl_mechanism: str | None = Field(
        default=None,
        examples=["OAUTHBEARER"],
        description="PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 (the default) or OAUTHBEARER (needs oauth_token_url).",
    )
    sasl_username: str | None = Field(
        default=None,
        examples=["bridge-1"],
        description="The user name for the core. With OAUTHBEARER, it is the client id.",
    )
    sasl_password_file: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/bridge.password"],
        description="A file with the password or client secret. If unset, TIDEGATE_SASL_PASSWORD is used.",
    )
    oauth_token_url: str | None = Field(
        default=None,
        examples=["https://login.example/token"],
        description="The URL of the OAuth token endpoint, for OAUTHBEARER.",
    )
    oauth_scope: str | None = Field(
        default=None, examples=["kafka"], description="The scope to request for OAuth tokens."
    )
    core_authorities: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/authority.crt"],
        description="The CAs that sign the core's certificates. If unset, the bridge uses the system's CAs when it "
        "logs in "
        "with SASL, and tls_authorities otherwise.",
    )
    site_authority: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/site-authority.pem"],
        description="The file site-authority.pem from `tidegate site init`. With it, the bridge accepts enrolled "
        "sites and "
        "rejects revoked ones.",
    )
    join_listen: str | None = Field(
        default=None,
        examples=["0.0.0.0:8884"],
        description="HOST:PORT at which sites enrol and renew their certificates. Needs site_authority.",
    )
    shared_listen: str | None = Field(
        default=None,
        examples=["0.0.0.0:443"],
        description="An additional HOST:PORT that serves as both listen and join_listen, for sites that can reach only "
        "one port. Needs listen and site_authority.",
    )
    shared_advertise: str | None = Field(
        default=None,
        examples=["gw.example.com:443"],
        description="HOST:PORT at which edges reach shared_listen, if a container or a router maps it to another port.",
    )
    join: str | None = Field(
        default=None,
        examples=["bridge-1.example:8884"],
        description="HOST:PORT of another bridge's join_listen, at which this bridge renews its certificate, and whose "
        "streams, command_channels, site_key_streams and limits for edges it follows. With it, "
        "site_authority may be site-authority.crt, which has no key. This bridge then signs no certificates.",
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
        description="How long a site's certificate is valid. It is renewed after a third of that time.",
    )
    edges_without_role: tuple[str, ...] = Field(
        default=(),
        description="New edges that may connect with a certificate that has no role, as patterns with * and ?. It "
        "applies "
        "only if this bridge's certificate has a role. Edges that have reported to this cluster before need no "
        "entry.",
    )
    streams: tuple[str, ...] = Field(
        default=("*",),
        description="The streams that edges may write to, as patterns with * and ?. tidegate.losses is always allowed. "
        "On your own Kafka, a whole name also adopts an existing topic.",
    )
    site_key_streams: tuple[str, ...] = Field(
        default=(),
        max_length=SITE_KEY_STREAMS_MAX,
        description="The streams whose record key is SITE/DEVICE instead of DEVICE, as patterns with * and ?.",
    )
    command_channels: tuple[str, ...] = Field(
        default=(),
        max_length=32,
        description="Additional command channels. Each is a stream tidegate.commands.NAME, which can have its own "
        "ACLs.",
    )
    stream_partitions: int = Field(
        default=4, ge=1, le=10_000, description="How many partitions a stream gets when a bridge creates it."
    )
    shared_subscription: bool = Field(
        default=True,
        description="With broker: whether to share the load with other bridges through a shared subscription, if the "
        "broker supports it. If false, this bridge receives every batch.",
    )
    connections_max: int = Field(
        default=12_000, ge=1, le=100_000, description="With listen: the most edges that may be connected at once."
    )
    uplink_deflate: bool = Field(
        default=True,
        description="With listen: whether edges may deflate their small messages. Turn it off to read the uplink in a "
        "packet capture.",
    )
    batch_bytes_max: int = Field(
        default=1_000_000,
        ge=1_024,
        le=64 * 1024 * 1024,
        description="The largest record batch that the bridge accepts. It warns if a stream's max.message.bytes is "
        "lower.",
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
        default=32, ge=1, le=1_000, description="The most batches that one edge may have in flight."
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
        description="The most bytes of batches on their way to the core, at least batch_bytes_max. At this limit the "
        "bridge asks edges to wait, and keeps as many bytes again for them.",
    )
    in_flight_batches_max: int = Field(
        default=4_096,
        ge=1,
        description="The most batches on their way to the core. At this limit the bridge asks edges to wait.",
    )
    request_timeout_ms: int = Field(
        default=10_000,
        ge=100,
        description="How long the bridge waits for a response from the core before it reconnects.",
    )
    retry_ms: int = Field(
        default=30_000,
        ge=0,
        description="How long the bridge retries a batch that the core can't store. After that, it asks the edge to "
        "send the batch again. If the core gives no answer at all, it keeps the batch of an edge that waits.",
    )
    bridge_id: str | None = Field(
        default=None,
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._:-]{0,127}$",
        description="The bridge's name in tidegate.bridges. The default is the host name and the address in listen or "
        "broker.",
    )
    ready_file: Path | None = Field(default=None, description="A JSON file that the bridge writes once it is ready.")
    metrics_listen: str | None = Field(
        default=None,
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, without TLS. Off if unset.",
    )

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """The bridge's certificate, key and CAs, or None if it has none."""
        if isinstance(self.broker_tls, TlsTrust):  # tls_authorities alone only verifies the broker
            return None
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    @property
    def broker_tls(self) -> ClientTls | None:
        """The TLS configuration for `broker`, or None for plain text."""
        if self.broker is None or not MqttUrl.parse(self.broker).is_tls:
            return None
        return client_tls(self.tls_certificate, self.tls_key, self.tls_authorities)

    def login(self) -> Login:
        """Return the credentials for the core.

        Raises:
            ConfigError: the login settings contradict each other, or a file can't be used.
        """
        return Login.from_settings(vars(self), self.tls_identity)

    @property
    def name(self) -> str:
        """The bridge's name, which stays the same across restarts."""
        if self.bridge_id:
            return self.bridge_id
        host = lasting_host_name("bridge", is_exclusive=True)
        return f"{host}-{self.listen or MqttUrl.parse(self.broker or '').address}"

    @property
    def advertised(self) -> BridgeAddresses:
        """The addresses that edges learn for this bridge. Without `advertise`, the uplink's is empty."""
        return BridgeAddresses(uplink=self.advertise or "", join=self.advertised_join, shared=self.advertised_shared)

    @property
    def advertised_join(self) -> str:
        """The address at which edges reach `join_listen`, or empty if it is not known."""
        return self._advertised(self.join_listen)

    @property
    def advertised_shared(self) -> str:
        """The same for `shared_listen`."""
        return (self.shared_listen and self.shared_advertise) or self._advertised(self.shared_listen)

    def _advertised(self, listen: str | None) -> str:
        if self.advertise is None or listen is None or not (port := Address.parse(listen).port):
            return ""
        return str(Address(Address.parse(self.advertise).host, port))

    @field_validator("advertise", "shared_advertise")
    @classmethod
    def _check_advertise(cls, value: str | None) -> str | None:
        if value is not None and ((address := Address.parse(value)).host in ("0.0.0.0", "::") or not address.port):
            raise ValueError(f"edges can't connect to {address}: give this machine's DNS name or address, and a port")
        return value

    @field_validator("listen", "advertise", "metrics_listen", "join_listen", "shared_listen", "join")
    @classmethod
    def _check_listen(cls, value: str | None) -> str | None:
        return None if value is None else str(Address.parse(value))

    @field_validator("broker")
    @classmethod
    def _check_broker(cls, value: str | None) -> str | None:
        return None if value is None else MqttUrl.parse(value).secret_text

    @field_validator("site_key_streams")
    @classmethod
    def _check_site_key_streams(cls, patterns: tuple[str, ...]) -> tuple[str, ...]:
        for pattern in patterns:
            if re.fullmatch(r"[A-Za-z0-9._*?-]{1,249}", pattern) is None:
                raise ValueError(f"{pattern!r} can't match a stream: use letters, digits, `.`, `_`, `-`, `*` and `?`")
            if pattern.startswith("tidegate."):
                raise ValueError(f"the keys of Tidegate's own streams can't be changed: remove {pattern}")
        return patterns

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
        return with_core_from_properties(values)

    @model_validator(mode="before")
    @classmethod
    def _authorities_of_the_core(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Apply tls_authorities to the core if the bridge logs in with SASL and uses TLS for nothing else."""
        given = {name for name, value in values.items() if value is not None}
        if (
            given & {"sasl_username", "client_properties", "security_protocol"}
            and given & {"tls_authorities", "tls_certificate", "tls_key", "core_authorities"} == {"tls_authorities"}
            and not str(values.get("broker")).startswith("mqtts")
        ):
            return values | {"core_authorities": values["tls_authorities"], "tls_authorities": None}
        return values

    @model_validator(mode="after")
    def _check_further_ports(self) -> Self:
        if not self.further_ports:
            return self
        if wrong := [port for port in self.further_ports if not 1_024 <= port <= 65_535]:
            raise ValueError(f"a further bridge can't listen on port {wrong[0]}: choose ports from 1024 to 65535")
        if self.listen is None:
            raise ValueError("further_ports needs listen: bridges that subscribe at a broker have no ports")
        if self.site_authority and not (self.join or (self.join_listen and Address.parse(self.join_listen).port)):
            raise ValueError("further_ports needs join, or join_listen with a fixed port, to renew certificates")
        listens = filter(None, (self.listen, self.join_listen, self.shared_listen, self.metrics_listen))
        ports = [*self.further_ports, *(Address.parse(one).port for one in listens)]
        if twice := [port for port in self.further_ports if ports.count(port) > 1]:
            raise ValueError(f"port {twice[0]} is used twice: give each bridge in further_ports a port of its own")
        return self

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        if (self.listen is None) == (self.broker is None):
            raise ValueError("a bridge either listens itself or subscribes at a broker: set one of listen and broker")
        if self.advertise is not None and self.listen is None:
            raise ValueError("advertise needs listen: edges don't connect to a bridge that subscribes at a broker")
        if self.shared_listen is not None and (self.listen is None or self.site_authority is None):
            raise ValueError("shared_listen needs listen and site_authority: it serves both uplinks and joining sites")
        if self.join is not None and self.site_authority is None:
            raise ValueError("join needs site_authority: give it the file site-authority.crt from the CA's folder")
        _ = self.tls_identity  # raises where one of its three settings is missing
        if self.in_flight_bytes_max < self.batch_bytes_max:
            raise ValueError("in_flight_bytes_max is less than batch_bytes_max: the largest batch would never fit")
        return self
