"""The audit of real edges: outages, losses, streams spread over partitions; and of events that really are missing."""

import asyncio
import contextlib
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.admin.observe.looking import see, watching
from tests.support.device import Device
from tests.support.gateway import DEFAULT_STREAM, Gateway
from tests.support.relay import Relay
from tidegate_admin.observe.state.auditor import Auditor
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_admin.observe.state.model import Health, IntegrityRow, Snapshot
from tidegate_values.event import StreamPartition

SETTLED_S = 60.0
"""Twice what a gap takes to settle."""

pytestmark = pytest.mark.slow


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch, repeats_count_at_once: None) -> None:
    """Gaps are judged soon: for tests that look only at what is found in the end."""
    monkeypatch.setattr("tidegate_admin.observe.state.integrity.GAP_SETTLES_S", 1.0)


@contextmanager
def _gateway(directory: Path, *options: str) -> Iterator[tuple[Gateway, Relay]]:
    edge = ["--reconnect-delay-s-max", "0.5", "--presence-interval-s", "1", *options]
    with Gateway(directory, options={"edge": edge}) as gateway:
        relay = gateway.site.add_relay()
        gateway.start("core", "bridge", "edge")
        yield gateway, relay


def _row(picture: Snapshot) -> IntegrityRow | None:
    return next((row for row in picture.integrity if row.stream == DEFAULT_STREAM), None)


def _counts(picture: Snapshot) -> tuple[int, int, int, int] | None:
    """Read, acknowledged, committed, buffered: what the edge says of itself comes a second after what is read."""
    row = _row(picture)
    return None if row is None else (row.read, row.acknowledged, row.committed, row.buffered)


def _collect_wrong_rows(feed: KafkaFeed) -> list[IntegrityRow]:
    """Return a list that gets every row with a fault, even if the row is shown only for a moment."""
    wrong: list[IntegrityRow] = []
    feed.subscribe(
        lambda picture: wrong.extend(row for row in picture.integrity if row.gaps or row.doubles or row.out_of_order)
    )
    return wrong


def _has_read(picture: Snapshot, number: int) -> bool:
    row = _row(picture)
    return row is not None and row.read >= number


@pytest.mark.usefixtures("repeats_count_at_once")
async def test_an_outage_of_a_stream_spread_by_device_leaves_nothing_missing_double_or_out_of_order(
    tmp_path: Path,
) -> None:
    with _gateway(tmp_path, "--default-partition-by", "device") as (gateway, relay):
        async with watching(gateway.address("core"), audit_from=TailFrom.EARLIEST) as feed:
            wrong = _collect_wrong_rows(feed)
            fleet = gateway.start_fleet(devices=20, rate_hz=20, seconds=8)
            await see(feed, lambda seen: _has_read(seen, 500))
            relay.cut()
            picture = await see(
                feed,
                lambda seen: any("has been offline" in alert.text and "holds" in alert.text for alert in seen.alerts),
            )
            text = next(
                alert.text for alert in picture.alerts if "has been offline" in alert.text and "holds" in alert.text
            )
            assert re.fullmatch(
                r"Edge edge-1 has been offline since .+ It holds about [\d,]+ events?\. Its disk has room .+", text
            )
            assert picture.hops[1].buffered_events > 0
            await see(feed, lambda seen: seen.hops[1].buffered_events > 500)
            relay.mend()
            assert await asyncio.to_thread(fleet.wait, 60) == 0
            published = gateway.published()
            await see(feed, lambda seen: _counts(seen) == (published, published, published, 0), SETTLED_S)
            assert not wrong


@pytest.mark.usefixtures("impatient")
async def test_what_an_edge_dropped_is_explained_by_its_loss_records(tmp_path: Path) -> None:
    with _gateway(tmp_path, "--when-full", "drop_oldest", "--backlog-events-max", "2000") as (gateway, relay):
        async with watching(gateway.address("core"), audit_from=TailFrom.EARLIEST) as feed:
            first = gateway.start_fleet(devices=5, rate_hz=20, seconds=0.5, name="a")
            await asyncio.to_thread(first.wait, 30)
            await see(feed, lambda seen: _has_read(seen, gateway.published("a")))
            relay.cut()
            second = gateway.start_fleet(devices=10, rate_hz=200, seconds=2.5, name="b")
            await asyncio.to_thread(second.wait, 60)
            relay.mend()
            await asyncio.to_thread(gateway.settled)
            last = gateway.start_fleet(devices=5, rate_hz=20, seconds=0.5, name="c")
            await asyncio.to_thread(last.wait, 30)
            lost = sum(loss.count for loss in await asyncio.to_thread(gateway.losses))
            assert lost > 0
            await see(feed, lambda seen: sum(loss.count for loss in seen.losses) == lost)
            picture = await see(feed, lambda seen: (_row(seen) or seen.integrity[0]).lost == lost, SETTLED_S)
            row = _row(picture)
            assert row is not None
            assert (row.gaps, row.doubles, row.out_of_order) == (0, 0, 0)
            assert row.health is Health.WARNING
            total = sum(gateway.published(name) for name in ("a", "b", "c"))
            await see(feed, lambda seen: _has_read(seen, total - lost))
            await see(feed, lambda seen: any(f"lost {lost:,} events" in alert.text for alert in seen.alerts))
            await see(feed, lambda seen: seen.edges[0].lost_events == lost)


@pytest.mark.usefixtures("impatient")
async def test_events_that_are_missing_double_or_out_of_order_are_found_and_told(tmp_path: Path) -> None:
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        core = gateway.address("core")
        producer = Producer({"bootstrap.servers": core})
        sequences = [*range(1, 50), *range(53, 80), 60, *range(81, 100), 80, 100]
        for number in sequences:
            headers: list[tuple[str, bytes]] = [("edge", b"oslo-1"), ("topic", b"t"), ("sequence", b"%d" % number)]
            producer.produce("telemetry", b"{}", key=b"d", partition=0, headers=headers)  # type: ignore[arg-type]  # the stub has a narrower list
        producer.produce("telemetry", b"of another producer", key=b"d", partition=0)
        producer.produce("telemetry", b"", partition=0, headers=[("edge", b"\xff\xfe"), ("sequence", b"x" * 9_000)])
        assert producer.flush(20) == 0
        async with watching(core, audit_from=TailFrom.EARLIEST) as feed:
            picture = await see(feed, lambda seen: bool(seen.integrity) and seen.integrity[0].gaps > 0, SETTLED_S)
            (row,) = picture.integrity
            assert (row.edge, row.stream, row.read_from, row.read_to) == ("oslo-1", "telemetry", 1, 100)
            assert (row.read, row.gaps, row.doubles, row.out_of_order) == (97, 3, 1, 1)
            assert row.health is Health.DOWN
            assert [alert.text for alert in picture.alerts if alert.subject == "edge:oslo-1"] == [
                "Events of edge oslo-1 in stream telemetry: 3 missing, 1 duplicated, 1 out of order."
            ]


@pytest.mark.usefixtures("repeats_count_at_once")
async def test_an_audit_that_retention_overtook_goes_on_where_the_log_begins(tmp_path: Path) -> None:
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        core = gateway.address("core")
        producer = Producer({"bootstrap.servers": core})
        for number in range(1, 201):
            headers: list[tuple[str, bytes]] = [("edge", b"oslo-1"), ("topic", b"t"), ("sequence", b"%d" % number)]
            producer.produce("telemetry", b"{}", partition=0, headers=headers)  # type: ignore[arg-type]  # the stub has a narrower list
        assert producer.flush(20) == 0
        admin = AdminClient({"bootstrap.servers": core})
        before = TopicPartition("telemetry", 0, 150)
        await asyncio.to_thread(admin.delete_records([before])[before].result, 20)
        found: asyncio.Queue[tuple[AuditResult, ...]] = asyncio.Queue()
        auditor = Auditor(core, found.put_nowait)
        auditor.follow({StreamPartition("telemetry", 0): (20, 200)})
        running = asyncio.create_task(auditor.run())
        try:
            async with asyncio.timeout(30):
                while not (findings := await found.get()):
                    pass
        finally:
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
        (finding,) = findings
        assert (finding.read, finding.read_from, finding.read_to) == (50, 151, 200)
        assert (finding.gaps, finding.doubles, finding.out_of_order) == (0, 0, 0)


async def test_a_quiet_edge_reports_while_it_is_watched_and_is_missed_when_its_link_goes_dead(tmp_path: Path) -> None:
    with Gateway(tmp_path) as gateway:
        relay = gateway.site.add_relay()
        gateway.start("core", "bridge", "edge")
        async with watching(gateway.address("core")) as feed:
            picture = await see(
                feed, lambda seen: any(not edge.quiet and len(edge.history_in) >= 3 for edge in seen.edges)
            )
            assert picture.edges[0].link_sent_bytes_day > 0
            assert picture.edges[0].disk_write_budget_bytes_day is None
            relay.swallow(up=True, down=True)
            await see(feed, lambda seen: any(alert.kind in ("silent", "offline") for alert in seen.alerts))


async def test_a_core_that_was_put_back_gets_its_events_again_and_none_counts_twice(tmp_path: Path) -> None:
    with _gateway(tmp_path) as (gateway, _), Device(gateway.ports["edge"], "pump-7") as device:

        async def publish(count: int) -> None:
            device.publish_acknowledged([b"%d" % number for number in range(count)])
            await asyncio.to_thread(gateway.settled)

        device.connect()
        await publish(30)  # all events together are fewer than the audit reads again after a rollback
        gateway.stop("core")
        shutil.copytree(gateway.data_dir("core"), tmp_path / "copy")
        gateway.start("core")
        await publish(40)
        async with watching(gateway.address("core")) as feed:
            await see(feed, lambda seen: _counts(seen) == (70, 70, 70, 0) and _row(seen).health is Health.OK)
            wrong = _collect_wrong_rows(feed)
            gateway.stop("core")
            shutil.rmtree(gateway.data_dir("core"))
            shutil.move(tmp_path / "copy", gateway.data_dir("core"))
            gateway.start("core")
            await see(feed, lambda seen: seen.repair is not None and seen.repair.returned == 40, SETTLED_S)
            await publish(1)
            picture = await see(feed, lambda seen: _row(seen).read_to == 71 and _row(seen).compared, SETTLED_S)
            row = _row(picture)
            # If the offsets have jumped by the time that the audit starts again, it begins with the resent events.
            assert (row.read_from, row.read) in ((1, 71), (31, 41))
            assert (row.acknowledged, row.committed, row.buffered, row.lost) == (71, 71, 0, 0)
            assert (row.health, wrong) == (Health.OK, [])
