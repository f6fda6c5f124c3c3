"""Opens the uplink's connections, and defines its options."""

import math
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.broker_client import (
    GREETING_TIMEOUT_S,
    BrokerClient,
    BrokerUnreachable,
    NotUnderstood,
)
from tidegate_edge.uplink.link import FastPings
from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.enrolment.renewal import check_soon
from tidegate_runtime.proxy import IDLE_S_MIN, ProxyUrl
from tidegate_runtime.tls.identity import ClientTls, TlsFault, TlsIdentity, speaks_tls
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ConnectReturnCode, ReasonCode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Will
from tidegate_wire.uplink.messages import DIRECT
from tidegate_wire.uplink.topics import TO_EDGE, UplinkKind, client_id, topic

PATIENCE: Final = Backoff(first=1, longest=16)
"""The liveness timeout's multiplier. It doubles whenever a connection is abandoned before it has settled a batch."""

WITHOUT_V5_S: Final = 3_600.0
"""After a broker has ignored an MQTT 5 CONNECT, MQTT 5 is not tried for this long, because the wait would delay every
reconnect.
"""

V5_AGAIN_S: Final = (120.0, 600.0)
"""A bridge that seemed not to know MQTT 5 is tried again at a random time in this range, when a storm has passed."""

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class UplinkOptions:
    """The uplink's configuration."""

    edge: str
    address: Address
    by_device: Mapping[str, bool]
    """Whether each stream is partitioned by device. Streams that are no longer configured are not."""
    linger_ms: int
    keepalive_s: int
    reconnect_delay_max_s: float
    presence_interval_s: float | None
    software: str
    gather_ms: int = 0
    policies: Mapping[str, StreamPolicy] = field(default_factory=dict)
    """The policies by stream."""
    bytes_per_s_max: int | None = None
    metered: bool = False
    resend_bytes_max: int | None = None
    clock_repair: bool = True
    tls: ClientTls | None = None
    """The TLS configuration, or None for plain text."""
    proxy: ProxyUrl | None = None
    username: str | None = None
    """The user name for logging in to a broker."""
    password: str | None = field(default=None, repr=False)
    data_dir: Path | None = None
    """Where the addresses of other bridges are kept. None: they are forgotten at a restart."""


class Connector:
    """Opens one connection at a time, and passes its callbacks to each `BrokerClient`."""

    def __init__(
        self,
        options: UplinkOptions,
        fast_pings: FastPings,
        *,
        on_message: Callable[[str, bytes], None],
        on_lost: Callable[[str], None],
        on_look: Callable[[int, int], None],
    ) -> None:
        self.has_urgent_events: Callable[[], bool] = lambda: False
        self._is_direct = False
        """Whether the last connection led to a bridge itself. A broker may refuse an unknown TLS protocol name."""
        self._options = options
        self._make_client = partial(
            BrokerClient, on_message=on_message, on_lost=on_lost, on_look=on_look, fast_pings=fast_pings
        )
        self._patience = PATIENCE.first
        self._without_v5_until_s = 0.0
        self._v5_again_s = math.inf
        self._has_retried_v5 = False
        self._keepalive_s = options.keepalive_s
        self._last: BrokerClient | None = None
        self._last_idle_s = 0.0

    async def open(self, address: Address, will: bytes) -> BrokerClient:
        """Return a subscribed connection whose last will is the given status report.

        Raises:
            BrokerUnreachable: the connection failed.
        """
        self._follow_idle_timeout()
        self._v5_again_s = math.inf
        try:
            self._last = await self._open(address, will)
        except BrokerUnreachable as error:
            if error.fault in (TlsFault.UNKNOWN_CA, TlsFault.OUR_CA_UNKNOWN):  # the gateway's CA may have been replaced
                check_soon()
            raise BrokerUnreachable(str(error) + self._misnamed(error) + self._inspected(error)) from error.__cause__
        return self._last

    async def open_beside(self, address: Address, will: bytes) -> BrokerClient:
        """As `open`, for a connection that is to replace a working one. A failure says nothing about that one."""
        self._last = await self._open(address, will)
        self._v5_again_s = math.inf
        return self._last

    def reached_bridge(self, client: BrokerClient) -> None:
        """Note that no broker is in between. Then only a bad link explains MQTT 3.1.1, which has no deflate."""
        if client.version is ProtocolVersion.V5:
            self._has_retried_v5 = False
        elif not self._has_retried_v5:
            self._without_v5_until_s, self._v5_again_s = 0.0, time.monotonic() + random.uniform(*V5_AGAIN_S)

    def retries_v5(self) -> bool:
        """Return whether to reconnect now for MQTT 5. That is tried once, because a firewall may block it."""
        is_due = time.monotonic() >= self._v5_again_s
        self._has_retried_v5 |= is_due
        return is_due

    def gave_up_batch(self) -> None:
        """Note that a connection was considered dead while a batch was in flight."""
        self._patience = PATIENCE.after(self._patience)

    def settled_batch(self) -> None:
        """A batch got through."""
        self._patience = PATIENCE.first

    def _follow_idle_timeout(self) -> None:
        """Ping more often once two tunnels in a row were closed after the same time without traffic."""
        last, self._last = self._last, None
        if last is None or self._options.proxy is None:
            return
        before_s, idle_s = self._last_idle_s, last.closed_after_idle_s
        self._last_idle_s = idle_s
        if min(before_s, idle_s) >= IDLE_S_MIN and math.isclose(before_s, idle_s, rel_tol=0.1, abs_tol=1.0):
            self._keepalive_s = min(self._keepalive_s, int(idle_s / 2))
            _log.info("uplink.proxy_closes_idle_tunnels", idle_s=round(idle_s), keepalive_s=self._keepalive_s)

    def _inspected(self, error: BrokerUnreachable) -> str:
        """Return a hint if a certificate of an unknown CA has arrived through the proxy."""
        is_suspect = self._options.proxy is not None and error.fault is TlsFault.UNKNOWN_CA
        return "; the proxy may inspect TLS, which `tidegate doctor edge` checks" if is_suspect else ""

    async def _open(self, address: Address, will: bytes) -> BrokerClient:
        """Connect with MQTT 5 if the broker supports it, because it reports limits and reasons."""
        options = self._options
        began_s = time.monotonic()
        if began_s >= self._without_v5_until_s:
            with suppress(NotUnderstood):
                return await self._connect(address, ProtocolVersion.V5, will)
        was_ignored = time.monotonic() - began_s >= GREETING_TIMEOUT_S
        try:
            client = await self._connect(address, ProtocolVersion.V311, will)
        except NotUnderstood as error:
            if options.tls is None and options.proxy is None and await speaks_tls(address):
                raise BrokerUnreachable(f"it speaks TLS: set uplink to mqtts://{address}") from error
            raise
        if was_ignored:
            self._without_v5_until_s = began_s + WITHOUT_V5_S
        return client

    def _misnamed(self, error: BrokerUnreachable) -> str:
        """Return a hint if the certificate's name differs from the edge's id.

        A bridge rejects such an edge, and can't tell it why.
        """
        tls, edge = self._options.tls, self._options.edge
        is_rejected = error.code is ReasonCode.NOT_AUTHORIZED or error.code is ConnectReturnCode.NOT_AUTHORIZED
        with suppress(ConfigError):
            if isinstance(tls, TlsIdentity) and is_rejected and tls.name() != edge:
                return f"; its certificate names {tls.name()}, and its id is {edge}"
        return ""

    async def _connect(self, address: Address, version: ProtocolVersion, will: bytes) -> BrokerClient:
        options = self._options
        connect = Connect(
            client_id=client_id(options.edge),
            version=version,
            keep_alive_s=self._keepalive_s,
            will=Will(topic=topic(options.edge, UplinkKind.STATUS_REPORT), payload=will, qos=1, retain=True),
            username=options.username,
            password=None if options.password is None else options.password.encode(),
        )
        client = self._make_client(connect, patience=self._patience)
        await client.open(
            address,
            [topic(options.edge, kind) for kind in TO_EDGE],
            options.tls,
            options.proxy,
            is_urgent=self._is_direct and self.has_urgent_events(),
        )
        self._is_direct = DIRECT in client.mqtt.granted.user_properties
        return client
