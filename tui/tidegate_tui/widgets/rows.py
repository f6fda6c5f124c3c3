"""Defines the rows and columns of a table, and lays them out, filters and sorts them. It needs no terminal."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from tidegate_tui.symbols import Tone

GAP: Final = 2
"""Cells between two columns."""
_NEEDED_MAX: Final = 48
"""One absurdly long name must not push all other columns out."""
_NAME_WIDTH_MIN: Final = 12
"""Names are shortened to this width before any other column is."""


class Cell(NamedTuple):
    """Holds the text of one cell, and the value by which it is sorted and exported."""

    text: str
    value: str | int | float | bool | None
    """None sorts last, whatever the direction."""
    tone: Tone = Tone.PLAIN
    order: float | None = None
    """Sorts the cell in place of `value`, for a word whose order is not alphabetical."""


class LazyCells[Thing]:
    """Formats each cell of a row when it is first needed. Most rows of a long table are never visible.

    Args:
        thing: The subject of the row. It must not change.
        makers: A function for each column.
    """

    __slots__ = ("_cells", "_makers", "_thing")

    def __init__(self, thing: Thing, makers: Sequence[Callable[[Thing], Cell]]) -> None:
        self._thing = thing
        self._makers = makers
        self._cells: dict[int, Cell] = {}

    def __len__(self) -> int:
        return len(self._makers)

    def __iter__(self) -> Iterator[Cell]:
        return map(self.__getitem__, range(len(self)))

    def __getitem__(self, column: int) -> Cell:
        cell = self._cells.get(column)
        if cell is None:
            cell = self._cells[column] = self._makers[column](self._thing)
        return cell


class Row(NamedTuple):
    """Holds one row. Its `key` stays the same while its cells change."""

    key: str
    cells: tuple[Cell, ...] | LazyCells[Any]
    search_text: str | None = None
    """The text that a filter searches. By default it searches all cells, which is too slow for thousands of rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """Describes one column of a table."""

    name: str
    """Its name in exports; units last (`backlog_events`)."""
    title: str
    width: int
    """Its usual width in cells. It widens for longer content, and narrows if another column needs the room."""
    grows: int = 0
    """Its share of the cells that are left over."""
    right: bool = False
    is_elastic: bool = False
    """Whether it holds free text or a chart, which loses its end rather than take room from other columns."""
    rank: int = 0
    """If there is no room, the columns of the highest rank are left out first. Rank 0 is never left out."""
    descending: bool = False
    """Which way the first click sorts."""


class PlacedColumn(NamedTuple):
    """Holds the position and width of a visible column."""

    column: int
    x: int
    width: int


def place_columns(columns: Sequence[Column], width: int, contents: Sequence[int]) -> tuple[PlacedColumn, ...]:
    """Lay columns out in `width` cells. `contents` has the width of each column's longest text, including its title.

    If room is short, padding is given up first, and then whole columns by their rank. Last, the longest names are
    shortened.
    """
    usual = [max(column.width, len(column.title) + 2) for column in columns]  # the title, and how it is sorted
    needed = [
        min(content, usual[index] if columns[index].is_elastic else _NEEDED_MAX)
        for index, content in enumerate(contents)
    ]
    indexes = list(range(len(columns)))

    def excess(widths: Sequence[int]) -> int:
        return sum(widths[index] for index in indexes) + GAP * (len(indexes) - 1) - width

    while excess(usual) > 0 or excess(needed) > 0:
        worst = max(indexes, key=lambda index: (columns[index].rank, index))
        if columns[worst].rank == 0:
            break
        indexes.remove(worst)
    widths = list(map(max, usual, needed, strict=False))

    def readiness_to_narrow(index: int) -> tuple[int, bool, int]:
        padding = max(0, widths[index] - needed[index])
        return padding, columns[index].grows > 0 and widths[index] > _NAME_WIDTH_MIN, widths[index]

    for _ in range(excess(widths)):
        index = max(indexes, key=readiness_to_narrow)
        widths[index] = max(0, widths[index] - 1)
    spare = max(0, -excess(widths))
    shares = sum(columns[index].grows for index in indexes)
    placed: list[PlacedColumn] = []
    x = 0
    for index in indexes:
        column = columns[index]
        extra = spare * column.grows // shares if shares else 0
        placed.append(PlacedColumn(index, x, widths[index] + extra))
        x += widths[index] + extra + GAP
    return tuple(placed)


@dataclass(frozen=True, slots=True)
class RowFilter:
    """Matches rows that contain all of its words and none of its `-words`, ignoring case."""

    included: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()

    @classmethod
    def parse(cls, text: str) -> RowFilter:
        """From what a person typed."""
        words = text.casefold().split()
        return cls(
            tuple(word for word in words if not word.startswith("-") or word == "-"),
            tuple(word[1:] for word in words if word.startswith("-") and word != "-"),
        )

    def lets_through(self, row: Row) -> bool:
        """Whether the row is shown."""
        if not self.included and not self.excluded:
            return True
        text = (row.search_text or "\n".join([cell.text for cell in row.cells])).casefold()
        return all(word in text for word in self.included) and not any(word in text for word in self.excluded)


def sorted_rows(rows: Iterable[Row], column: int, *, descending: bool) -> list[Row]:
    """By the values of a column, then by key, so that equal rows never change places; unknown values last."""
    numbers: list[tuple[float, Row]] = []
    texts: list[tuple[str, Row]] = []
    unknown: list[Row] = []
    for row in sorted(rows, key=attrgetter("key")):
        cell = row.cells[column]
        value = cell.value if cell.order is None else cell.order
        if value is None:
            unknown.append(row)
        elif isinstance(value, str):
            texts.append((value.casefold(), row))
        else:
            numbers.append((value, row))
    numbers.sort(key=itemgetter(0), reverse=descending)
    texts.sort(key=itemgetter(0), reverse=descending)
    return [row for _, row in (texts + numbers if descending else numbers + texts)] + unknown
