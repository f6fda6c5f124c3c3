"""A client connects while a server closes. asyncio takes several iterations of its loop to accept a connection."""

import asyncio
import socket
from contextlib import suppress

import pytest

from tidegate_broker.listeners.endpoint import MqttEndpoint
from tidegate_core.front.handlers.peer import PeerServer
from tidegate_core.front.server import KafkaServer
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.observability.http import HttpLimits, HttpServer

ANY_PORT = Address("127.0.0.1", 0)
DEADLINE_S = 5


async def unexpected(request):
    raise AssertionError(f"the client sent nothing, but the server got {request}")


async def kafka(folder):
    server = KafkaServer(CoreSettings(data_dir=folder), PeerServer(None))
    address = await server.bind(ANY_PORT)
    await server.start()
    return server, address


async def mqtt(_folder):
    server = MqttEndpoint(unexpected)
    return server, await server.start(ANY_PORT)


async def http(_folder):
    server = HttpServer(unexpected, HttpLimits(request_timeout_s=10 * DEADLINE_S))
    return server, await server.start(ANY_PORT)


@pytest.mark.parametrize("iterations", range(7))
@pytest.mark.parametrize("start", [kafka, mqtt, http])
async def test_no_connection_outlives_its_server(tmp_path, start, iterations):
    server, address = await start(tmp_path)
    with socket.create_connection((address.host, address.port)) as client:
        client.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)
        async with asyncio.timeout(DEADLINE_S):
            await server.close()
            with suppress(ConnectionResetError):
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
