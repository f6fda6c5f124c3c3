"""Validates a consumer's options, and derives the librdkafka configuration from them."""

import asyncio
import logging
import ssl
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Literal

from tidegate.checkpoint import Checkpoint
from tidegate.errors import ConfigError
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity
lazy from tidegate_runtime.kafka_client import oauth

Start = Literal["earliest", "latest"] | datetime | Mapping[int, int | str]
"""Where to start a partition: at its first event, its end, a time, or an offset or checkpoint for each partition."""

Position = int | str
"""Where to continue one partition: the next offset to read, a checkpoint, `"earliest"` or `"latest"`."""

_HEARTBEAT_INTERVAL_MS: Final = 1000
"""A member learns of a rebalance from its next heartbeat. librdkafka's default would delay that by three seconds."""

_FETCH_PAUSE_MS: Final = 1
"""The pause in fetching when the buffer is full. With the default of a second, the client would mostly be paused."""

_HEADERS_BYTES_MAX: Final = 1024 * 1024
"""A device can fill a whole MQTT packet with user properties, which become its event's headers."""

_SOCKET_TIMEOUT_MS_MAX: Final = 300_000
"""librdkafka refuses a longer one. A call with a longer timeout keeps its own deadline."""

_METADATA_MAX_AGE_MS: Final = 60_000
"""How soon a group's members notice added partitions. librdkafka's default is five minutes."""

_GROUP_OPTIONS: Final = ("group.", "session.timeout.ms", "heartbeat.interval.ms", "max.poll.interval.ms")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerLimits:
    """Limits on a consumer's memory: librdkafka's buffer, one response from each core node, and one batch of events.

    Each buffered event takes about 400 bytes in addition to its size. The built-in core ends a response at 16 MiB of
    decompressed events, however well they compress.
    """

    batch_events_max: int = 1000
    """How many events are passed between threads at once: enough to make the cost per event negligible."""
    buffered_events_max: int = 10_000
    """Fetching pauses when this many events are buffered, unless `buffered_bytes_max` pauses it earlier."""
    buffered_bytes_max: int = 16 * 1024 * 1024
    """Fetching pauses when the buffered events of all partitions may take this many bytes, with their headers."""
    fetch_bytes_max: int = 4 * 1024 * 1024
    """The size of one Fetch response, as stored (compressed). A single larger batch is still accepted."""
    partition_fetch_bytes_max: int = 256 * 1024
    """One partition's share of a response. With a 50 ms round trip, that allows 5 MB per second, compressed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReaderOptions:
    """What a consumer reads, and how. `Consumer` validates these options."""

    streams: tuple[str, ...]
    core: str
    group: str | None
    start: Start
    until_end: bool
    timeout_s: float
    limits: ConsumerLimits
    tls: TlsIdentity | None
    login: Login | None
    client_options: Mapping[str, str | int | float | bool]
    skip_unreadable: bool = False
    holds_assigned: bool = False
    """A newly assigned partition delivers nothing until the application has said where it starts."""


def for_own_stream(options: ReaderOptions, stream: str, *, until_end: bool) -> ReaderOptions:
    """Return the options with which a consumer reads one of Tidegate's own streams beside its events."""
    return replace(
        options,
        streams=(stream,),
        group=None,
        start="earliest",
        until_end=until_end,
        holds_assigned=False,
        skip_unreadable=True,
        limits=ConsumerLimits(),
        client_options={k: v for k, v in options.client_options.items() if not k.startswith(_GROUP_OPTIONS)},
    )


class LibrdkafkaLog:
    """Passes librdkafka's own log lines on at debug level. The SDK logs what they mean for the application."""

    def log(self, _level: int, message: str, *arguments: object) -> None:
        """Called by confluent-kafka for each line."""
        logging.getLogger("tidegate.consumer").debug(message, *arguments)


def configuration(options: ReaderOptions) -> dict[str, Any]:
    """The whole librdkafka configuration. It names the group protocol, because librdkafka will change its default."""
    defaults: dict[str, Any] = {"client.id": "tidegate", "group.protocol": "classic"}
    if is_classic(options):
        defaults["heartbeat.interval.ms"] = _HEARTBEAT_INTERVAL_MS
    return defaults | dict(options.client_options) | required(options)


def is_classic(options: ReaderOptions) -> bool:
    """Whether the classic group protocol is used.

    With the newer protocol, the cluster chooses the assignor and the heartbeat interval, and librdkafka rejects those
    settings.
    """
    return options.client_options.get("group.protocol", "classic") == "classic"


def required(options: ReaderOptions) -> dict[str, Any]:
    """Return the settings that the consumer's guarantees and limits depend on. `client_options` can't override them."""
    assignor = {"partition.assignment.strategy": "cooperative-sticky"} if is_classic(options) else {}
    return {
        **assignor,
        "bootstrap.servers": options.core,
        "group.id": options.group or "tidegate-without-group",
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "auto.offset.reset": "error",
        "enable.partition.eof": True,
        "check.crcs": True,
        **memory_settings(options.limits),
        "socket.timeout.ms": int(min(max(options.timeout_s * 1000, 1000), _SOCKET_TIMEOUT_MS_MAX)),
        "topic.metadata.refresh.interval.ms": _METADATA_MAX_AGE_MS,
    } | login_settings(login_of(options))


def memory_settings(limits: ConsumerLimits) -> dict[str, int]:
    """Translate limits into librdkafka's settings.

    librdkafka counts only the payloads in its buffer. The number of events is the only limit that covers headers too.
    """
    return {
        "queued.min.messages": max(min(limits.buffered_events_max, limits.buffered_bytes_max // _HEADERS_BYTES_MAX), 1),
        "queued.max.messages.kbytes": max(limits.buffered_bytes_max // 1024, 1),
        "fetch.queue.backoff.ms": _FETCH_PAUSE_MS,
        "fetch.max.bytes": limits.fetch_bytes_max,
        "max.partition.fetch.bytes": limits.partition_fetch_bytes_max,
        "message.max.bytes": min(limits.fetch_bytes_max, 1_000_000),  # librdkafka wants it below fetch.max.bytes
    }


def login_of(options: ReaderOptions) -> Login:
    """The login that the options `login` and `tls` describe together."""
    return options.login.or_identity(options.tls) if options.login else Login(identity=options.tls)


async def prepare_login(options: ReaderOptions) -> None:
    """Find out in which form a token server expects the secret. Call this before `login_settings`."""
    if (login := login_of(options)).token_url:
        with suppress(TimeoutError):  # the login itself reports a token server that does not answer
            await asyncio.wait_for(asyncio.to_thread(oauth.probe_credentials, login), options.timeout_s / 2)


def login_settings(login: Login) -> dict[str, Any]:
    """Translate a login into librdkafka's settings, including secrets. Plain text without a login needs none.

    Raises:
        ConfigError: a file can't be used, or there is no password.
    """
    if login.protocol == "PLAINTEXT":
        return {}
    settings = {"security.protocol": login.protocol, "sasl.mechanism": login.mechanism}
    system_authorities = ssl.get_default_verify_paths().cafile or "probe"
    if login.is_tls:
        believed, shown = login.believed, login.shown
        settings |= {"ssl.ca.pem": believed.certificates()} if believed else {"ssl.ca.location": system_authorities}
        settings["ssl.endpoint.identification.algorithm"] = "" if login.checks_hostname else "none"
        if shown is not None:
            settings |= {"ssl.certificate.pem": shown.certificates(), "ssl.key.pem": shown.key()}
            settings["ssl.key.password"] = shown.key_password
    if login.token_url:
        client_id, secret = oauth.accepted_credentials(login)
        settings |= {
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": login.token_url,
            "sasl.oauthbearer.client.id": client_id,
            "sasl.oauthbearer.client.secret": secret,
            "sasl.oauthbearer.scope": login.scope,
            "sasl.oauthbearer.extensions": ",".join(f"{name}={value}" for name, value in login.extensions),
            "https.ca.location": system_authorities,
        }
    elif login.mechanism:
        settings |= {"sasl.username": login.username, "sasl.password": login.secret()}
    return {name: value for name, value in settings.items() if value}


def check(options: ReaderOptions, *, auto_commit: bool) -> None:
    """Raise `ConfigError` for invalid or contradictory arguments, before anything connects."""
    streams, start = options.streams, options.start
    if not streams or not all(streams) or len(set(streams)) < len(streams):
        raise ConfigError(f"streams: {', '.join(map(repr, streams)) or 'none'}: name one or more, each once")
    try:
        Address.parse_list(options.core)
    except AddressError as error:
        raise ConfigError(f"core: {error}") from error
    if options.group is None and auto_commit:
        raise ConfigError("auto_commit: nothing can be committed without a group")
    if options.group == "":
        raise ConfigError("group: must not be empty")
    if isinstance(start, datetime):
        if start.tzinfo is None:
            raise ConfigError(f"start: {start} has no time zone; give an aware datetime, such as datetime.now(UTC)")
    elif isinstance(start, Mapping):
        if len(streams) > 1:
            raise ConfigError("start: offsets by partition can be given for only one stream")
        if any(partition < 0 or checkpoint_of(position).offset < 0 for partition, position in start.items()):
            raise ConfigError("start: partitions and offsets must be 0 or more")
    elif start not in ("earliest", "latest"):
        raise ConfigError(f"start: {start!r} is not 'earliest', 'latest', a datetime or {{partition: offset}}")
    taken = sorted(required(options).keys() & options.client_options.keys())
    if taken:
        raise ConfigError(f"client_options: {taken[0]} is set by Consumer itself")


def check_position(position: object) -> None:
    """Raise `ConfigError` unless this is a `Position`."""
    if isinstance(position, str):
        if position not in ("earliest", "latest"):
            Checkpoint.decode(position)
    elif not (isinstance(position, int) and 0 <= position < 2**63):
        raise ConfigError(f"{position!r} is not a position: give an offset of 0 or more, 'earliest' or 'latest'")


def checkpoint_of(position: Position) -> Checkpoint:
    """Read an offset or a checkpoint's text.

    Raises:
        ConfigError: the text is not a checkpoint.
    """
    return Checkpoint.decode(position) if isinstance(position, str) else Checkpoint(position)


def sets_security(client_options: Iterable[str]) -> bool:
    """Whether librdkafka logs in differently than `login` says, so that a probe with `login` would mislead."""
    return any(name.startswith(("security.", "ssl", "sasl", "enable.ssl.")) for name in client_options)
