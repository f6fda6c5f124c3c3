"""Reads the sites' labels from the cluster, for a service that has no access to the CA's folder."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.jumps import read_bounds
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.fleet.desired.store import may_read
from tidegate_runtime.desired.public import COMPLETE_KEY, PUBLIC_SITES_STREAM
from tidegate_runtime.desired.records import DESIRED_STREAM
from tidegate_runtime.desired.scope import Labels
from tidegate_runtime.desired.state import LABELS_KEY, DesiredState
from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_runtime.enrolment.site_list import SiteList
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.json_fields import UplinkMessageError

_STREAMS: Final = (PUBLIC_SITES_STREAM, SITES_STREAM)


class LabelReader:
    """Follows the labels. A site that `tidegate.desired` does not know has those of the token that it joined with.

    A login that may not read that stream, which has secrets, gets the labels from the bridges' copy.

    The tokens' signatures are not verified. Only a bridge could forge one, and it could forge the events too.
    """

    def __init__(self, admin: KafkaAdmin) -> None:
        self._admin = admin
        self._stream = DESIRED_STREAM
        self._desired, self._desired_tail = DesiredState(), StreamTail(admin, DESIRED_STREAM)
        self._is_whole = True
        self._sites, self._sites_tail = SiteList(), StreamTail(admin, SITES_STREAM)
        self._labels: Mapping[str, Labels] | None = None

    async def read_on(self) -> Mapping[str, Labels]:
        """Return the labels by site. A site without labels may be absent. Without new records, it is the same object.

        Raises:
            TidegateError: the streams can't be read now, or an ACL hides them.
        """
        if (
            stream := DESIRED_STREAM if await may_read(self._admin, DESIRED_STREAM) else PUBLIC_SITES_STREAM
        ) != self._stream:
            self._stream, self._is_whole, self._labels = stream, stream == DESIRED_STREAM, None
            self._desired, self._desired_tail = DesiredState(), StreamTail(self._admin, stream)
        async for record in self._desired_tail.read_on():
            self._is_whole |= record.key == COMPLETE_KEY.encode()
            if (key := (record.key or b"").decode(errors="replace")).startswith(f"{LABELS_KEY}/"):
                self._labels = None
                with suppress(UplinkMessageError):  # the bridge skips it too
                    self._desired.take(key, record.value)
        await self._check_seen(stream)
        if not self._is_whole:
            await self._check_nothing_is_declared()
        async for record in self._sites_tail.read_on():
            self._labels = None
            self._sites.add_unverified([record.value or b""])
        await self._check_seen(SITES_STREAM)
        if self._labels is None:
            self._labels = self._of_tokens() | {site: one.labels for site, one in self._desired.labels.items()}
        return self._labels

    async def _check_nothing_is_declared(self) -> None:
        """The bridges create their copy only after the first declaration."""
        if DESIRED_STREAM in (await self._admin.known_cluster()).topics:
            first = StreamPartition(DESIRED_STREAM, 0)
            if (await read_bounds(self._admin, [first]))[1].get(first) != 0:
                hint = "start a bridge, or upgrade it"
                raise CoreUnreachable(f"no bridge has copied the sites' labels to {PUBLIC_SITES_STREAM}", hint=hint)
        self._is_whole = True

    def _of_tokens(self) -> dict[str, Labels]:
        claims = (one for one in self._sites.claims.values() if one.statement.labels)
        return {one.site: dict(label.partition("=")[::2] for label in one.statement.labels) for one in claims}

    async def _check_seen(self, stream: str) -> None:
        """A stream that the cluster does not list may exist nevertheless."""
        cluster = await self._admin.known_cluster()
        if stream in cluster.errors:
            raise CoreUnreachable(f"{stream} has no leader")
        if stream not in cluster.topics and (await self._admin.allowed([stream])).topics.get(stream) == frozenset():
            raise RefusedError(
                f"the sites' labels are unknown, because this login may not read {stream}",
                hint=f"an administrator can run: tidegate acl add NAME --allow read --stream {','.join(_STREAMS)}",
            )
