"""Reads and writes the cluster's streams of the desired state."""

from collections.abc import Mapping
from contextlib import suppress

from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.cluster.stream_append import append_records
from tidegate_runtime.desired.progress import SiteProgress
from tidegate_runtime.desired.records import DESIRED_STREAM, PROGRESS_STREAM, STREAMS, decode
from tidegate_runtime.desired.state import DesiredState
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.json_fields import UplinkMessageError

Records = Mapping[str, bytes | None]
"""Values by key, in the order in which they are written. None deletes a key."""


class ProgressReader:
    """Follows `tidegate.convergence`, or the copy of it that has no secrets."""

    def __init__(self, admin: KafkaAdmin, stream: str = PROGRESS_STREAM) -> None:
        self.stream = stream
        self.sites: dict[str, SiteProgress] = {}
        self._tail = StreamTail(admin, stream)

    async def read_on(self) -> dict[str, SiteProgress]:
        """Return each site's progress. Raises `TidegateError`."""
        values: dict[str, bytes | None] = {}
        try:
            async for record in self._tail.read_on():
                values[(record.key or b"").decode(errors="replace")] = record.value
        finally:
            for site, value in values.items():
                if "/" in site:  # the lease, or labels
                    continue
                self.sites.pop(site, None)
                with suppress(UplinkMessageError):
                    self.sites |= {site: decode(SiteProgress, value)} if value else {}
        return self.sites


class DesiredStore:
    """The desired state that a cluster keeps. All methods raise `TidegateError`."""

    def __init__(self, admin: KafkaAdmin) -> None:
        self.state = DesiredState()
        self.progress = ProgressReader(admin)
        self._admin, self._tail = admin, StreamTail(admin, DESIRED_STREAM)

    async def load(self) -> bool:
        """Read both streams, and return False if the cluster has none that this login may read."""
        cluster = await self._admin.describe_cluster()
        if not {*cluster.topics, *cluster.errors}.issuperset(STREAMS):
            return False
        try:
            await try_again(self.read_on)
            await try_again(self.progress.read_on)
        except RequestRefused as error:
            if not is_denied(error):
                raise
            return False
        return True

    async def read_on(self) -> None:
        """Bring `state` up to date."""
        async for record in self._tail.read_on():
            with suppress(UplinkMessageError):  # `state` keeps track of a declaration that can't be read
                self.state.take((record.key or b"").decode(errors="replace"), record.value)

    async def write(self, stream: str, records: Records) -> None:
        """Append records to a stream."""
        await append_records(self._admin, stream, records.items())


async def may_read(admin: KafkaAdmin, *streams: str) -> bool:
    """Whether no ACL closes one of these streams to this login. Raises `TidegateError`."""
    return all(Operation.READ in one for one in (await admin.allowed(streams)).topics.values())


def is_denied(error: RequestRefused) -> bool:
    """Whether an ACL is missing."""
    return error.code is ErrorCode.topic_authorization_failed
