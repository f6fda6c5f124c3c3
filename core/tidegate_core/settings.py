"""Everything about a core node that can be set."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, AliasChoices, BaseModel, ConfigDict, Field, model_validator

from tidegate_core.errors import InvalidLogConfig
from tidegate_core.log.config import LogConfig
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity, read_certificate

MIB = 1024 * 1024

_ALL_INTERFACES = ("0.0.0.0", "::")


_LISTENER = re.compile(r"([\w-]{1,64})=(?:((?:sasl_)?(?:plaintext|ssl))://)?([^/]+)", re.IGNORECASE)


class Listener(NamedTuple):
    """One way into a node."""

    name: str
    """The same on every node; empty for `listen`, the only one at which other nodes are heard."""
    address: Address
    advertised: Address
    is_tls: bool
    has_login: bool


def _parse_listeners(setting: str, entries: Iterable[str]) -> dict[str, tuple[str, Address]]:
    """Protocol, if any, and address by name."""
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
            raise ValueError(f"{name!r} is no name in a certificate, as in core-1")
    return names


def _check_topic_settings(settings: dict[str, str]) -> dict[str, str]:
    try:
        LogConfig.from_names(settings)
    except InvalidLogConfig as error:
        raise ValueError(str(error)) from error
    return settings


class CoreSettings(BaseModel):
    """A core node: who it is, where it listens, where its data is, and its limits."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    node_id: int = Field(default=1, ge=0, le=2**31 - 1, description="This node's number in the cluster.")
    listen: Annotated[str, AfterValidator(_check_address)] = Field(
        default="127.0.0.1:9092", description="HOST:PORT to listen on; port 0 takes a free one."
    )
    advertise: Annotated[str, AfterValidator(_check_address)] | None = Field(
        default=None,
        description="HOST:PORT that clients are told to connect to; by default where the node listens, as for port 0.",
    )
    listeners: tuple[str, ...] = Field(
        default=(),
        description="Further ways in for clients, each NAME=PROTOCOL://HOST:PORT, with the same names on every node: "
        "sasl_ssl or sasl_plaintext for users with passwords, ssl for certificates, or plaintext.",
    )
    advertised_listeners: tuple[str, ...] = Field(
        default=(),
        description="NAME=HOST:PORT that the clients of each of listeners are told; by default where it listens.",
    )
    data_dir: Path = Field(description="Directory for all data of this node.")
    voters: Annotated[tuple[str, ...], AfterValidator(_check_voters)] = Field(
        default=(),
        description="ID@HOST:PORT of the nodes that vote on the metadata when the cluster begins, the same on every "
        "node; empty for a cluster of this node alone. Later it is where a node looks for its cluster, and one of them "
        "is enough.",
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="This node's certificate (PEM); with it, clients and nodes connect in TLS, and show certificates.",
    )
    tls_key: Path | None = Field(default=None, description="The key of tls_certificate (PEM, no passphrase).")
    tls_authorities: Path | None = Field(
        default=None, description="The authorities (PEM) whose certificates this node believes."
    )
    superusers: Annotated[tuple[str, ...], AfterValidator(_check_superusers)] = Field(
        default=(),
        description="Users and names in certificates that may do everything, the same on every node: core nodes and "
        "administrators. Others may do what ACLs allow. Empty: the roles in certificates count if "
        "this node's has one, and else everybody but edges may do everything.",
    )
    join: Annotated[str, AfterValidator(_check_address)] | None = Field(
        default=None,
        examples=["bridge.example:8884"],
        description="HOST:PORT of a bridge's join_listen, at which this node renews its certificate.",
    )
    ready_file: Path | None = Field(default=None, description="File to write, as JSON, once the node serves.")
    metrics_listen: Annotated[str, AfterValidator(_check_address)] | None = Field(
        default=None,
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, in clear text; unset: not served.",
    )

    auto_create_topics: bool = Field(
        default=True, description="Make a topic when a client first asks for it, as Kafka does by default."
    )
    default_partitions: int = Field(
        default=4, ge=1, le=1000, description="Partitions of a topic for which no number was given."
    )
    offsets_partitions: int = Field(
        default=8, ge=1, le=1000, description="Partitions of __consumer_offsets; fixed once the topic is there."
    )
    partitions_max: int = Field(
        default=4000,
        ge=1,
        description="Partitions on this node in all; each takes memory, time at the start, and open files.",
    )
    topic_defaults: Annotated[dict[str, str], AfterValidator(_check_topic_settings)] = Field(
        default_factory=dict,
        description="Settings of topics that were given none of their own, by Kafka's names (retention.ms, ...).",
    )

    default_replication_factor: int = Field(
        default=3, ge=1, le=7, description="Replicas of a topic for which no number was given; fewer on fewer nodes."
    )
    election_timeout_ms: int = Field(
        default=1000,
        ge=100,
        le=60_000,
        description="A node that is not heard for this long is replaced as the leader of its partitions.",
    )
    heartbeat_interval_ms: int = Field(
        default=250,
        ge=10,
        validation_alias=AliasChoices("heartbeat_interval_ms", "heartbeat_ms"),
        description="How long a follower's fetch waits when there is nothing new: at most a third of the election "
        "timeout.",
    )
    watchdog: bool = Field(
        default=True,
        description="In a cluster, a second process closes this node's connections while it hangs, so that clients "
        "turn to the others at once.",
    )
    recovery_bytes_per_s: int = Field(
        default=64 * MIB,
        ge=MIB,
        description="How fast this node sends records to replicas that are far behind, so that new records get by.",
    )
    disk_free_bytes_min: int = Field(
        default=256 * MIB,
        ge=0,
        description="A node with less free disk lets others lead its partitions that have more; if none has, it goes "
        "on until its disk is full, and then still serves reads.",
    )
    scrub_bytes_per_s: int = Field(
        default=4 * MIB,
        ge=0,
        validation_alias=AliasChoices("scrub_bytes_per_s", "scrub_bytes_per_second"),
        description="How fast this node reads its logs through to find flipped bits: 10 GB in 40 minutes; 0 is never.",
    )
    shutdown_timeout_s: float = Field(
        default=5.0, ge=0, description="How long a node that is told to stop waits for others to lead its partitions."
    )

    connections_max: int = Field(
        default=5000,
        ge=1,
        description="Client connections at once; more are closed when they first ask something. Nodes do not count.",
    )
    connection_idle_s: float = Field(
        default=600, gt=0, description="Close a connection on which nothing was asked for this long, as Kafka does."
    )
    connection_stall_s: float = Field(
        default=30,
        gt=0,
        description="Close a connection whose request stops half-way, or whose answer is not taken, for this long.",
    )
    request_bytes_max: int = Field(
        default=100 * MIB,
        ge=1024,
        le=2**31 - 1,
        description="The largest request, as Kafka's socket.request.max.bytes.",
    )
    requests_in_flight_max: int = Field(
        default=200, ge=1, description="Requests of one connection that may wait for their answers; then reading stops."
    )
    connection_bytes_max: int = Field(
        default=32 * MIB,
        ge=1024,
        description="Bytes of requests that one connection may have waiting, one request excepted; then reading stops.",
    )
    memory_bytes_max: int = Field(
        default=512 * MIB,
        ge=MIB,
        description="Memory for requests and answers of all connections; above it reading stops until some are done.",
    )
    fetch_bytes_max: int = Field(
        default=8 * MIB,
        ge=1024,
        description="The largest answer to one Fetch, one batch excepted, whatever the client would take.",
    )
    fetch_wait_ms_max: int = Field(default=60_000, ge=0, description="The longest a Fetch may wait for records.")

    group_initial_delay_ms: int = Field(
        default=100,
        ge=0,
        description="How long an empty group waits for more members before its first assignment (KIP-134).",
    )
    group_members_max: int = Field(default=1000, ge=1, description="Members of one consumer group.")
    groups_max: int = Field(
        default=10_000, ge=1, description="Groups in one partition of __consumer_offsets; any client can make one."
    )
    group_session_timeout_ms_min: int = Field(
        default=6_000,
        ge=1,
        validation_alias=AliasChoices("group_session_timeout_ms_min", "group_session_timeout_min_ms"),
        description="The shortest session timeout a member may ask for, as in Kafka.",
    )
    group_session_timeout_ms_max: int = Field(
        default=1_800_000,
        ge=1,
        validation_alias=AliasChoices("group_session_timeout_ms_max", "group_session_timeout_max_ms"),
        description="The longest session timeout a member may ask for, as in Kafka.",
    )
    offsets_retention_minutes: int = Field(
        default=10_080,
        ge=1,
        description="How long a group without members is kept at least. One with offsets stays as long as its topics, "
        "unless its coordinator holds more than half of groups_max.",
    )

    # Former names.
    heartbeat_ms = property(lambda self: self.heartbeat_interval_ms)
    scrub_bytes_per_second = property(lambda self: self.scrub_bytes_per_s)
    group_session_timeout_min_ms = property(lambda self: self.group_session_timeout_ms_min)
    group_session_timeout_max_ms = property(lambda self: self.group_session_timeout_ms_max)

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """Who this node is in TLS; None: it speaks plain text."""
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
        """Those of `listeners`; one that names no protocol has that of `listen`."""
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
                "heartbeat_interval_ms is above a third of election_timeout_ms: one late answer would end a leader"
            )
        return self

    @model_validator(mode="after")
    def _check_session_timeouts(self) -> CoreSettings:
        if self.group_session_timeout_ms_min > self.group_session_timeout_ms_max:
            raise ValueError("group_session_timeout_ms_min is above group_session_timeout_ms_max")
        return self
