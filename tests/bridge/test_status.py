"""Tests the bridge's status reports and batch traces."""

import asyncio
import json
from dataclasses import replace
from random import Random

import pytest
from structlog.testing import capture_logs

from tests.bridge.batches import checked, cut
from tests.bridge.conftest import Stage, stop
from tests.bridge.fake_edge import FakeEdge
from tests.support.waiting import until
from tidegate_bridge import service as bridge_service
from tidegate_bridge.errors import BridgeConfigError
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status import stored_counter
from tidegate_bridge.status.batch_traces import JOURNEYS_MAX, BatchTraces, quantile_ms
from tidegate_bridge.status.edge_reports import EdgeReports
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_bridge.status.uplink_stats import UplinkStats
from tidegate_runtime.observability.metric import Histogram
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.bridge_report import HAD_ACCOUNTS, BridgeProcess
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM
from tidegate_wire.uplink.messages import DUPLICATE_ID_MS
from tidegate_wire.uplink.status_report import StatusReport


async def test_a_busy_bridge_writes_some_journeys_of_a_second_and_says_so(stage: Stage) -> None:
    core = await stage.core()
    client = KafkaClient([core], request_timeout_ms=5_000, chance=Random(1).random)
    traces = BatchTraces(client, "bridge-a")
    for number in range(JOURNEYS_MAX + 50):
        traces.note(checked(1, number), number, received_ms=1, produced_ms=2, acked_ms=3)
    running = asyncio.create_task(traces.run())
    try:
        await until(
            lambda: stage.read(core, BATCHES_STREAM),
            "the traces are stored",
            300,
            every_s=0.05,
            holds=lambda stored: len(stored) >= JOURNEYS_MAX,
        )
        traces.note(checked(1, 1_000), 1_000, received_ms=1, produced_ms=2, acked_ms=3)
        batches = await until(
            lambda: stage.read_batches(core, BATCHES_STREAM),
            "a second batch is stored",
            300,
            every_s=0.05,
            holds=lambda batches: len(batches) >= 2,
        )
    finally:
        await stop(running)
        await client.close()
    assert len(batches) == 2, "one Produce a second"
    written = [json.loads(record.value or b"") for record in await stage.read(core, BATCHES_STREAM)]
    assert [fields["base_offset"] for fields in written] == [*range(JOURNEYS_MAX), 1_000]
    assert [fields["sampled"] for fields in written] == [True] * JOURNEYS_MAX + [False]


@pytest.mark.slow
async def test_a_bridge_whose_status_is_not_taken_says_so_once_and_goes_on(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    core = await stage.core()
    ensure_topics = KafkaClient.ensure_topics

    async def refuse_status(self: KafkaClient, specs: dict[str, TopicSpec], *more: object) -> object:
        if specs.keys() & {EDGES_STREAM, BATCHES_STREAM}:
            raise TidegateError("not for you")
        return await ensure_topics(self, specs, *more)

    monkeypatch.setattr(KafkaClient, "ensure_topics", refuse_status)
    with capture_logs() as logs:
        async with FakeEdge("edge-1", await stage.bridge_port(core)) as edge:
            producer_id = (await edge.say_hello("telemetry")).producer_id
            assert producer_id is not None
            number = 0

            def said(event: str) -> int:
                return sum(line["event"] == event for line in logs)

            loop = asyncio.get_running_loop()
            end_s = loop.time() + 3.5
            while loop.time() < end_s:
                edge.be_present(online=True)
                assert (await edge.send_and_wait(cut(producer_id, number, [b"event"]))).error is None
                number += 1
                await asyncio.sleep(0.1)
            await until(lambda: said("status_not_written") + said("journeys_not_written") >= 2, "both are said")
    assert (said("status_not_written"), said("journeys_not_written")) == (1, 1)
    assert len(await stage.read(core, "telemetry")) == number


def test_quantiles_are_those_of_what_was_observed_between_two_moments() -> None:
    histogram = Histogram()
    for _ in range(100):
        histogram.observe(4.0)
    before = histogram.distribution()
    assert quantile_ms(before, histogram.distribution(), 0.5) is None
    for _ in range(98):
        histogram.observe(0.003)
    histogram.observe(0.2)
    histogram.observe(60.0)
    now = histogram.distribution()
    p50, p98, p99, p100 = (quantile_ms(before, now, share) for share in (0.5, 0.98, 0.99, 1.0))
    assert p50 is not None
    assert p50 == pytest.approx(2.5 + 2.5 * 50 / 98, abs=0.001)
    assert p98 == 5.0
    assert p99 == 250.0
    assert p100 == 10_000.0, "what lies above the last bound is at least that"


def test_a_bridge_is_called_what_it_is_told_or_after_its_host_and_address() -> None:
    core = ("127.0.0.1:9092",)
    assert BridgeSettings(core=core, listen="127.0.0.1:1884", bridge_id="oslo-1").name == "oslo-1"
    assert BridgeSettings(core=core, listen="127.0.0.1:1884").name.endswith("-127.0.0.1:1884")
    assert BridgeSettings(core=core, broker="mqtt://broker").name.endswith("-broker:1883")


async def test_a_bridge_that_can_not_listen_leaves_no_word_of_itself(stage: Stage) -> None:
    core = await stage.core()
    port = await stage.bridge_port(core)
    settings = BridgeSettings(core=(str(core),), listen=f"127.0.0.1:{port}", bridge_id="second")
    with pytest.raises(BridgeConfigError, match="listen"):
        await bridge_service.run(settings)
    assert b"second" not in [record.key for record in await stage.read(core, BRIDGES_STREAM)]


def test_the_counter_of_stored_batches_forgets_the_partition_that_was_idle_longest(monkeypatch):
    monkeypatch.setattr(stored_counter, "PARTITIONS_MAX", 2)
    counter = stored_counter.StoredCounter(UplinkStats())
    busy, idle, new = (replace(checked(1, 0), edge=edge) for edge in ("busy", "idle", "new"))
    assert all(map(counter.count, [busy, idle, replace(checked(1, 1), edge="busy"), new]))
    assert [counter.count(one) for one in (busy, new, idle)] == [False, False, True]


def test_a_duplicate_id_is_news_again_only_after_it_was_gone():
    roster, period_s = EdgeRoster(), DUPLICATE_ID_MS / 1000
    news = [roster.note_duplicate_id("plant-7", periods * period_s) for periods in (0, 0.9, 1.8, 2.9)]
    assert news == [True, False, False, True]


def test_an_edge_gets_the_address_of_its_duplicate_as_soon_as_that_is_known():
    def announced(*reports):
        for report in reports:
            roster.note_written(report, 0)
        return [call.twin_address for call in roster.duplicate_id_calls(0)]

    roster = EdgeRoster()
    own, other = (StatusReport(edge="plant-7", online=True, watched=False, started_ms=ms) for ms in (1, 2))
    roster.note(own, 0)
    assert announced(*[own, other] * 3) == ["an unknown address"]
    assert announced(other := replace(other, address="10.0.0.2:5000")) == ["10.0.0.2:5000"]
    assert announced(own, other) == []


async def test_a_loss_of_accounts_is_marked_before_the_bridge_has_read_its_own_records(stage: Stage) -> None:
    core, chance = await stage.core(), Random(1).random
    client = KafkaClient([core], request_timeout_ms=10_000, chance=chance)
    reports = EdgeReports(client, lambda *_: None, process=BridgeProcess("a", 1), chance=chance)
    try:
        for accounts in ("present", "none"):
            report = StatusReport(edge="oslo", online=True, accounts=accounts)
            reports.put(report, report.encode(), is_retained=False)
        await reports.writer.flush()
    finally:
        await client.close()
    assert HAD_ACCOUNTS in (await stage.read(core, EDGES_STREAM))[-1].headers
