"""Opens a listening socket for which a reconnect storm can wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tidegate_runtime.address import Address

ACCEPTS_PER_ROUND: Final = 128
"""The connections that one round of the event loop accepts. TLS connections then wait for their handshake."""


async def listen(make: Callable[[], asyncio.BufferedProtocol], address: Address, *, waiting_max: int) -> asyncio.Server:
    """Listen on an address. The kernel queues at most `waiting_max` connections, and at most `net.core.somaxconn`.

    Raises:
        OSError: the address can't be listened on.
    """
    # asyncio uses `backlog` for both numbers, so the length of the kernel's queue is set afterwards.
    loop = asyncio.get_running_loop()
    listener = await loop.create_server(make, address.host, address.port, backlog=ACCEPTS_PER_ROUND)
    for listening in listener.sockets:
        with listening.dup() as socket:
            socket.listen(waiting_max)
    return listener
