"""Reads CSV files as spreadsheets and people write them, and writes CSV that is safe to open in a spreadsheet.

A file that is read may have any separator, titles, empty rows and local numbers.
"""

import csv
import io
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_runtime.files import TEXT_BYTES_MAX, decode_text, read_bytes
from tidegate_wire.errors import ConfigError

_SEPARATORS: Final = "\t;|,"
"""If several separators fit equally well, the first wins. The comma is last because it may be a decimal mark."""
_SAMPLE_LINES: Final = 200
_TOTAL: Final = re.compile(r"(?i)(grand |sub-?)?(totals?|sum|summe|gesamt|average|mean|min|max|count)\s*:?")
_NUMBERS: Final = {
    mark: re.compile(rf"[-+]?(\d*|[1-9]\d{{0,2}}([{group} ']\d{{3}})+)([{mark}]\d*)?([eE][-+]?\d+)?")
    for mark, group in (".,", ",.")
}
_CELL_START: Final = r"(?:^|(?<=[;\t\r\n]))"
"""In many countries a spreadsheet splits a line at semicolons, and then ignores quotes that begin after a comma."""
_FORMULA: Final = r"(?=['\" ]*[-+=@\uff0b\uff0d\uff1d\uff20])"
_TYPOGRAPHY: Final = str.maketrans("\u2212\u2019", "-'")


class Row(NamedTuple):
    """A non-empty row, with whitespace stripped from its cells."""

    line: int
    cells: list[str]

    def cell(self, column: int) -> str:
        """Return a cell, or an empty string if the row is too short."""
        return self.cells[column] if column < len(self.cells) else ""

    @property
    def is_total(self) -> bool:
        """Whether this is a summary row, such as a total or an average."""
        return _TOTAL.fullmatch(next(filter(None, self.cells))) is not None

    def column_of(self, *names: str) -> int | None:
        """Find the first of `names` in this header row, ignoring case, punctuation and a unit in brackets."""
        plain = [re.sub(r"[(\[].*|[\W_]", "", cell).casefold() for cell in self.cells]
        return next((plain.index(name) for name in names if name in plain), None)


def csv_text(rows: Iterable[Iterable[object]], *, line_end: str = "\n") -> str:
    """Format rows as CSV. Text that a spreadsheet would run as a formula gets an apostrophe before it."""
    marks = re.compile(rf"{_CELL_START}{_FORMULA}|^(?=[\t\r])")
    lines = []
    for row in rows:
        line = io.StringIO()
        # With its default line ending, the writer quotes both kinds of line break in a cell.
        csv.writer(line).writerow(marks.sub("'", cell) if isinstance(cell, str) else cell for cell in row)
        lines.append(line.getvalue().removesuffix("\r\n") + line_end)
    return "".join(lines)


def unmarked(cell: str) -> str:
    """Remove the apostrophes that `csv_text` puts before formulas."""
    return re.sub(f"{_CELL_START}'{_FORMULA}", "", cell)


def read_rows(
    path: Path,
    *,
    bytes_max: int = TEXT_BYTES_MAX,
    is_header: Callable[[Row], bool] = lambda _row: False,
    encoding: str = "UTF-8",
    only_numbers: bool = False,
) -> list[Row]:
    """Return all rows of a file, including titles and the header, except empty rows and `#` comments.

    The separator is the one that splits a line into a header. Otherwise, it is the one that most lines have alike.
    The encoding is never guessed: it is `encoding`, unless the file has a byte-order mark or is UTF-16. A caller that
    uses `only_numbers` needs none, because all of Windows' code pages write numbers alike.

    Raises:
        ConfigError: the file can't be read, is not in its encoding, or is not valid CSV.
    """
    content = read_bytes(path, bytes_max=bytes_max)
    if only_numbers:
        text = decode_text(content, source=str(path), code_page="cp1252")
    else:
        text = decode_text(content, source=str(path), encoding=encoding)
    lines = ["\n" if line.startswith("# ") else line for line in io.StringIO(text)]
    if lines and (told := re.fullmatch(r'"?sep=(.)"?\n', lines[0])):  # Excel's way to declare the separator
        separator, lines[0] = told[1], "\n"
    else:
        separator = _separator(lines[:_SAMPLE_LINES], is_header)
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    try:
        rows = [Row(reader.line_num, [cell.strip() for cell in cells]) for cells in reader]
        if reader.line_num and _ends_in_quotes(lines[rows[-2].line if rows[1:] else 0 :], separator):
            raise ConfigError(f'{path}:{rows[-2].line + 1 if rows[1:] else 1}: a " is opened and never closed')
    except csv.Error as error:
        raise ConfigError(f"{path}:{reader.line_num}: is not valid CSV: {error}") from error
    return [row for row in rows if any(row.cells)]


def _ends_in_quotes(last_row: list[str], separator: str) -> bool:
    return len(list(csv.reader([*last_row, "next\n"], delimiter=separator, skipinitialspace=True))) == 1


def _separator(lines: Sequence[str], is_header: Callable[[Row], bool]) -> str:
    unquoted = [re.sub(r'"[^"]*"', "x", line).strip() for line in lines if line.strip()]

    def lines_alike(separator: str) -> int:
        return max(Counter(line.count(separator) for line in unquoted if separator in line).values(), default=0)

    def splits_header(separator: str) -> bool:
        return any(is_header(Row(0, line.split(separator))) for line in lines if separator in line)

    best = max(map(lines_alike, _SEPARATORS))
    return max(_SEPARATORS, key=lambda separator: (splits_header(separator), lines_alike(separator) >= 0.6 * best))


def is_number(text: str) -> bool:
    """Whether the text is a finite number, with either decimal mark."""
    return any(_number(text, mark) is not None for mark in _NUMBERS)


def read_numbers(rows: Sequence[Row], column: int, *, source: str) -> list[float]:
    """Parse a column of numbers. The first unambiguous cell determines the decimal mark for all of them.

    Raises:
        ConfigError: a cell is not a number, or the meaning of its comma is ambiguous.
    """
    fitting = ([mark for mark in _NUMBERS if _number(row.cell(column), mark) is not None] for row in rows)
    mark = next((marks[0] for marks in fitting if len(marks) == 1), None)
    numbers = []
    for row in rows:
        text = row.cell(column)
        number = _number(text, mark or ".")
        if number is None:
            why = "has a different decimal mark than the earlier rows" if is_number(text) else "is not a number"
            raise ConfigError(f"{source}:{row.line}: {text!r} {why}")
        if mark is None and "," in text:
            raise ConfigError(
                f"{source}:{row.line}: the comma in {text!r} is ambiguous; use a decimal point, or no comma"
            )
        numbers.append(number)
    return numbers


def _number(text: str, mark: str) -> float | None:
    text = unicodedata.normalize("NFKC", text).translate(_TYPOGRAPHY)
    if _NUMBERS[mark].fullmatch(text) is None:
        return None
    try:
        number = float(re.sub(rf"[^-+\deE{mark}]", "", text).replace(mark, "."))
    except ValueError:  # a sign or a mark alone
        return None
    return number if math.isfinite(number) else None
