"""Closes asyncio's listeners without overlooking the connections that they have just accepted."""

import asyncio
from collections.abc import Collection


async def stop_listening(listeners: Collection[asyncio.Server]) -> None:
    """Close the listeners. When this returns, `connection_made` has been called for every accepted connection.

    After `Server.close` alone, such a call can still follow. The owner would then leave that connection open.
    """
    loop = asyncio.get_running_loop()
    for listener in listeners:
        for socket in listener.sockets:
            loop.remove_reader(socket.fileno())
    try:
        await asyncio.sleep(0)  # asyncio creates the transports, which fails on a closed listener
        await asyncio.sleep(0)  # the transports call `connection_made`
    finally:
        for listener in listeners:
            listener.close()
