"""Reads the site list from the stream `tidegate.sites`.

Every bridge and core node reads the whole stream. The stream gives all readers one order, so if two keys use one token
at two bridges at once, all agree which was first. A record is valid because the CA has signed it, whoever wrote it.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import structlog

from tidegate_runtime.enrolment import SITES_STREAM, SYNC_HINT
from tidegate_runtime.enrolment.signing import read_trusted
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.kafka_client.follower import Source, StreamFollower
from tidegate_runtime.tls.certificates import Revocations
from tidegate_runtime.tls.rotations import Step, retired_issuers
from tidegate_wire.errors import RefusedError
from tidegate_wire.identifiers import Offset

_log = structlog.get_logger()


class Register:
    """The list as the stream holds it now. When the stream loses records, so does `listed`."""

    def __init__(
        self,
        authorities: Path,
        revoked: Revocations,
        on_record: Callable[[SiteRecord], object] = lambda _record: None,
        steps: Callable[[], Sequence[Step]] = tuple,
    ) -> None:
        """Every revocation is added to `revoked`, and stays there when the stream loses it.

        `steps` returns the CA rotations. A new step changes which records are valid, so the stream is read again.
        """
        self._steps, self._read_with = steps, steps()
        self._authorities, self._revoked, self._on_record = authorities, revoked, on_record
        self._follower = StreamFollower(SITES_STREAM, self._forget, is_permanent=True)
        self._forget()

    def _forget(self) -> None:
        self.listed = SiteList()
        self.unreadable = 0
        """How many offsets of the stream were skipped because their batch can't be read."""

    @property
    def next_offset(self) -> Offset:
        """How far the stream has been read."""
        return self._follower.positions[0].next_offset

    async def read_to_end(self, source: Source) -> None:
        """Bring `listed` up to date.

        Raises:
            TidegateError: the core does not answer, or the file of the CAs can't be read.
        """
        async for read in self._follower.read_on(source):
            if (steps := self._steps()) != self._read_with:
                self._read_with = steps
                self._follower.restart()
                continue
            authorities = read_trusted(self._authorities, steps) if read.records else []
            for first, last, reason in read.skipped:
                self.unreadable += last - first + 1
                _log.error("site_records_unreadable", first_offset=first, reason=reason, hint=SYNC_HINT)
            for record in read.records:
                try:
                    self._take(SiteRecord.decode(record.value or b"", authorities))
                except RefusedError as error:
                    log = _log.debug if retired_issuers(steps) else _log.warning  # a retired CA's records stay there
                    log("site_record_passed_over", offset=record.offset, reason=str(error))

    def _take(self, record: SiteRecord) -> None:
        if self.listed.add(record):
            until_s, name = self.listed.revoked.until_s, record.statement.name
            self._revoked.add({one: until_s[one] for one in (name, f"{name}/") if one in until_s})
            self._on_record(record)
        else:
            self.listed.replace_signature(record)
