"""A bridge decodes a status report in `tidegate.edges` only if it has news about one of the bridge's own sites."""

from contextlib import AsyncExitStack
from dataclasses import replace
from random import Random

import pytest

from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.status import edge_reports
from tidegate_bridge.status.edge_reports import EdgeReports
from tidegate_bridge.status.report_digests import decode_record
from tidegate_wire.uplink.bridge_report import BridgeProcess
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus


@pytest.mark.slow
async def test_only_reports_with_news_are_decoded(stage, monkeypatch):
    chance, seen = Random(1).random, []
    client = KafkaClient([await stage.core()], request_timeout_ms=10_000, chance=chance)
    writing, reading = (
        EdgeReports(client, lambda *_: None, process=BridgeProcess(name, 1), chance=chance) for name in "ab"
    )
    monkeypatch.setattr(edge_reports, "decode_record", lambda *args: seen.append(True) or decode_record(*args))

    async def is_decoded(report=None):
        if report is not None:
            writing.put(report, report.encode(), is_retained=False)
        await writing.writer.flush()
        seen.clear()
        await reading._read_edges()
        return bool(seen)

    async with AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        report = StatusReport(edge="oslo", online=True, session="1", started_ms=1, received_events=1)
        elsewhere = replace(report, edge="bergen")
        assert not await is_decoded(elsewhere)
        assert (reading.roster.has_reported("bergen"), reading.roster.has_reported("oslo")) == (True, False)
        assert await is_decoded(replace(elsewhere, accounts="present"))
        assert not await is_decoded(replace(elsewhere, accounts="present", session="2"))
        assert (list(reading.roster.had_accounts), reading.roster.edges) == (["bergen"], {})
        writing.writer.put("bergen", None)
        await is_decoded()
        assert (reading.roster.has_reported("bergen"), reading.roster.removed) == (False, ["bergen"])
        await is_decoded(elsewhere)
        assert (reading.roster.has_reported("bergen"), reading.roster.removed) == (True, [])

        reading.roster.note(report, 0)
        for news in (
            {},
            {"session": "2"},
            {"started_ms": 2},
            {"address": "127.0.0.2"},
            {"settings_version": 7},
            {"accounts": "present"},
            {"streams": (StreamStatus(name="events", stored=1, freed=1),)},
        ):
            report = replace(report, **news)
            assert await is_decoded(report), news
            assert not await is_decoded(replace(report, time_ms=5, received_events=9, brief=True)), news

        # A last will, a tombstone, and a report without a digest, as an older bridge writes it.
        for payload in (replace(report, online=False).encode(), None, replace(report, settings_version=8).encode()):
            writing.writer.put("oslo", payload)
            assert await is_decoded()
            assert await is_decoded(report)

        reading.roster.note(StatusReport(edge="oslo", online=False, session="0"), 0)
        assert await is_decoded(report)
        assert reading.roster.state_of("oslo").has_moved
        assert not await is_decoded(report)
