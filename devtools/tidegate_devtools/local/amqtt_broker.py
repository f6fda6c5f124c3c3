"""Runs amqtt, the MQTT broker that `--via-broker` puts between the edges and the bridge.

It keeps messages only in memory, so it loses them when it is killed. `broker_process` runs this module as a program:
`python -m tidegate_devtools.local.amqtt_broker PORT --ready-file PATH`.
"""

import asyncio
import contextlib
import importlib.util
import logging
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

lazy from amqtt.broker import Broker

from tidegate_devtools.local.processes import ComponentProcess, free_ports
from tidegate_runtime.address import Address
from tidegate_runtime.readiness import announce_ready
from tidegate_wire.errors import ConfigError
from tidegate_wire.extras import install_command

BROKER: Final = "broker"
"""The name of the process."""

_MQTT_5_CONNECT: Final = re.compile(rb"\x10[\x80-\xff]{0,3}[\x00-\x7f]\x00\x04MQTT\x05")
_UNACCEPTABLE_VERSION: Final = b"\x20\x02\x00\x01"
"""The CONNACK with which an MQTT 3.1.1 broker rejects another version [MQTT-3.1.2-2]."""


def require_amqtt() -> None:
    """Raise ConfigError if amqtt is not installed."""
    if importlib.util.find_spec("amqtt") is None:
        raise ConfigError(f"--via-broker needs the package amqtt, which is not installed: {install_command('amqtt')}")


def broker_process(directory: Path) -> tuple[ComponentProcess, Address]:
    """Return a broker process that is not started yet, and its address, which stays the same across restarts."""
    address = Address("127.0.0.1", free_ports(1)[0])
    program = (sys.executable, "-m", "tidegate_devtools.local.amqtt_broker")
    return ComponentProcess([str(address.port)], directory, name=BROKER, program=program), address


@contextlib.asynccontextmanager
async def amqtt_broker(port: int = 0, *, rejects_mqtt_5: bool = True) -> AsyncIterator[int]:
    """Run amqtt on a port of 127.0.0.1, by default a free one, and yield the port.

    amqtt supports only MQTT 3.1.1. It never answers an MQTT 5 CONNECT that has a will, so edges and bridges fall back
    only after a timeout of up to ten seconds. With `rejects_mqtt_5`, such a CONNECT is rejected at once.
    """
    logging.getLogger("transitions").setLevel(logging.WARNING)
    anonymous = {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True}}
    broker = Broker({"listeners": {"default": {"type": "external"}}, "plugins": anonymous})

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            received = await reader.read(sys.maxsize)
            if rejects_mqtt_5 and _MQTT_5_CONNECT.match(received):
                writer.write(_UNACCEPTABLE_VERSION)
            elif not reader.at_eof():
                reader.feed_data(received)  # the reader's buffer is empty, so the bytes keep their order
                await broker.stream_connected(reader, writer, "default")

    await broker.start()
    try:
        with contextlib.closing(await asyncio.start_server(serve, "127.0.0.1", port)) as server:
            yield server.sockets[0].getsockname()[1]
    finally:
        await broker.shutdown()


async def _run(port: int, ready_file: Path) -> None:
    async with amqtt_broker(port):
        announce_ready(ready_file, listen=f"127.0.0.1:{port}")
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_run(int(sys.argv[1]), Path(sys.argv[3])))
