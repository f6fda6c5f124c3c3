"""Opens a listening socket that admits a reconnect storm at the rate at which the process can serve it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from tidegate_runtime.address import Address

ACCEPTS_PER_ROUND: Final = 128
TLS_ACCEPTS_PER_ROUND: Final = 8
"""The connections that one round of the event loop accepts.

Each round also serves all clients that were accepted before. So the busier the process is, the more slowly it accepts,
and it does not begin thousands of TLS handshakes that would time out together. A plain connection costs far less,
and its client waits less long for an answer.
"""
TLS_WAITING_MAX: Final = 1_500
"""The longest queue of TLS connections.

A busy bridge serves them within the 30 s that an edge allows for its handshake. A further client can't connect yet, and
tries again without having begun a handshake.
"""


async def listen(
    make: Callable[[], asyncio.BufferedProtocol], address: Address, *, waiting_max: int, is_tls: bool
) -> asyncio.Server:
    """Listen on an address. The kernel queues at most `waiting_max` connections, and at most `net.core.somaxconn`.

    Raises:
        OSError: the address can't be listened on.
    """
    # asyncio uses `backlog` for both numbers, so the length of the kernel's queue is set afterwards.
    per_round = TLS_ACCEPTS_PER_ROUND if is_tls else ACCEPTS_PER_ROUND
    listener = await asyncio.get_running_loop().create_server(make, address.host, address.port, backlog=per_round)
    for listening in listener.sockets:
        with listening.dup() as socket:
            socket.listen(min(waiting_max, TLS_WAITING_MAX) if is_tls else waiting_max)
    return listener
