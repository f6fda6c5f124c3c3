"""Receives the alarm service's messages as a webhook on 127.0.0.1, and shows them in the output of `tidegate dev`."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import h11

from tidegate_devtools.dev.process_supervisor import Tell

REQUEST_TIMEOUT_S: Final = 10.0
_READ_BYTES: Final = 65_536


@asynccontextmanager
async def alarm_inbox(tell: Tell) -> AsyncIterator[str]:
    """Yield the webhook's URL. Its path is a secret, so that other users of the machine can't write to the terminal."""
    path = f"/{secrets.token_hex(16)}"
    server = await asyncio.start_server(partial(_receive, path, tell), "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}{path}"
    finally:
        server.close()


async def _receive(path: str, tell: Tell, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Show one message, and confirm it. Anything else gets no answer."""
    connection, body = h11.Connection(h11.SERVER), bytearray()
    try:
        with suppress(OSError, h11.ProtocolError, ValueError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                while not isinstance(event := connection.next_event(), h11.EndOfMessage):
                    if event is h11.NEED_DATA:
                        connection.receive_data(await reader.read(_READ_BYTES))
                    elif isinstance(event, h11.Data):
                        body += event.data
                    elif not isinstance(event, h11.Request) or event.target != path.encode():
                        return
            for line in filter(None, json.loads(body)["message"].splitlines()):
                tell(line if line.isprintable() else ascii(line))
            writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
    finally:
        writer.close()
