"""Tests that an event costs one page write, and that a site above its write budget batches its commits."""

import pytest

from tests.edge.courier import Core, Courier, crashed, drained
from tests.edge.support import event, open_log, query, small_disk
from tidegate_edge.event_log.changes import Flush
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.storage.schema import PAGE_BYTES
from tidegate_edge.event_log.storage.wal import frames, wal_of
from tidegate_edge.event_log.storage.wear import DAY_S, WearBudget
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_wire.uplink.card_life import card_life_years

BUDGET = 4 * 10**9
COMMIT_BYTES = 7_000
NOT_KEPT = small_disk(policies=dict.fromkeys(["events", "alarms"], StreamPolicy(keep_delivered_ms=0)))


@pytest.mark.parametrize(
    ("partitions", "limits", "pages_max"), [(1, NOT_KEPT, 100), (4, NOT_KEPT, 100), (1, None, 160)]
)
async def test_an_event_that_is_stored_cut_and_settled_costs_about_one_page_of_a_file_that_does_not_grow(
    tmp_path, monkeypatch, partitions, limits, pages_max
):
    monkeypatch.setattr("tidegate_edge.event_log.writer.FLUSH_AFTER_S", 1000)
    path, core = tmp_path / FILE_NAME, Core()
    async with open_log(tmp_path, "events", "alarms", limits=limits) as log:
        size_bytes = wal_of(path).stat().st_size
        courier = await Courier(log, core.produce, partitions).start()
        for _ in range(2):  # the first batch of each partition begins a receipt, which the next commit stores
            await log.append([event(0, stream=name, device=f"d{n}") for name in ("events", "alarms") for n in range(8)])
            await courier.drain()
        await log.change(Flush())
        before = len(list(frames(path, PAGE_BYTES)))
        for n in range(100):
            await log.append([event(n, stream="events" if n % 3 else "alarms", device=f"d{n}")], b"note")
            await courier.drain()
        assert 100 <= len(list(frames(path, PAGE_BYTES))) - before <= pages_max
        assert wal_of(path).stat().st_size == size_bytes
    assert sum(map(len, core.records.values())) == 132


async def test_a_group_that_outgrows_the_head_costs_one_page_more(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_edge.event_log.writer.FLUSH_AFTER_S", 1000)
    async with open_log(tmp_path, limits=NOT_KEPT) as log:
        courier = await Courier(log, Core().produce).start()
        written = []
        for _ in range(12):
            await log.append([event(n, payload=bytes(140)) for n in range(12)])
            await courier.drain()
            written.append(len(list(frames(tmp_path / FILE_NAME, PAGE_BYTES))))
    assert written[-1] - written[1] == 20  # the second commit also stores the receipt


async def test_more_busy_streams_than_the_head_has_room_for_lose_nothing(tmp_path):
    names = [f"stream-{number}" for number in range(64)]
    async with open_log(tmp_path, *names) as log:
        await log.append([event(1, stream=name) for name in names])
        for name in names:
            await log.append([event(2, stream=name)], b"note" * 20)
        copy = crashed(tmp_path, tmp_path / "copy")
    assert query(copy, "SELECT count(payload) FROM all_events") == [(128,)]
    async with open_log(copy, *names) as log:
        core = await drained(log)
    assert [core.sequences(name) for name in names] == [[1, 2]] * 64


def run(budget, start_s, end_s, rate_hz):
    """Commit events of that rate as the budget says; how long each group gathered."""
    now_s, waits = start_s, []
    while now_s < end_s:
        now_s += 1 / rate_hz
        waits.append(budget.gather_s(now_s))
        now_s += waits[-1]
        budget.wrote(now_s, COMMIT_BYTES)
    return waits


@pytest.mark.parametrize(("bytes_per_day", "rate_hz", "seconds"), [(BUDGET, 6, 5000), (BUDGET, 500, 120), (0, 40, 900)])
def test_nothing_gathers_within_the_budget_in_a_burst_or_without_a_budget(bytes_per_day, rate_hz, seconds):
    assert not any(run(WearBudget(0, bytes_per_day=bytes_per_day, interval_ms_max=200), 0, seconds, rate_hz))


def test_a_busy_site_writes_its_budget_and_stops_gathering_when_it_calms_down():
    budget = WearBudget(0, bytes_per_day=BUDGET, interval_ms_max=200)
    run(budget, 0, 1000, 40)
    assert len(run(budget, 1001, 2001, 40)) * COMMIT_BYTES / 1000 * DAY_S == pytest.approx(BUDGET, rel=0.01)
    assert not any(run(budget, 2002, 2100, 1))


def test_gathering_has_its_limit_and_lets_a_device_with_a_full_window_catch_up():
    budget = WearBudget(0, bytes_per_day=1_000_000, interval_ms_max=50)
    assert max(run(budget, 0, 10, 40)) == 0.05
    budget.wrote(11, COMMIT_BYTES)
    budget.stored((f"d{number}", 1) for number in range(100))
    assert budget.gather_s(11) == 0.05
    budget.stored([("gateway", 5)] * 4)
    assert budget.gather_s(11) == 0


def test_the_rate_is_right_from_the_first_minute_and_4_gb_a_day_let_a_card_live_five_years():
    budget = WearBudget(0, bytes_per_day=BUDGET, interval_ms_max=200)
    run(budget, 0, 60, 2)
    assert budget.wear(60).bytes_per_day == pytest.approx(2 * COMMIT_BYTES * DAY_S, rel=0.01)
    assert 5 < card_life_years(BUDGET, 32 * 10**9) < 6
