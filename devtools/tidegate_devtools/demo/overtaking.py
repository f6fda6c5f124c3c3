"""Shows an alarm and fresh values that arrive ahead of the backlog, on a link that is slow after the outage."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from tidegate import Consumer, Event
from tidegate.latest import original_of
from tidegate_devtools.demo.plan import DemoNames
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_runtime.address import Address
from tidegate_wire.errors import TidegateError
from tidegate_wire.mqtt import encode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Publish
from tidegate_wire.uplink.latest import latest_stream

SLOW_BYTES_PER_S: Final = 5_000
SLOW_S_MAX: Final = 8.0
"""The link is fast again once both have arrived, or after this long."""

_RETRY_S: Final = 0.25
_ANSWERS_BYTES: Final = 8
"""A CONNACK and a PUBACK of MQTT 3.1.1."""


def edge_config(names: DemoNames) -> str:
    """Return the edges' settings: alarms have priority, and the other events have latest values."""
    return f"""
default_stream = "{names.stream}"
streams = [
  {{ name = "{names.alarms}", topics = ["alarm"], priority = 9 }},
  {{ name = "{names.stream}", topics = ["#"], latest = true }},
]
"""


async def raise_alarm(edge: Address) -> None:
    """Publish an alarm, and wait until the edge has stored it."""
    reader, writer = await asyncio.open_connection(edge.host, edge.port)
    with contextlib.closing(writer):
        connect = Connect(client_id="boiler", version=ProtocolVersion.V311)
        for packet in (connect, Publish(topic="alarm", payload=b"overheated", qos=1, packet_id=1)):
            writer.write(encode(packet, connect.version))
        await reader.readexactly(_ANSWERS_BYTES)


async def _first_event(core: CoreAccess, stream: str) -> Event | None:
    with contextlib.suppress(TidegateError):
        async with Consumer(stream, core=core.addresses, login=core.login()) as consumer:
            return await anext(consumer)
    return None


async def show_overtaking(
    core: CoreAccess, names: DemoNames, say: Callable[[str], None], waiting: Callable[[], int]
) -> None:
    """Report the alarm and the first copy of a latest value as they arrive. `waiting()` is the backlog's length."""

    async def show(stream: str) -> None:
        while (event := await _first_event(core, stream)) is None:  # noqa: ASYNC110 # the stream may not exist yet
            await asyncio.sleep(_RETRY_S)
        what = "the alarm" if stream == names.alarms else f"a fresh value of {original_of(event).device}"
        if count := waiting():
            say(f"{what} arrives ahead of the backlog: {count:,} events still wait")

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SLOW_S_MAX):
            await asyncio.gather(show(names.alarms), show(latest_stream(names.stream)))
