"""Keeps a node's revocation list up to date, and renews its certificate if `join` is set.

The node reads `tidegate.sites` as a Kafka client, because it may not host a replica of that stream. It saves the list
in its data directory, so that revocations apply from the first connection after a restart.
"""

import asyncio
import importlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.front.node import Node
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import FOLLOW_INTERVAL_S, SITES_STREAM
from tidegate_runtime.enrolment.renewal import asking, keep_renewed
from tidegate_runtime.kafka_client.connection import ClientOptions, KafkaConnection
from tidegate_runtime.kafka_client.fetch import Fetched, fetch_request, read_fetched
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.offsets import EARLIEST, offsets_request, read_offset
from tidegate_runtime.tasks import spawn
from tidegate_runtime.tls.certificates import REVOKED
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import TidegateError, UnreachableError
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode

_FETCH_BYTES_MAX: Final = 64 * 1024
"""About a hundred signatures. Verifying them blocks the event loop for about 10 ms."""
_TIMEOUT_MS: Final = 3_000

_log = structlog.get_logger()


@contextmanager
def credentials_kept(settings: CoreSettings, node: Callable[[], Node | None]) -> Iterator[None]:
    """Follow revocations and renew the certificate while the context is open. Enter it before listening.

    `node` returns None until the node has joined its cluster. Raises ConfigError if the saved list can't be read.
    """
    with ExitStack() as stack:
        if identity := settings.tls_identity:
            REVOKED.load(settings.data_dir)
            stack.callback(spawn(_follow(node, identity, settings.data_dir)).cancel)
            if settings.join is not None:  # at once: the others may refuse this node until it is renewed
                stack.callback(spawn(keep_renewed(identity, asking(settings.join, identity), is_server=True)).cancel)
        yield


async def _follow(node: Callable[[], Node | None], identity: TlsIdentity, data_dir: Path) -> None:
    """Follow the stream until cancelled. If it does not exist, this costs one metadata lookup per second."""
    register, saved, has_failed = None, REVOKED.version, False
    options = ClientOptions(
        client_id="tidegate-revocations",
        login=Login(identity=identity),
        connect_timeout_ms=_TIMEOUT_MS,
        request_timeout_ms=_TIMEOUT_MS,
    )
    while True:
        await asyncio.sleep(FOLLOW_INTERVAL_S)
        if (leader := _leader(node())) is None:
            continue
        try:
            if register is None:  # loading `cryptography` on the event loop would hold up heartbeats
                module = await asyncio.to_thread(importlib.import_module, "tidegate_runtime.enrolment.register")
                register = module.Register(identity.authorities, REVOKED, steps=identity.steps)
            with closing(await KafkaConnection.open(leader, options)) as connection:
                while _leader(node()) == leader:
                    await register.read_to_end(_Leader(connection))
                    if (version := REVOKED.version) != saved:
                        await asyncio.to_thread(REVOKED.save, data_dir)
                        saved = version
                    has_failed = False
                    await asyncio.sleep(FOLLOW_INTERVAL_S)
        except (TidegateError, OSError, ImportError) as error:
            if not has_failed:
                _log.warning("sites_not_read", reason=str(error))
            has_failed = True


def _leader(node: Node | None) -> Address | None:
    if node is None:
        return None
    topic = node.image.topics.get(SITES_STREAM)
    leadership = None if topic is None else node.leaders.get(topic.key(0))
    leader = None if leadership is None else node.image.nodes.get(leadership.leader)
    return None if leader is None else leader.peer_address


class _Leader:
    """The follower's `Source`: one connection to the node that leads the stream."""

    def __init__(self, connection: KafkaConnection) -> None:
        self._connection = connection

    async def reach_leader(self, _stream: str, _partition: int) -> object:
        return self._connection

    async def fetch(self, stream: str, partition: int, offset: Offset) -> Fetched:
        fetched = read_fetched(await self._connection.call(fetch_request(stream, partition, offset, _FETCH_BYTES_MAX)))
        if fetched.error_code is not ErrorCode.offset_out_of_range:
            self._check(fetched.error_code)
        return fetched

    async def earliest_offset(self, stream: str, partition: int) -> Offset:
        code, offset = read_offset(await self._connection.call(offsets_request({stream: {partition: EARLIEST}})))
        self._check(code)
        return offset

    def _check(self, code: ErrorCode) -> None:
        if code is not ErrorCode.none:
            raise UnreachableError(f"{SITES_STREAM} can't be read at {self._connection.address}: {code.name}")
