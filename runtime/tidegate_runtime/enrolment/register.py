"""Reads the site list from the stream `tidegate.sites`, without doing any I/O itself.

Every bridge and core node reads the whole stream. The stream gives all readers one order, so if two keys use one token
at two bridges at once, all agree which was first. A record is valid because the CA has signed it, whoever wrote it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import structlog

from tidegate_runtime.enrolment import SYNC_HINT
from tidegate_runtime.enrolment.signing import read_trusted
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.tls.certificates import Revocations
from tidegate_runtime.tls.rotations import Step, retired_issuers
from tidegate_wire.errors import RefusedError
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import Record, read_fetched_records

_log = structlog.get_logger()


class Register:
    """The list as the stream holds it now.

    A restore can replace the stream between two reads, and the new stream may have grown past the old position. So
    each pass starts by fetching the last record again. If that record has changed, the stream is read from its start.
    """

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
        self.restart(Offset(0))

    def restart(self, log_start: Offset) -> None:
        """Forget what the stream held, and read it from `log_start`."""
        self.listed = SiteList()
        self.unreadable = 0
        """How many offsets of the stream were skipped because their batch can't be read."""
        self._position = log_start
        self._last: Record | None = None
        self._must_compare = False

    @property
    def fetch_offset(self) -> Offset:
        """Where the next Fetch has to start."""
        return self._last.offset if self._last is not None and self._must_compare else self._position

    def read(self, batches: bytes | memoryview, high_watermark: int) -> bool:
        """Take in the answer to a Fetch from `fetch_offset`, and return whether the pass has reached the end.

        Raises:
            ConfigError: the file of the CAs can't be read.
        """
        if (steps := self._steps()) != self._read_with:
            self._read_with = steps
            self.restart(Offset(0))
            return False
        asked = self.fetch_offset
        fetched = read_fetched_records(batches, asked)
        records = fetched.records
        if self._must_compare and self._last is not None:
            if records[:1] != [self._last]:
                self.restart(Offset(0))
                return False
            records = records[1:]
        authorities = read_trusted(self._authorities, steps) if records else []
        for first, last, reason in fetched.skipped:
            if last >= self._position:
                self.unreadable += last - first + 1
                _log.error("site_records_unreadable", first_offset=first, reason=reason, hint=SYNC_HINT)
        for record in (one for one in records if one.offset >= self._position):
            self._last = record
            try:
                self._take(SiteRecord.decode(record.value or b"", authorities))
            except RefusedError as error:
                log = _log.debug if retired_issuers(steps) else _log.warning  # a retired CA's records stay there
                log("site_record_passed_over", offset=record.offset, reason=str(error))
        self._position = max(self._position, fetched.next_offset)
        self._must_compare = self._position >= high_watermark or fetched.next_offset <= asked
        return self._must_compare

    def _take(self, record: SiteRecord) -> None:
        if self.listed.add(record):
            until_s, name = self.listed.revoked.until_s, record.statement.name
            self._revoked.add({one: until_s[one] for one in (name, f"{name}/") if one in until_s})
            self._on_record(record)
        else:
            self.listed.replace_signature(record)
