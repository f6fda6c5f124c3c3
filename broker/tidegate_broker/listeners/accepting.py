"""Opens a listening socket for which a reconnect storm can wait."""

import asyncio
from collections.abc import Callable
from typing import Final

from tidegate_runtime.address import Address

ACCEPTS_PER_ROUND: Final = 128
TLS_ACCEPTS_PER_ROUND: Final = 32
"""The connections that one round of the event loop accepts.

A TLS connection then waits for its handshake, and may be reset instead. Twenty of those cost as much as one handshake.
So a round accepts only so many that a process which is short of CPU time still spends much of it on handshakes.
"""
TLS_WAITING_MAX: Final = 1_024
"""The longest queue of TLS connections in the kernel, which drops further attempts at no cost to the process.

If the process could not get through this queue within a client's patience, it would find only clients that have left.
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
