"""Unsent events get their true time once the edge learns it, and events that are in a batch never change."""

import time
from functools import partial
from types import SimpleNamespace

import pytest

from tests.edge.clocks import DAY_MS, HOUR_MS, machine  # noqa: F401 # a fixture
from tests.edge.screening_rig import message, opened
from tests.edge.support import burst, event, open_log
from tests.support.seeds import seeded
from tidegate_edge.event_log.clock.clock_repair import TrueTime
from tidegate_edge.uplink import clock_trust, health
from tidegate_edge.uplink.backlog import Backlog
from tidegate_edge.uplink.outputs import BuildBatchSet, Settle
from tidegate_edge.uplink.oversized import SizeLimit
from tidegate_runtime import kernel_clock
from tidegate_runtime.address import Address
from tidegate_runtime.kernel_clock import KernelClock, read_kernel_clock
from tidegate_wire.records import read_records
from tidegate_wire.uplink.messages import Welcome

WEEKS_MS = 21 * DAY_MS


@pytest.fixture
def pi(machine):  # noqa: F811
    """A machine that has booted three weeks in the past."""
    machine.wall_ms -= WEEKS_MS
    return machine


def set_right(log):
    log.true_time = lambda: TrueTime(0, is_confirmed=True)


async def receive(pi, log, **fields):
    await log.append([event(1, **{"event_time_ms": pi.wall_ms, "receive_time_ms": pi.wall_ms} | fields)])
    pi.wait(60_000)
    return pi.wall_ms - 60_000


async def cut(backlog, target_bytes=10_000, bytes_max=1_000_000):
    wanted = BuildBatchSet(
        stream="events",
        partitions=1,
        by_device=False,
        producer_id=1,
        producer_epoch=0,
        base_sequences={},
        target_bytes=target_bytes,
        rows_max=10_000,
        batch_bytes_max=bytes_max,
    )
    (batch,), _ = await backlog.cut(wanted, SizeLimit(bytes_max, "the test"))
    return batch, await backlog.record_batch(batch)


async def drain(log, **limits):
    """Return the event time, the receive time and the correction of each event that is in no batch yet."""
    backlog, records = Backlog(log, "edge-1"), []
    while log.stats.streams["events"].unbatched:
        batch, data = await cut(backlog, **limits)
        records += read_records(data)
        await backlog.settle(Settle(cut=batch.cut, returned=frozenset(), refused={}, stored_records={}), {})
    headers = [dict(record.headers) for record in records]
    assert not any(b"edge-clock" in one and b"edge-clock-corrected" in one for one in headers)
    return [
        (record.timestamp_ms, int(one[b"received"]), int(one.get(b"edge-clock-corrected", 0)))
        for record, one in zip(records, headers, strict=True)
    ]


@pytest.mark.slow
async def test_every_unsent_event_gets_its_true_time_through_jumps_and_restarts(tmp_path, pi):
    chance, error_ms, expected = seeded(), WEEKS_MS, []
    for _ in range(4):
        async with open_log(tmp_path) as log:
            log.clock = lambda: chance.choice(["", "unset"])
            for _ in range(6):
                if chance.random() < 0.3:
                    step_ms = chance.choice([-1, 1]) * chance.randrange(1, 50) * DAY_MS
                    pi.wall_ms, error_ms = pi.wall_ms + step_ms, error_ms - step_ms
                count, true_ms = chance.choice([1, 3, 600]), pi.wall_ms + error_ms
                await log.append([burst(range(1, count + 1))._replace(event_time_ms=pi.wall_ms)])
                expected += [(true_ms, true_ms, error_ms)] * count
                pi.wait(HOUR_MS)
    pi.wall_ms += error_ms
    async with open_log(tmp_path) as log:
        set_right(log)
        now_ms = await receive(pi, log)
        assert await drain(log) == [*expected, (now_ms, now_ms, 0)]


async def test_a_time_from_the_device_stays_and_the_age_and_complete_time_are_right(tmp_path, pi):
    async with open_log(tmp_path) as log:
        true_ms = await receive(pi, log, event_time_ms=1_700_000_000_000) + WEEKS_MS
        pi.wall_ms += WEEKS_MS
        set_right(log)
        await log.correct_times("events", 1, 1_000_000)
        assert await log.backlog_age_ms() == 60_000
        assert (await log.complete_times_ms())[1]["events"] <= true_ms
        assert await drain(log) == [(1_700_000_000_000, true_ms, WEEKS_MS)]


async def test_a_batch_is_the_same_after_the_repair_and_a_restart(tmp_path, pi):
    async with open_log(tmp_path) as log:
        backlog = Backlog(log, "edge-1")
        await receive(pi, log)
        sent = [await cut(backlog)]
        true_ms = await receive(pi, log) + WEEKS_MS
        pi.wall_ms += WEEKS_MS
        set_right(log)
        sent.append(await cut(backlog))
    assert [record.timestamp_ms for _, data in sent for record in read_records(data)][1:] == [true_ms]
    async with open_log(tmp_path) as log:
        log.true_time = lambda: TrueTime(HOUR_MS, is_confirmed=True)
        await log.correct_times("events", 1, 1_000_000)
        backlog = Backlog(log, "edge-1")
        assert [await backlog.record_batch(batch) for batch in log.batches] == [data for _, data in sent]


async def test_a_correction_outlasts_a_reboot_and_other_boots_are_left_alone(tmp_path, pi):
    async with open_log(tmp_path) as log:
        unknown_ms = await receive(pi, log)
    pi.reboot(pi.wall_ms - 60_000)
    async with open_log(tmp_path) as log:
        true_ms = await receive(pi, log) + WEEKS_MS
        pi.wall_ms += WEEKS_MS
        log.true_time = lambda: TrueTime(0, is_confirmed=False)
        await log.note_true_time()
    pi.reboot(pi.wall_ms + DAY_MS)
    async with open_log(tmp_path) as log:
        set_right(log)
        assert await drain(log) == [(unknown_ms, unknown_ms, 0), (true_ms, true_ms, WEEKS_MS)]


@pytest.mark.parametrize(("was_confirmed", "step_ms"), [(True, DAY_MS), (False, -DAY_MS)])
async def test_a_doubtful_jump_changes_nothing(tmp_path, pi, was_confirmed, step_ms):
    async with open_log(tmp_path) as log:
        log.true_time = lambda: TrueTime(0, is_confirmed=was_confirmed)
        time_ms = await receive(pi, log)
        await log.note_true_time()
        pi.wall_ms += step_ms
        assert await drain(log) == [(time_ms, time_ms, 0)]


async def hold_one(pi, store):
    """Publish an event that is stored, and one that is held. Return the time of both."""
    await store.append([message("open"), message("closed", qos=1, packet_id=1)], [])
    pi.wait(60_000)
    return pi.wall_ms - 60_000


@pytest.mark.parametrize("error_ms", [WEEKS_MS, 30_000, -30_000, -5 * HOUR_MS])
@pytest.mark.parametrize("is_online", [False, True])
@pytest.mark.parametrize("limit", [{}, {"device_events_per_s_max": 0.001}])
async def test_an_event_that_is_held_while_the_clock_is_set_gets_its_true_time(
    tmp_path, pi, error_ms, is_online, limit
):
    async with opened(tmp_path, interval_s_min=999, **limit) as (store, log):
        true_ms = await hold_one(pi, store) + error_ms
        log.true_time = lambda: TrueTime(error_ms, is_confirmed=True)
        sent = await drain(log) if is_online else []
        now_ms = pi.wall_ms = pi.wall_ms + error_ms
        set_right(log)
        await store.append([message("new", client="other")], [])
        pi.wait(DAY_MS)
        await store.close()
        assert sent + await drain(log) == [*[(true_ms, true_ms, error_ms)] * 2, (now_ms, now_ms, 0)]


async def test_the_complete_time_stays_before_a_held_event_when_a_fast_clock_is_set_right(tmp_path, pi):
    async with opened(tmp_path, interval_s_min=999) as (store, log):
        true_ms = await hold_one(pi, store) - HOUR_MS
        await drain(log)
        await store.append([message("later", client="other")], [])
        pi.wall_ms -= HOUR_MS
        set_right(log)
        assert (await log.complete_times_ms())[1]["events"] <= true_ms
        await store.release_held()
        assert (await log.complete_times_ms())[1]["events"] <= true_ms
        assert [received_ms for _, received_ms, _ in await drain(log)] == [true_ms + 60_000, true_ms]
        held_ms = pi.wall_ms
        await store.append([message("open", qos=1, packet_id=2)], [])
        assert (await log.complete_times_ms())[1]["events"] == held_ms


async def test_a_held_event_gets_its_true_time_after_two_jumps_while_its_stream_is_full(tmp_path, pi):
    async with opened(tmp_path, interval_s_min=999) as (store, log):
        true_ms = await hold_one(pi, store) - 2 * HOUR_MS
        await drain(log)
        log.refusing = frozenset({"events"})
        for _ in range(2):
            pi.wall_ms -= HOUR_MS
            await store.release_held()
            pi.wait(60_000)
            assert (await log.complete_times_ms())[1]["events"] <= pi.wall_ms - 120_000
        assert not log.stats.events
        log.refusing = frozenset()
        set_right(log)
        await store.close()
        assert await drain(log) == [(true_ms, true_ms, -2 * HOUR_MS)]


@pytest.mark.parametrize("is_set_at_once", [False, True])
async def test_a_held_event_keeps_its_right_time_when_the_machine_reboots_in_the_past(tmp_path, pi, is_set_at_once):
    async with opened(tmp_path, interval_s_min=9_999) as (store, log):
        set_right(log)
        held_ms = await hold_one(pi, store)
        await drain(log)
    pi.reboot(held_ms - HOUR_MS)
    async with opened(tmp_path, interval_s_min=9_999) as (store, log):
        now_ms = pi.wall_ms + DAY_MS
        if is_set_at_once:
            pi.wall_ms = now_ms
        log.clock = lambda: "" if is_set_at_once else "unset"
        log.true_time = lambda: TrueTime(now_ms - pi.wall_ms, is_confirmed=True)
        await store.append([message("open")], [])
        held, new = read_records((await cut(Backlog(log, "edge-1")))[1])
    assert (held.timestamp_ms, new.timestamp_ms) == (held_ms, now_ms)
    assert not dict(held.headers).keys() & {b"edge-clock", b"edge-clock-corrected"}


async def test_an_event_is_not_made_too_large_to_send(tmp_path, pi):
    async with open_log(tmp_path) as log:
        time_ms = await receive(pi, log, payload=seeded().randbytes(1_000))
        (size_bytes,) = await log.read("events", 1, 1, lambda rows: [len(rows.bodies[0])], rows_max=1, bytes_max=1)
        log.true_time = lambda: TrueTime(WEEKS_MS, is_confirmed=True)
        assert await drain(log, bytes_max=size_bytes + 80) == [(time_ms, time_ms, 0)]


@pytest.mark.parametrize(
    ("own_s", "bridge_s", "service", "evidence", "expected"),
    [
        (0, None, "none", "", (0, False)),
        (0, None, "waiting", "", None),
        (0, None, "synchronized", "", (0, True)),
        (0, 3, "none", "", (0, True)),
        (0, 86_400, "none", "", None),
        (0, 86_400, "waiting", "", None),
        (0, -86_400, "waiting", "", None),
        (-3_600, 0, "none", "synchronized bridge", (3_600, True)),
        (3_600, 0, "waiting", "synchronized bridge", (-3_600, True)),
        (-3_600, 0, "none", "no hardware clock", (3_600, True)),
        (-3_600, 0, "waiting", "no hardware clock", (3_600, True)),
        (3_600, 0, "waiting", "no hardware clock", None),
        (0, 3_600, "synchronized", "no hardware clock", None),
        (-3_600, 0, "none", "was later", (3_600, True)),
        (-3_600, -1_800, "none", "was later", None),
        (-5, 3_600, "none", "was later", None),
        (-31 * 86_400, 0, "none", "", (31 * 86_400, True)),
        (-32 * 86_400, -31 * 86_400, "none", "", None),
        (-50 * 365 * 86_400, 0, "none", "", (50 * 365 * 86_400, True)),
        (90 * 365 * 86_400, 0, "none", "", (-90 * 365 * 86_400, True)),
        (0, 3_600, "chrony", "synchronized bridge", (0, True)),
        (0, -3_600, "chrony", "", (0, True)),
        (0, None, "chrony", "", (0, True)),
        (0, 100 * 365 * 86_400, "waiting", "synchronized bridge", None),
    ],
)
def test_which_clock_is_trusted(tmp_path, monkeypatch, *, own_s, bridge_s, service, evidence, expected):
    now_s, flag = clock_trust.RELEASED_S + 30 * 86_400, tmp_path / "timesync" / "synchronized"
    monkeypatch.setattr(kernel_clock, "time", SimpleNamespace(time=lambda: now_s + own_s))
    monkeypatch.setattr(health, "lacks_hardware_clock", lambda: evidence == "no hardware clock")
    monkeypatch.setattr(health, "time", SimpleNamespace(time=lambda: now_s + own_s, monotonic=lambda: 0.0))
    monkeypatch.setattr(health, "TIME_SYNCHRONIZED", flag)
    kernel = KernelClock(round(now_s + own_s), 40 if service == "chrony" else 16_000)
    monkeypatch.setattr(kernel_clock, "read_kernel_clock", lambda: kernel)
    if service in {"waiting", "synchronized"}:
        flag.parent.mkdir()
    if service == "synchronized":
        flag.touch()
    condition = health.Condition(Address("127.0.0.1", 1), lambda: now_s * (evidence == "was later"))
    if bridge_s is not None:
        limits = {"producer_id": 1, "producer_epoch": 0, "batch_bytes_max": 1, "window_batches_max": 1}
        clock = {"time_ms": 1000 * (now_s + bridge_s), "is_time_synchronized": evidence == "synchronized bridge"}
        condition.welcomed(Welcome.decode(Welcome(session="", streams=(), **clock, **limits).encode()), 0, 0)
    known = condition.true_time()
    assert (known and (round(known.ahead_ms / 1000), known.is_confirmed)) == expected


@pytest.mark.parametrize(
    ("machine_type", "clocks", "is_lacking"),
    [
        ("aarch64", [], True),
        ("armv7l", ["86"], True),
        ("aarch64", ["86", "1800000000"], False),
        ("aarch64", ["unreadable"], False),
        ("aarch64", None, False),
        ("x86_64", [], False),
        ("x86_64", ["946684800"], True),
    ],
)
def test_which_machines_lose_the_time(tmp_path, monkeypatch, machine_type, clocks, is_lacking):
    monkeypatch.setattr(clock_trust, "HARDWARE_CLOCKS", tmp_path / "missing" if clocks is None else tmp_path)
    monkeypatch.setattr(clock_trust, "platform", SimpleNamespace(machine=lambda: machine_type))
    for number, text in enumerate(clocks or ()):
        (tmp_path / f"rtc{number}").mkdir()
        (tmp_path / f"rtc{number}" / "since_epoch").write_text(f"{text}\n")
    assert clock_trust.lacks_hardware_clock() == is_lacking


@pytest.mark.parametrize("was_right", [True, False])
async def test_only_a_clock_that_was_found_right_proves_that_a_later_boot_is_in_the_past(tmp_path, pi, was_right):
    async with open_log(tmp_path) as log:
        log.true_time = lambda: TrueTime(0 if was_right else HOUR_MS, is_confirmed=True)
        await log.note_true_time()
        time_ms = await receive(pi, log)
    pi.reboot(wall_ms=time_ms - HOUR_MS)
    async with open_log(tmp_path) as log:
        assert log.earliest_true_time_s() == pytest.approx(time_ms / 1000 * was_right, abs=60)


def test_a_suspend_does_not_make_the_clock_look_wrong(monkeypatch):
    now_s, slept_s = time.time(), 0
    monkeypatch.setattr(health, "time", SimpleNamespace(time=lambda: now_s + slept_s, monotonic=lambda: 0.0))
    monkeypatch.setattr(health, "suspended_ms", lambda: 1000 * (50 + slept_s))
    condition = health.Condition(Address("127.0.0.1", 1))
    limits = {"producer_id": 1, "producer_epoch": 0, "batch_bytes_max": 1, "window_batches_max": 1}
    condition.welcomed(Welcome(session="", streams=(), time_ms=round(1000 * now_s), **limits), 0, 0)
    slept_s = 3_600
    assert (condition.clock_header(), condition.true_time()) == ("", TrueTime(0, is_confirmed=True))


def test_events_are_marked_until_chrony_has_set_the_clock(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "NTP_SERVICES", (tmp_path,))
    monkeypatch.setattr(health, "read_kernel_clock", partial(KernelClock, 0, 16_000))
    condition, headers = health.Condition(Address("127.0.0.1", 1)), []
    for error_ms in (16_000, 40, 16_000):
        monkeypatch.setattr(kernel_clock, "read_kernel_clock", partial(KernelClock, int(time.time()), error_ms))
        headers.append(condition.clock_header())
    assert headers == ["unset", "", ""]


def test_the_kernel_reports_its_time():
    before_s, clock = int(time.time()), read_kernel_clock()
    assert clock is None or before_s - 1 <= clock.time_s <= time.time()


@pytest.mark.parametrize("has_stepped", [False, True])
async def test_waiting_events_are_marked_when_the_bridge_shows_that_the_clock_is_in_doubt(tmp_path, pi, has_stepped):
    async with open_log(tmp_path, "events") as log:
        log.true_time = lambda: TrueTime(0, is_confirmed=False)
        first_ms = await receive(pi, log)
        pi.wall_ms += DAY_MS * has_stepped
        second_ms = await receive(pi, log)
        await log.correct_times("events", 10_000, 1_000_000)
        log.clock, log.true_time = lambda: "3600000", lambda: None
        _, data = await cut(Backlog(log, "edge-1"))
    found = [(one.timestamp_ms, dict(one.headers).get(b"edge-clock")) for one in read_records(data)]
    assert found == [(first_ms, b"%d" % (3_600_000 - DAY_MS * has_stepped)), (second_ms, b"3600000")]
