"""Tables without a terminal: layout, filter, order; and numbers and text as they are shown."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from tidegate_admin import units
from tidegate_tui.export import quoted
from tidegate_tui.symbols import ASCII, UNICODE, Symbols
from tidegate_tui.text import fitted, safe_text
from tidegate_tui.themes import to_ascii
from tidegate_tui.widgets.rows import GAP, Cell, Column, Row, RowFilter, place_columns, sorted_rows

COLUMNS = (
    Column(name="name", title="Name", width=10, grows=1),
    Column(name="rate", title="Rate", width=8, right=True),
    Column(name="note", title="Note", width=20, rank=2),
    Column(name="size", title="Size", width=8, rank=1),
)


def row(key: str, value: float | None) -> Row:
    return Row(key, (Cell(key, key), Cell(str(value), value)))


@given(st.integers(min_value=0, max_value=300))
def test_columns_fill_the_width_and_never_overlap(width: int) -> None:
    placed = place_columns(COLUMNS, width, [4, 4, 4, 4])
    assert [one.column for one in placed] == sorted(one.column for one in placed)
    for left, right in pairwise(placed):
        assert left.x + left.width + GAP == right.x
    if width >= 20:
        assert placed[-1].x + placed[-1].width == width


def test_columns_of_the_highest_rank_are_left_out_first() -> None:
    assert [one.column for one in place_columns(COLUMNS, 60, [4, 4, 4, 4])] == [0, 1, 2, 3]
    assert [one.column for one in place_columns(COLUMNS, 40, [4, 4, 4, 4])] == [0, 1, 3]
    assert [one.column for one in place_columns(COLUMNS, 20, [4, 4, 4, 4])] == [0, 1]
    assert [one.column for one in place_columns(COLUMNS, 5, [4, 4, 4, 4])] == [0, 1]


@pytest.mark.parametrize(("name", "widths"), [(20, [20, 11, 5]), (27, [27, 11]), (40, [27, 11])])
def test_a_long_name_takes_padding_and_then_minor_columns_but_never_a_numbers_room(name, widths) -> None:
    assert [one.width for one in place_columns(COLUMNS, 40, [name, 11, 4, 4])] == widths


def test_unknown_values_come_last_in_both_orders() -> None:
    rows = [row("a", 2), row("b", None), row("c", 1)]
    assert [one.key for one in sorted_rows(rows, 1, descending=False)] == ["c", "a", "b"]
    assert [one.key for one in sorted_rows(rows, 1, descending=True)] == ["a", "c", "b"]


@given(st.permutations([row(key, value) for key, value in zip("abcdef", (1, 1, 2, 2, None, None), strict=True)]))
def test_equal_rows_never_change_places(rows: list[Row]) -> None:
    assert [one.key for one in sorted_rows(rows, 1, descending=True)] == list("cdabef")


def test_a_filter_wants_all_words_and_none_of_the_unwanted() -> None:
    shown = RowFilter.parse("OSLO -3 ")
    assert shown.lets_through(Row("1", (Cell("oslo-1", "oslo-1"),)))
    assert not shown.lets_through(Row("3", (Cell("oslo-3", "oslo-3"),)))
    assert not shown.lets_through(Row("b", (Cell("bergen-1", "bergen-1"),)))


@given(st.text(max_size=60), st.integers(min_value=0, max_value=40))
def test_any_text_fits_its_cell_and_nothing_in_it_is_obeyed(text: str, width: int) -> None:
    shown = fitted(safe_text(text), width)
    assert shown.isprintable()
    assert cell_len(shown) == width
    assert cell_len(to_ascii(shown)) == width
    assert to_ascii(shown).isascii()


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [(0, "0.0 s"), (9.94, "9.9 s"), (59.6, "1 min"), (240, "4 min"), (250, "4 min 10 s"), (7_800, "2 h 10 min")],
)
def test_a_span_is_in_units_that_people_read(seconds: float, shown: str) -> None:
    assert units.span(seconds) == shown


@given(st.floats(min_value=0, max_value=1e10))
def test_a_span_and_a_rate_stay_short(number: float) -> None:
    assert len(units.span(number)) <= 16
    assert len(units.rate(number)) <= 14


@given(st.integers(min_value=0, max_value=2**63))
def test_a_count_and_a_size_stay_short(number: int) -> None:
    assert len(units.count(number)) <= 13
    assert len(units.size(number)) <= 9


def test_a_clock_beyond_all_years_is_still_shown() -> None:
    assert units.clock(2**62) == f"{2**62} ms"


@pytest.mark.parametrize("symbols", [UNICODE, ASCII], ids=["unicode", "ascii"])
@given(values=st.lists(st.floats(min_value=0, max_value=1e9), max_size=200), width=st.integers(0, 80))
def test_bars_are_as_wide_as_they_shall_be(symbols: Symbols, values: list[float], width: int) -> None:
    assert len(symbols.sparkline(values, width)) == width
    assert all(len(line) == width for line in symbols.area(values, width, 3))
    for part in (0.0, 0.001, 0.5, 1.0):
        bar = symbols.bar(part, width)
        assert len(bar) == width
        assert bool(bar.strip()) == (part > 0 and width > 0)


def test_a_name_in_a_command_is_harmless_to_a_shell() -> None:
    assert quoted("oslo-3") == "oslo-3"
    assert quoted("a; rm -rf ~") == "'a; rm -rf ~'"
    assert quoted("\x1b[2J'\n") == r"$'\x1b[2J\'\x0a'"
