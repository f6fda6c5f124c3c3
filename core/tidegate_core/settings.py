"""Defines and validates the settings of a core node."""

import re
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from tidegate_core.errors import InvalidLogConfig
from tidegate_core.log.config import LogConfig
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity, read_certificate

MIB = 1024 * 1024

_ALL_INTERFACES = ("0.0.0.0", "::")


_LISTENER = re.compile(r"([\w-]{1,64})=(?:((?:sasl_)?(?:plaintext|ssl))://)?([^/]+)", re.IGNORECASE)


class Listener(NamedTuple):
    """An address on which a node accepts connections."""

    name: str
    """The same on every node. Empty for `listen`, the only listener that accepts requests from other nodes."""
    address: Address
    advertised: Address
    is_tls: bool
    has_login: bool


def _parse_listeners(setting: str, entries: Iterable[str]) -> dict[str, tuple[str, Address]]:
    """Return each listener's protocol, if any, and address, by name."""
    parsed = {}
    for entry in entries:
        match = _LISTENER.fullmatch(entry)
        if match is None:
            raise ValueError(
                f"{setting}: {entry!r} is not NAME=HOST:PORT or NAME=PROTOCOL://HOST:PORT, with plaintext, ssl, "
                "sasl_plaintext or sasl_ssl"
            )
        if match[1].lower() in parsed:
            raise ValueError(f"{setting}: {match[1]} is there twice")
        parsed[match[1].lower()] = (match[2] or "").lower(), Address.parse(match[3])
    return parsed


def _check_address(text: str) -> str:
    return str(Address.parse(text))


def parse_voters(voters: Iterable[str]) -> dict[int, Address]:
    """Node ids and addresses of ID@HOST:PORT.

    Raises:
        ValueError: one is something else, or an id or address is there twice.
    """
    parsed: dict[int, Address] = {}
    for voter in voters:
        node_id, _, address = voter.partition("@")
        if not node_id.isdecimal() or not address:
            raise ValueError(f"{voter!r} is not ID@HOST:PORT, as in 1@10.0.0.1:9092")
        if int(node_id) in parsed:
            raise ValueError(f"voter {node_id} is there twice")
        parsed[int(node_id)] = Address.parse(address)
    if len(set(parsed.values())) < len(parsed):
        raise ValueError("two voters have the same address")
    return parsed


def _check_voters(voters: tuple[str, ...]) -> tuple[str, ...]:
    parse_voters(voters)
    return voters


def _check_superusers(names: tuple[str, ...]) -> tuple[str, ...]:
    for name in names:
        if not name or name.startswith("User:"):
            raise ValueError(f"{name!r} is not a valid name: write it as in the certificate, for example core-1")
    return names


def _check_topic_settings(settings: dict[str, str]) -> dict[str, str]:
    try:
        LogConfig.from_names(settings)
    except InvalidLogConfig as error:
        raise ValueError(str(error)) from error
    return settings


class CoreSettings(BaseModel):
    """The settings of a core node: its identity, listeners, data directory and limits."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    node_id: int = Field(default=1, ge=0, le=2**31 - 1, description="This node's id, unique in the cluster.")
    listen: Annotated[str, AfterValidator(_check_address)] = Field(
        default="127.0.0.1:9092", description="HOST:PORT to listen on; port 0 takes a free one."
    )
    advertise: Annotated[str, AfterValidator(_check_address)] | None = Field(
        default=None,
        description=(
            "HOST:PORT that clients are told to connect to. By default, and for port 0, it follows the listen address."
        ),
    )
    listeners: tuple[str, ...] = Field(
        default=(),
        description=(
            "Additional client listeners, each NAME=PROTOCOL://HOST:PORT, with the same names on every node. "
            "PROTOCOL is sasl_ssl or sasl_plaintext (passwords), ssl (certificates), or plaintext."
        ),
    )
    advertised_listeners: tuple[str, ...] = Field(
        default=(),
        description="NAME=HOST:PORT to advertise for each of listeners. The default is its listen address.",
    )
    data_dir: Path = Field(description="Directory for all data of this node.")
    voters: Annotated[tuple[str, ...], AfterValidator(_check_voters)] = Field(
        default=(),
        description=(
            "ID@HOST:PORT of the initial metadata voters, the same on every node. Empty for a single-node cluster. "
            "Once the cluster exists, a node only uses this list to find it, and one reachable entry is enough."
        ),
    )
    voters_file: Path | None = Field(
        default=None,
        examples=["/var/lib/tidegate/core-tls/voters.json"],
        description=(
            "A file outside data_dir in which this node keeps the current voters. It takes the place of voters until "
            "that setting changes, so a node with a new disk rejoins a cluster that has grown."
        ),
    )
    cluster_file: Path | None = Field(
        default=None,
        examples=["/var/lib/tidegate/core-tls/cluster.json"],
        description=(
            "A file outside data_dir in which this node keeps its cluster's id. If the data is gone or is another "
            "cluster's, the node then refuses to start as a new cluster. Unset: cluster.json beside voters_file, or "
            "in an installed service's /var/lib/tidegate/core-tls."
        ),
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="This node's certificate (PEM). With it, clients and nodes must connect with mutual TLS.",
    )
    tls_key: Path | None = Field(default=None, description="The key of tls_certificate (PEM, no passphrase).")
    tls_authorities: Path | None = Field(default=None, description="The CA certificates (PEM) that this node trusts.")
    superusers: Annotated[tuple[str, ...], AfterValidator(_check_superusers)] = Field(
        default=(),
        description=(
            "User and certificate names with full access (core nodes and administrators), the same on every node. "
            "ACLs apply to all others. If empty, certificate roles apply when this node's certificate has one, and "
            "otherwise every client except an edge has full access."
        ),
    )
    join: Annotated[str, AfterValidator(_check_address)] | None = Field(
        default=None,
        examples=["bridge.example:8884"],
        description="HOST:PORT of a bridge's join_listen, at which this node renews its certificate.",
    )
    ready_file: Path | None = Field(default=None, description="JSON file to write once the node is ready.")
    metrics_listen: Annotated[str, AfterValidator(_check_address)] | None = Field(
        default=None,
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, without TLS. Not served if unset.",
    )

    auto_create_topics: bool = Field(
        default=True, description="Create a topic when a client first asks for it, as Kafka does by default."
    )
    default_partitions: int = Field(
        default=4, ge=1, le=1000, description="Default number of partitions for a new topic."
    )
    offsets_partitions: int = Field(
        default=8, ge=1, le=1000, description="Partitions of __consumer_offsets. Fixed once that topic exists."
    )
    partitions_max: int = Field(
        default=4000,
        ge=1,
        description="Most partitions on this node. Each takes memory, startup time and open files.",
    )
    topic_defaults: Annotated[dict[str, str], AfterValidator(_check_topic_settings)] = Field(
        default_factory=dict,
        description="Default topic settings, under Kafka's names (retention.ms, ...).",
    )

    default_replication_factor: int = Field(
        default=3, ge=1, le=7, description="Default number of replicas for a new topic, capped at the number of nodes."
    )
    election_timeout_ms: int = Field(
        default=1000,
        ge=100,
        le=60_000,
        description="A node that is silent for this long is replaced as the leader of its partitions.",
    )
    heartbeat_interval_ms: int = Field(
        default=250,
        ge=10,
        description="How long a follower's fetch waits for records. At most a third of the election timeout.",
    )
    watchdog: bool = Field(
        default=True,
        description=(
            "In a cluster, run a second process that closes this node's connections while it hangs, so that clients "
            "fail over at once."
        ),
    )
    recovery_bytes_per_s: int = Field(
        default=64 * MIB,
        ge=MIB,
        description="Rate limit for replicas that lag far behind, which leaves bandwidth for new records.",
    )
    disk_free_bytes_min: int = Field(
        default=256 * MIB,
        ge=0,
        description=(
            "With less free disk space, a node transfers its leaderships to nodes that have more. If less than "
            "1/32 of its disk is free too, it refuses events, and still stores status reports, offsets and alarms."
        ),
    )
    disk_reserve_bytes: int = Field(
        default=48 * MIB,
        ge=0,
        le=1024 * MIB,
        description=(
            "Disk space that the node holds, so that it can start, delete events and store alarms when no byte is "
            "free. It takes at most 1/16 of the disk. With 0, the node creates no reserve."
        ),
    )
    scrub_bytes_per_s: int = Field(
        default=4 * MIB,
        ge=0,
        description=(
            "How fast this node rereads its logs to find corruption. The default covers 10 GB in 40 minutes. 0 "
            "disables it."
        ),
    )
    shutdown_timeout_s: float = Field(
        default=5.0, ge=0, description="How long a stopping node waits for other nodes to take over its partitions."
    )

    connections_max: int = Field(
        default=5000,
        ge=1,
        description=("Most client connections at once; more are closed at their first request. Nodes do not count."),
    )
    connection_idle_s: float = Field(
        default=600, gt=0, description="Close a connection that has been idle for this long, as Kafka does."
    )
    connection_stall_s: float = Field(
        default=30,
        gt=0,
        description="Close a connection that stalls for this long while sending a request or reading a response.",
    )
    request_bytes_max: int = Field(
        default=100 * MIB,
        ge=1024,
        le=2**31 - 1,
        description="The largest request, as Kafka's socket.request.max.bytes.",
    )
    requests_in_flight_max: int = Field(
        default=200, ge=1, description="Most unanswered requests per connection. Reading pauses at this limit."
    )
    connection_bytes_max: int = Field(
        default=32 * MIB,
        ge=1024,
        description=(
            "Most bytes of unanswered requests per connection, unless one request is larger. Reading pauses at this "
            "limit."
        ),
    )
    memory_bytes_max: int = Field(
        default=512 * MIB,
        ge=MIB,
        description="Memory for the requests and responses of all connections. Reading pauses at this limit.",
    )
    fetch_bytes_max: int = Field(
        default=8 * MIB,
        ge=1024,
        description="The largest Fetch response, whatever the client asks for, unless one batch is larger.",
    )
    fetch_wait_ms_max: int = Field(default=60_000, ge=0, description="The longest a Fetch may wait for records.")

    group_initial_delay_ms: int = Field(
        default=100,
        ge=0,
        description="How long an empty group waits for more members before its first assignment (KIP-134).",
    )
    group_members_max: int = Field(default=1000, ge=1, description="Most members in one consumer group.")
    groups_max: int = Field(
        default=10_000,
        ge=1,
        description="Most groups per partition of __consumer_offsets. Any client can create a group.",
    )
    group_session_timeout_ms_min: int = Field(
        default=6_000,
        ge=1,
        description="The shortest session timeout a member may ask for, as in Kafka.",
    )
    group_session_timeout_ms_max: int = Field(
        default=1_800_000,
        ge=1,
        description="The longest session timeout a member may ask for, as in Kafka.",
    )
    group_consumer_heartbeat_interval_ms: int = Field(
        default=3_000,
        ge=1,
        lt=2**31,
        description="How often a member with group.protocol=consumer (KIP-848) sends a heartbeat.",
    )
    group_consumer_session_timeout_ms: int = Field(
        default=45_000,
        ge=1,
        description="A member with group.protocol=consumer is removed after this long without a heartbeat.",
    )
    offsets_retention_minutes: int = Field(
        default=10_080,
        ge=1,
        description=(
            "The minimum time to keep a group without members. A group with offsets is kept as long as its topics, "
            "unless its coordinator holds more than half of groups_max."
        ),
    )

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """This node's TLS identity, or None if it does not use TLS."""
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    @cached_property
    def is_closed(self) -> bool:
        """Whether ACLs are in force; a certificate that is replaced changes that at the next start.

        Raises:
            ConfigError: the certificate can't be read.
        """
        if self.superusers:
            return True
        return self.tls_certificate is not None and read_certificate(self.tls_certificate).role is not None

    @property
    def further_listeners(self) -> list[Listener]:
        """The listeners from `listeners`. One without a protocol uses that of `listen`."""
        listening = _parse_listeners("listeners", self.listeners)
        told = _parse_listeners("advertised_listeners", self.advertised_listeners)
        if unknown := told.keys() - listening.keys():
            raise ValueError(f"advertised_listeners: there is no {min(unknown)} in listeners")
        found = []
        for name, (protocol, address) in listening.items():
            _, advertised = told.get(name, ("", address))
            is_tls = protocol.endswith("ssl") if protocol else self.tls_identity is not None
            if advertised.host in _ALL_INTERFACES:
                raise ValueError(f"advertised_listeners needs {name}=HOST:PORT: clients can't connect to {advertised}")
            if is_tls and self.tls_identity is None:
                raise ValueError(f"listeners: {name} speaks TLS: set tls_certificate, tls_key and tls_authorities")
            found.append(Listener(name, address, advertised, is_tls, has_login=protocol.startswith("sasl")))
        return found

    @model_validator(mode="after")
    def _check_tls(self) -> CoreSettings:
        identity = TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)
        has_login = any(listener.has_login for listener in self.further_listeners)
        if self.join is not None and identity is None:
            raise ValueError("join renews a certificate: set tls_certificate, tls_key and tls_authorities")
        if self.superusers and identity is None and not has_login:
            raise ValueError(
                "superusers needs TLS, which shows who a client is: set tls_certificate, tls_key and tls_authorities"
                "; or one of listeners with a login"
            )
        return self

    @model_validator(mode="after")
    def _check_advertise(self) -> CoreSettings:
        if self.advertise is None and Address.parse(self.listen).host in _ALL_INTERFACES:
            raise ValueError(f"advertise is needed with listen = {self.listen}: clients can't connect to that")
        return self

    @model_validator(mode="after")
    def _check_heartbeat(self) -> CoreSettings:
        if self.heartbeat_interval_ms * 3 > self.election_timeout_ms:
            raise ValueError(
                "heartbeat_interval_ms is above a third of election_timeout_ms: one late response would trigger "
                "an election"
            )
        return self

    @model_validator(mode="after")
    def _check_session_timeouts(self) -> CoreSettings:
        if self.group_session_timeout_ms_min > self.group_session_timeout_ms_max:
            raise ValueError("group_session_timeout_ms_min is above group_session_timeout_ms_max")
        if self.group_consumer_heartbeat_interval_ms >= self.group_consumer_session_timeout_ms:
            raise ValueError("group_consumer_heartbeat_interval_ms must be below group_consumer_session_timeout_ms")
        return self
