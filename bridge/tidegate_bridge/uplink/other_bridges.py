"""Finds out whether another bridge would serve this bridge's edges, while this one gets no answer from the core.

If the core itself has paused, edges must stay, because their move would be a reconnect storm. If only this bridge is
cut off, they must leave. The bridge can't tell the two apart by itself, so it connects to the other bridges as an MQTT
client. Each says in its CONNACK whether it has the same troubles with the core.
"""

import asyncio
import secrets
from collections.abc import Collection
from contextlib import closing
from enum import Enum, auto
from typing import Final

from tidegate_runtime.address import Address
from tidegate_runtime.proxy import dial
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import TidegateError
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import MqttError, ReasonCode
from tidegate_wire.mqtt.packets import Connack, Connect, Disconnect, ProtocolVersion
from tidegate_wire.mqtt.states import ClientConnection
from tidegate_wire.uplink.busy import URGENT_PROTOCOLS

ANSWER_S: Final = 3.0
SERVING_S: Final = 8.0
"""Edges are sent away once another bridge has been served by the core for this long, and this one has not.

An idle bridge needs a few seconds to notice a pause, and bridges don't notice its end at the same moment.
"""
UNKNOWN_S: Final = 120.0
"""They are also sent away after this long if a bridge can't be asked. Most pauses of a core are shorter."""

_CONNACK_BYTES_MAX: Final = 4_096


class Finding(Enum):
    """What is known of another bridge."""

    SERVING = auto()
    NO_BETTER = auto()
    """It waits for the core too, admits no edge, or does not run."""
    UNKNOWN = auto()


class Comparison:
    """Follows the findings during one stall of this bridge. No I/O."""

    def __init__(self) -> None:
        self.sends_away = False
        self._serving_since_s: float | None = None

    def found(self, findings: Collection[Finding], now_s: float, stalled_s: float) -> None:
        """Take the findings for all other bridges, after this bridge has waited for `stalled_s`."""
        if Finding.SERVING not in findings:
            self._serving_since_s = None
        elif self._serving_since_s is None:
            self._serving_since_s = now_s
        is_outdone = self._serving_since_s is not None and now_s - self._serving_since_s >= SERVING_S
        self.sends_away = is_outdone or (Finding.UNKNOWN in findings and stalled_s >= UNKNOWN_S)


async def ask_bridge(address: str, identity: TlsIdentity | None, troubles: Collection[tuple[str, str]]) -> Finding:
    """Ask the bridge that accepts uplinks at HOST:PORT. `troubles` are the properties in this bridge's own CONNACK."""
    try:
        async with asyncio.timeout(ANSWER_S):
            connack = await _connack(Address.parse(address), identity)
    except ConnectionRefusedError:
        return Finding.NO_BETTER
    except OSError, ValueError, MqttError, TidegateError:
        return Finding.UNKNOWN
    if connack.reason_code in (ReasonCode.SERVER_UNAVAILABLE, ReasonCode.SERVER_BUSY):
        return Finding.NO_BETTER
    if connack.reason_code:
        return Finding.UNKNOWN
    return Finding.NO_BETTER if set(troubles) <= set(connack.properties.user_properties) else Finding.SERVING


async def _connack(address: Address, identity: TlsIdentity | None) -> Connack:
    context = None if identity is None else identity.client_context()
    if context is not None:
        context.set_alpn_protocols(URGENT_PROTOCOLS)
    connect = Connect(client_id=f"tidegate-bridge-{secrets.token_hex(6)}", version=ProtocolVersion.V5, keep_alive_s=10)
    mqtt = ClientConnection(connect, packet_bytes_max=_CONNACK_BYTES_MAX)
    reader, writer = await asyncio.open_connection(
        sock=await dial(address), ssl=context, server_hostname=None if context is None else address.host
    )
    with closing(writer):
        writer.write(mqtt.greeting)
        while data := await reader.read(_CONNACK_BYTES_MAX):
            for packet in mqtt.receive(data):
                if isinstance(packet, Connack):
                    writer.write(encode(Disconnect(), connect.version))
                    return packet
    raise ConnectionResetError
