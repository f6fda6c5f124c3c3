"""What a tail keeps, compares and collects, and that none of it grows without bound."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tui.tail.scripted import event, readings
from tidegate_tui.events.difference import VALUES_MAX, Difference, LastPayloads, difference, difference_lines
from tidegate_tui.events.filter import EventFilter
from tidegate_tui.events.plot import plot_lines
from tidegate_tui.events.sensors import SensorKey
from tidegate_tui.events.series import SLOTS_MAX, Point, SensorSeries, Track
from tidegate_tui.events.tail_state import ROW_BYTES, EventBuffer, Row, TailState
from tidegate_tui.text import plain

KEY = SensorKey("oslo-3", "oslo-3/pump-1", "plant/oslo/pump-1/state", "pressure.bar")


def row(number: int, payload_bytes: int = 10, before: bytes | None = None) -> Row:
    return Row(number, event(b"x" * payload_bytes, number=number), before)


@given(st.lists(st.lists(st.integers(0, 3_000), max_size=30), max_size=20))
def test_a_buffer_never_holds_more_than_its_bounds(batches: list[list[int]]) -> None:
    buffer = EventBuffer(events_max=20, bytes_max=20_000)
    number = 0
    for batch in batches:
        rows = []
        for payload_bytes in batch:
            number += 1
            rows.append(row(number, payload_bytes))
        buffer.extend(rows)
        kept = buffer.copy()
        assert len(kept) == len(buffer) <= 20
        assert buffer.held_bytes == sum(one.held_bytes for one in kept)
        assert buffer.held_bytes <= 20_000 or len(kept) == 1
        assert [one.number for one in kept] == list(range(number - len(kept) + 1, number + 1))
        assert buffer.let_go == number - len(kept)


def test_an_event_larger_than_the_buffer_is_kept_alone() -> None:
    buffer = EventBuffer(events_max=10, bytes_max=5_000)
    buffer.extend([row(1), row(2), row(3, 1_000_000)])
    assert [one.number for one in buffer.copy()] == [3]
    buffer.extend([row(4)])
    assert [one.number for one in buffer.copy()] == [4]


def test_a_device_that_sends_thousands_of_headers_is_counted_with_them() -> None:
    many = event(b"x", headers=[(f"k{number}", b"v" * 100) for number in range(1_000)])
    assert Row(1, many, None).held_bytes > ROW_BYTES + 100_000


def test_last_payloads_forget_the_device_that_was_silent_longest() -> None:
    last = LastPayloads(devices_max=2)
    for device, payload in (("a", b"1"), ("b", b"2"), ("a", b"3"), ("c", b"4")):
        last.exchange(event(payload, device=device))
    assert last.exchange(event(b"", device="a")) == b"3"
    assert last.exchange(event(b"", device="b")) is None


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.integers(0, 70_000)), max_size=60))
def test_last_payloads_stay_within_their_bytes(sent: list[tuple[str, int]]) -> None:
    last = LastPayloads(devices_max=4, bytes_max=100_000)
    for device, size in sent:
        last.exchange(event(b"x" * size, device=device))
        assert len(last) <= 4
        assert 0 <= last.held_bytes <= 100_000


def test_a_record_without_a_device_has_nothing_before_it() -> None:
    last = LastPayloads()
    assert last.exchange(event(b"1", device="")) is None
    assert last.exchange(event(b"2", device="")) is None
    assert len(last) == 0


def words(before: bytes | None, after: bytes) -> list[str]:
    return [plain(line) for line in difference_lines(difference(before, after), arrow=">")]


def test_the_difference_names_what_changed_came_and_went() -> None:
    before = b'{"t": 20.5, "ok": true, "a": {"b": 1, "gone": 2}, "same": "x"}'
    after = b'{"t": 21.0, "ok": false, "a": {"b": 1, "new": []}, "same": "x"}'
    assert words(before, after) == [
        "~ t       20.5 > 21.0  (+0.5)",
        "~ ok      true > false",
        "+ a.new   []",
        "- a.gone  2",
        "2 values are unchanged",
    ]


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        (None, b"{}", "no earlier payload"),
        (None, b'"' + b"A" * 1_000_000 + b'"', "too large to be compared"),
        (b"{}", b"\xff", "not JSON"),
        (b"\xff", b"{}", "previous payload was not JSON"),
        (b'{"a": 1}', b'{"a": 1.0}', "the same"),
        (b'{"a": NaN}', b'{"a": NaN}', "the same"),
        (b'{"a": 1}', b'{"a": true}', "~ a"),
        (b"20", b"21", "~ .  20 > 21  (+1)"),
        (b'{"a": ' + b"9" * 4_000 + b"}", b'{"a": ' + b"8" * 4_000 + b"}", "~ a"),
    ],
)
def test_the_difference_says_what_it_can(before: bytes | None, after: bytes, said: str) -> None:
    assert said in words(before, after)[0]


def test_the_difference_of_large_payloads_is_bounded() -> None:
    found = difference(b"[" + b",".join([b"1"] * 9_000) + b"]", b"[" + b",".join([b"2"] * 9_000) + b"]")
    assert isinstance(found, Difference)
    assert len(found.changes) <= VALUES_MAX
    assert not found.complete


def test_hostile_keys_and_values_are_safe_in_a_difference() -> None:
    for line in words(b'{"\\u001b[2J": 1}', b'{"\\u001b[2J": "\\u202e"}'):
        assert line.isprintable()


def test_a_rare_match_stays_while_others_pass() -> None:
    state = TailState(events_max=100)
    state.set_filter(EventFilter("rare"))
    state.take([event("rare", number=1)])
    state.take(readings(1_000))
    assert len(state.followed) == 1
    state.set_filter(EventFilter(""))
    assert len(state.followed) == 100


def test_a_new_filter_finds_what_is_kept() -> None:
    state = TailState()
    state.take(readings(80))
    state.set_filter(EventFilter("temperature > 0"))
    assert (state.matching, len(state.followed)) == (40, 40)
    state.take(readings(8, first=80))
    assert (state.seen, state.matching) == (88, 44)


def test_held_rows_stay_while_events_come() -> None:
    state = TailState(events_max=50)
    state.take(readings(50))
    state.freeze()
    held = list(state.held)
    state.take(readings(500, first=50))
    assert state.held == held
    assert state.came_while_frozen == 500
    state.follow()
    assert state.followed[-1].number == 550
    assert state.let_go == 500


def test_the_row_knows_the_payload_before_it() -> None:
    state = TailState()
    state.take([event(b"1"), event(b"2"), event(b"3", device="other"), event(b"4")])
    assert [one.before for one in state.followed.copy()] == [None, b"1", None, b"2"]


def test_memory_does_not_grow_with_what_passes() -> None:
    state = TailState(events_max=500, bytes_max=2_000_000)
    sizes = []
    for turn in range(20):
        state.take(readings(500, first=500 * turn))
        sizes.append(state.held_bytes)
    assert max(sizes[2:]) - min(sizes[2:]) < 20_000


@given(st.lists(st.tuples(st.integers(-(10**13), 10**13), st.floats(-1e9, 1e9)), max_size=60))
def test_a_series_is_bounded_whatever_the_clocks_say(values: list[tuple[int, float]]) -> None:
    series = SensorSeries(KEY)
    for time_ms, value in values:
        series.add_value(time_ms, value)
    points = series.points()
    assert len(points) <= SLOTS_MAX
    assert [point.time_ms for point in points] == sorted({point.time_ms for point in points})
    assert series.values + series.too_old == len(values)


def test_a_series_keeps_lows_and_highs_when_its_slots_widen() -> None:
    series = SensorSeries(KEY)
    chance = random.Random(7)
    values = [chance.uniform(-5, 5) for _ in range(4_000)]
    for number, value in enumerate(values):
        series.add_value(1_000_000 + 100 * number, value)
    points = series.points()
    assert min(point.lowest for point in points) == min(values)
    assert max(point.highest for point in points) == max(values)
    assert points[-1].last == values[-1]


def test_a_series_goes_on_for_ever_in_the_same_room() -> None:
    series = SensorSeries(KEY)
    for number in range(20_000):
        series.add_value(1_000_000 + 1_000 * number, float(number))
    assert len(series) <= 2 * SLOTS_MAX
    assert series.points()[0].last == 20_000 - SLOTS_MAX


def test_devices_of_one_name_at_two_sites_are_neither_plotted_nor_compared_together() -> None:
    state = TailState()
    state.plot(SensorSeries(KEY))
    sent = [("oslo-3", 21), ("bergen-1", 81), ("oslo-3", 22)]
    state.take([event({"pressure": {"bar": bar}}, edge=edge, number=n) for n, (edge, bar) in enumerate(sent)])
    assert [point.last for point in state.series.points()] == [21, 22]
    assert [one.before for one in state.followed.copy()] == [None, None, b'{"pressure": {"bar": 21}}']


@pytest.mark.slow
@pytest.mark.parametrize("ascii_only", [True, False])
@given(
    times=st.lists(st.integers(0, 10**12), min_size=1, max_size=50, unique=True).map(sorted),
    chance=st.randoms(use_true_random=False),
    width=st.integers(1, 120),
    height=st.integers(1, 30),
)
def test_a_plot_fits_its_view(
    ascii_only: bool, times: list[int], chance: random.Random, width: int, height: int
) -> None:
    points = []
    for time_ms in times:
        low, high = sorted((chance.uniform(-1e6, 1e6), chance.uniform(-1e6, 1e6)))
        points.append(Point(time_ms=time_ms, lowest=low, highest=high, last=chance.choice((low, high))))
    lines = [plain(line) for line in plot_lines([Track(points=points)], width, height, ascii_only=ascii_only)]
    assert len(lines) <= height
    assert all(len(line) <= max(width, 40) for line in lines)
    if ascii_only:
        assert all(line.isascii() for line in lines)


def test_a_flat_line_is_drawn_in_the_middle() -> None:
    points = [Point(time_ms=1_000 * number, lowest=5, highest=5, last=5) for number in range(20)]
    lines = [plain(line) for line in plot_lines([Track(points=points)], 60, 8, ascii_only=True)]
    drawn = [number for number, line in enumerate(lines[:-1]) if "*" in line]
    assert drawn in ([3], [4])


def test_nothing_is_drawn_where_nothing_was_measured() -> None:
    times = [*range(0, 10_000, 1_000), *range(90_000, 100_000, 1_000)]
    points = [Point(time_ms=time_ms, lowest=1, highest=1, last=1) for time_ms in times]
    line = next(
        line
        for line in (plain(one) for one in plot_lines([Track(points=points)], 80, 6, ascii_only=True))
        if "*" in line
    )
    assert "*" not in line[30:60]
