"""Reads the sites' labels from the cluster, for a service that has no access to the CA's folder."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_runtime.desired.records import DESIRED_STREAM
from tidegate_runtime.desired.scope import Labels
from tidegate_runtime.desired.state import LABELS_KEY, DesiredState
from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_runtime.enrolment.site_list import SiteList
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.json_fields import UplinkMessageError

_STREAMS: Final = (DESIRED_STREAM, SITES_STREAM)


class LabelReader:
    """Follows the labels. A site that `tidegate.desired` does not know has those of the token that it joined with.

    The tokens' signatures are not verified. Only a bridge could forge one, and it could forge the events too.
    """

    def __init__(self, admin: KafkaAdmin) -> None:
        self._admin = admin
        self._desired, self._desired_tail = DesiredState(), StreamTail(admin, DESIRED_STREAM)
        self._sites, self._sites_tail = SiteList(), StreamTail(admin, SITES_STREAM)
        self._labels: Mapping[str, Labels] | None = None

    async def read_on(self) -> Mapping[str, Labels]:
        """Return the labels by site. A site without labels may be absent. Without new records, it is the same object.

        Raises:
            TidegateError: the streams can't be read now, or an ACL hides them.
        """
        async for record in self._desired_tail.read_on():
            if (key := (record.key or b"").decode(errors="replace")).startswith(f"{LABELS_KEY}/"):
                self._labels = None
                with suppress(UplinkMessageError):  # the bridge skips it too
                    self._desired.take(key, record.value)
        await self._check_seen(DESIRED_STREAM)
        async for record in self._sites_tail.read_on():
            self._labels = None
            self._sites.add_unverified([record.value or b""])
        await self._check_seen(SITES_STREAM)
        if self._labels is None:
            self._labels = self._of_tokens() | {site: one.labels for site, one in self._desired.labels.items()}
        return self._labels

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
