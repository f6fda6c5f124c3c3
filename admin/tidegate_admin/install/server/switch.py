"""Checks that the gateway has moved to a cluster, before `tidegate server install` switches the bridge to it."""

import asyncio
from contextlib import aclosing

from tidegate_admin.install.preflight import UNCHANGED
from tidegate_admin.recovery.move.cluster import Cluster
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import ConfigError


def check_has_moved(login: Login) -> None:
    """Without a finished move, the cluster would lack the revocations and the waiting commands.

    Raises:
        ConfigError: the gateway has not moved there.
        UnreachableError, RefusedError: the cluster does not answer, or refuses.
    """

    async def has_moved() -> bool:
        async with aclosing(Cluster("the new cluster", login.core, login)) as cluster:
            await cluster.connect()
            last = await cluster.last_move()
            return last is not None and not last.closes(cluster.id)

    if not asyncio.run(has_moved()):
        raise ConfigError(
            f"this server's bridge uses another cluster, and the gateway has not moved to {login.core}; {UNCHANGED}",
            hint="run `tidegate cluster move` first; see `tidegate manual operate/move`",
        )
