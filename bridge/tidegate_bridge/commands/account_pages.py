"""Reads the pages of a site's accounts from `tidegate.desired.accounts` when they are to be sent.

A fleet's accounts can have gigabytes, so the bridge remembers only where each page is.
"""

from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import StreamReader
from tidegate_runtime.desired.judgement import Pages
from tidegate_runtime.desired.records import ACCOUNT_PAGES_STREAM, page_keys, unstamped
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import read_fetched_records


class AccountPages:
    """An index of the stream, which is first read when a page is needed."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._offsets: dict[bytes | None, int] = {}
        self._reader = StreamReader(client, ACCOUNT_PAGES_STREAM, self._offsets.clear)

    async def read(self, site: str, pages: Pages) -> list[bytes] | None:
        """Return the payloads, or None if the stream does not have them all. Raises `TidegateError`."""
        async for records in self._reader.read_on():
            for record in records:
                if record.value is None:
                    self._offsets.pop(record.key, None)
                else:
                    self._offsets[record.key] = record.offset
        offsets = [self._offsets.get(key.encode()) for key in page_keys(site, len(pages), of_change=pages.of_change)]
        values: dict[int | None, bytes | None] = {}
        for offset in offsets:
            if offset is not None and offset not in values:
                fetched = await self._client.fetch(ACCOUNT_PAGES_STREAM, 0, Offset(offset))
                values |= {
                    one.offset: one.value for one in read_fetched_records(fetched.records, Offset(offset)).records
                }
        return unstamped(pages.accounts.stamp_ms, [values.get(offset) for offset in offsets])
