"""Implements the table that all screens use. It keeps the cursor on its row and repaints only what changed.

Textual's DataTable lays out every cell, which is too slow for thousands of rows that change every second. Here rows
are plain values, and only the visible lines are rendered.
"""

from collections.abc import Sequence
from typing import ClassVar

from rich.cells import cell_len
from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.content import Content
from textual.geometry import Region, Size
from textual.message import Message
from textual.scroll_view import ScrollView
from textual.strip import Strip
from textual.widgets import Input, Static

from tidegate_admin import units
from tidegate_tui.export import Export
from tidegate_tui.loading import Unread
from tidegate_tui.symbols import Symbols, Tone
from tidegate_tui.text import fitted
from tidegate_tui.widgets.rows import Column, PlacedColumn, Row, RowFilter, place_columns, sorted_rows

HEADER_LINES = 1
MARGIN = 2
"""Cells left of the first column: the cursor's sign and a blank, so that it is seen without colour too."""

RIGHT_MARGIN = 1


class LiveTable(ScrollView, can_focus=True):
    """Shows rows that change, with a cursor, sorting and a filter.

    Args:
        columns: The columns.
        symbols: The characters to draw with.
        sort: The name of the column to sort by at first. A leading `-` means descending.
        empty: The text to show when there are no rows.
    """

    COMPONENT_CLASSES: ClassVar[set[str]] = {
        "table--header",
        "table--header-sorted",
        "table--cursor",
        "table--hover",
        *(f"tone--{tone.value}" for tone in Tone),
    }
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "open", "Open", key_display="Enter", tooltip="Open the selected row"),
        Binding(
            "slash", "filter", "Filter", key_display="/", tooltip="Show only rows that contain all the words you type"
        ),
        Binding("escape", "unfilter", "Clear filter", show=False, key_display="Esc"),
        Binding("s", "sort_next", "Sort", show=False, tooltip="Sort by the next column (or click its title)"),
        Binding("S", "sort_reverse", "Reverse the order", show=False, key_display="S"),
        Binding("up,k", "cursor(-1)", "Up", show=False),
        Binding("down,j", "cursor(1)", "Down", show=False),
        Binding("pageup", "cursor_page(-1)", "Page up", show=False),
        Binding("pagedown", "cursor_page(1)", "Page down", show=False),
        Binding("home,g", "cursor_end(-1)", "First row", show=False),
        Binding("end,G", "cursor_end(1)", "Last row", show=False),
    ]

    class Opened(Message):
        """Posted on Enter, or on a double click on a row."""

        def __init__(self, row: Row) -> None:
            super().__init__()
            self.row = row

    class Highlighted(Message):
        """Posted when the cursor moves to another row, or to none."""

    class ViewChanged(Message):
        """Posted when the order, the filter or the rows have changed."""

    class FilterWanted(Message):
        """Posted on `/`, and with `clear` on Esc."""

        def __init__(self, table: LiveTable, *, clear: bool) -> None:
            super().__init__()
            self.table = table
            self.clear = clear

    def __init__(
        self,
        columns: Sequence[Column],
        symbols: Symbols,
        *,
        sort: str,
        empty: str,
        id: str | None = None,  # noqa: A002 # Textual's name
    ) -> None:
        super().__init__(id=id)
        self.columns = tuple(columns)
        self.symbols = symbols
        self.empty = empty
        self.unread: Unread | None = None
        """Set while rows may be missing because they have not been read."""
        self.descending = sort.startswith("-")
        self.sort_index = next(i for i, column in enumerate(self.columns) if column.name == sort.lstrip("-"))
        self.filter_text = ""
        self.cells_written = 0
        """How many cells were repainted because their value changed. It shows that no others are."""
        self._filter = RowFilter()
        self._rows: tuple[Row, ...] = ()
        self._shown: list[Row] = []
        self._cursor_index = 0
        self._cursor_key: str | None = None
        self._hovered: int | None = None
        self._placed: tuple[PlacedColumn, ...] = ()
        self._longest: dict[int, int] = {}
        """The widest cell of each column since the last resize or filter. It only grows, so columns don't jitter."""
        self._inks: dict[str, Style] = {}

    # ------------------------------------------------------------------ what it holds

    @property
    def rows(self) -> tuple[Row, ...]:
        """All rows, whatever the filter."""
        return self._rows

    @property
    def shown_rows(self) -> Sequence[Row]:
        """The rows that the filter lets through, as they are sorted."""
        return self._shown

    @property
    def visible_rows(self) -> Sequence[Row]:
        """The rows that are on the screen now."""
        return self._shown[self.scroll_offset.y : self.scroll_offset.y + self._page_rows]

    @property
    def selected(self) -> Row | None:
        """The row under the cursor."""
        return self._shown[self._cursor_index] if self._shown else None

    def set_rows(self, rows: Sequence[Row]) -> None:
        """New values; the cursor stays on its row, and only cells that changed are painted."""
        self._rows = tuple(rows)
        self._rearrange()

    def set_filter(self, text: str) -> None:
        """Show only rows that hold all of these words (`-word`: that do not)."""
        self.filter_text = text
        self._filter = RowFilter.parse(text)
        self._longest.clear()
        self._rearrange()
        self.refresh_bindings()

    def sort_by(self, index: int, *, descending: bool) -> None:
        """Sort by a column."""
        self.sort_index, self.descending = index, descending
        self._rearrange()
        self.refresh(Region(0, 0, self.size.width, HEADER_LINES))

    def width_of(self, name: str) -> int:
        """How many cells a column has; 0: there is no room for it."""
        return next((placed.width for placed in self._placed if self.columns[placed.column].name == name), 0)

    def select(self, key: str) -> bool:
        """Put the cursor on a row; False: it is not shown."""
        for index, row in enumerate(self._shown):
            if row.key == key:
                self._move_cursor(index)
                return True
        return False

    def _rearrange(self) -> None:
        before, count_before = self._shown, len(self._shown)
        old_cursor = self._cursor_index
        lets_through = self._filter.lets_through
        self._shown = sorted_rows(
            [row for row in self._rows if lets_through(row)], self.sort_index, descending=self.descending
        )
        self._find_cursor()
        self._place_columns()
        if len(self._shown) != count_before or not self._shown:  # what an empty table says may be new as well
            self._resize_content()
            self.refresh()
        else:
            self._repaint_changed(before, old_cursor)
        self.post_message(self.ViewChanged())

    def _find_cursor(self) -> None:
        """Follow the row that the cursor was on; if it is gone, stay where it was."""
        if self._cursor_key is not None:
            for index, row in enumerate(self._shown):
                if row.key == self._cursor_key:
                    self._cursor_index = index
                    return
        self._cursor_index = max(0, min(self._cursor_index, len(self._shown) - 1))
        selected = self.selected
        key = None if selected is None else selected.key
        if key != self._cursor_key and (key is not None or self._rows == ()):
            self._cursor_key = key
            self.post_message(self.Highlighted())

    def _repaint_changed(self, before: Sequence[Row], old_cursor: int) -> None:
        first = self.scroll_offset.y
        regions: list[Region] = []
        cursors = {old_cursor, self._cursor_index} if old_cursor != self._cursor_index else set()
        width = self.size.width
        for index in range(first, min(first + self.size.height - HEADER_LINES, len(self._shown))):
            line = index - first + HEADER_LINES
            if index in cursors:
                regions.append(Region(0, line, width, 1))
            elif self._shown[index] is not before[index]:
                regions.extend(self._changed_cells(before[index], self._shown[index], line))
        self.cells_written += len(regions)
        if regions:
            self.refresh(*regions)

    def _changed_cells(self, before: Row, now: Row, line: int) -> list[Region]:
        return [
            Region(MARGIN + placed.x, line, placed.width, 1)
            for placed in self._placed
            if before.cells[placed.column].text != now.cells[placed.column].text
            or before.cells[placed.column].tone is not now.cells[placed.column].tone
        ]

    # ------------------------------------------------------------------ drawing

    def render_line(self, y: int) -> Strip:
        """One line of the widget: the header, a row, or what is said where there are none."""
        width = self.size.width
        if y < HEADER_LINES:
            return self._header(width)
        index = y - HEADER_LINES + self.scroll_offset.y
        if index < len(self._shown):
            return self._line(index, width)
        return self._blank(y, width)

    def _title(self, index: int) -> str:
        title, arrow = self.columns[index].title, self.symbols.falling if self.descending else self.symbols.rising
        return f"{title} {arrow}" if index == self.sort_index else title

    def _header(self, width: int) -> Strip:
        plain, marked = self._ink("table--header"), self._ink("table--header-sorted")
        segments = [Segment(" " * MARGIN, plain)]
        for number, placed in enumerate(self._placed):
            column = self.columns[placed.column]
            title, ink = self._title(placed.column), marked if placed.column == self.sort_index else plain
            segments.append(Segment(fitted(title, placed.width, right=column.right, ellipsis=""), ink))
            if number < len(self._placed) - 1:
                segments.append(Segment("  ", plain))
        return Strip(segments).adjust_cell_length(width, plain).crop(0, width)

    def _line(self, index: int, width: int) -> Strip:
        row = self._shown[index]
        at_cursor = index == self._cursor_index
        under: Style | None = None
        if at_cursor and self.has_focus:
            under = self._ink("table--cursor")
        elif at_cursor or index == self._hovered:
            under = self._ink("table--hover")
        plain = self._ink("tone--plain")
        base = plain + under if under else plain
        segments = [Segment(f"{self.symbols.pointer if at_cursor else ' '} ", base)]
        for number, placed in enumerate(self._placed):
            cell, column = row.cells[placed.column], self.columns[placed.column]
            ink = self._ink(f"tone--{cell.tone.value}")
            text = fitted(
                cell.text,
                placed.width,
                right=column.right,
                keep_end=not column.is_elastic,
                ellipsis=self.symbols.ellipsis,
            )
            segments.append(Segment(text, ink + under if under else ink))
            if number < len(self._placed) - 1:
                segments.append(Segment("  ", base))
        return Strip(segments).adjust_cell_length(width, base).crop(0, width)

    def _blank(self, y: int, width: int) -> Strip:
        ink = self._ink("tone--muted")
        text = ""
        if y == HEADER_LINES + 1 and not self._shown:
            text = f"Nothing matches {self.filter_text!r} (Esc clears the filter)." if self.filter_text else self.empty
            if self.unread is not None and not self._rows:
                text = self.unread.reason
        return Strip([Segment(fitted(f"  {text}", width), ink)])

    def _ink(self, name: str) -> Style:
        ink = self._inks.get(name)
        if ink is None:
            ink = self._inks[name] = self.get_component_rich_style(
                name, partial=name in ("table--cursor", "table--hover")
            )
        return ink

    def notify_style_update(self) -> None:
        """The theme changed."""
        self._inks.clear()
        super().notify_style_update()

    def _place_columns(self) -> None:
        """Fit the columns to the visible rows. Measuring all rows would be too slow for a large fleet."""
        rows, width = self.visible_rows, self.size.width - MARGIN - RIGHT_MARGIN
        contents = [cell_len(self._title(index)) for index in range(len(self.columns))]
        for index, _, _ in place_columns(self.columns, width, contents):  # the others have no room even when empty
            longest = max((cell_len(row.cells[index].text) for row in rows), default=0)
            self._longest[index] = max(longest, self._longest.get(index, 0))
            contents[index] = max(contents[index], self._longest[index])
        placed = place_columns(self.columns, width, contents)
        if placed != self._placed:
            self._placed = placed
            self.refresh()

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        """Fit the columns to the rows that have come into view."""
        super().watch_scroll_y(old_value, new_value)
        self._place_columns()

    def _resize_content(self) -> None:
        self.virtual_size = Size(self.size.width, len(self._shown) + HEADER_LINES)

    def on_resize(self) -> None:
        """Lay the columns out anew."""
        self._longest.clear()
        self._place_columns()
        self._resize_content()
        self._scroll_to_cursor()
        self.refresh()

    def watch_has_focus(self, value: bool) -> None:
        """Redraw the cursor, which looks different when the table has the focus."""
        super().watch_has_focus(value)
        self._inks.clear()
        self.refresh()

    # ------------------------------------------------------------------ keys and mouse

    def _move_cursor(self, index: int) -> None:
        if not self._shown:
            return
        index = max(0, min(index, len(self._shown) - 1))
        if index == self._cursor_index:
            return
        before, self._cursor_index = self._cursor_index, index
        self._cursor_key = self._shown[index].key
        self._refresh_row(before)
        self._refresh_row(index)
        self._scroll_to_cursor()
        self.post_message(self.Highlighted())

    def _refresh_row(self, index: int) -> None:
        line = index - self.scroll_offset.y + HEADER_LINES
        if HEADER_LINES <= line < self.size.height:
            self.refresh(Region(0, line, self.size.width, 1))

    def _scroll_to_cursor(self) -> None:
        page = self._page_rows
        top = self.scroll_offset.y
        if self._cursor_index < top:
            self.scroll_to(y=self._cursor_index, animate=False, force=True, immediate=True)
        elif self._cursor_index >= top + page:
            self.scroll_to(y=self._cursor_index - page + 1, animate=False, force=True, immediate=True)

    @property
    def _page_rows(self) -> int:
        return max(1, self.size.height - HEADER_LINES)

    def action_cursor(self, by: int) -> None:
        """Move the cursor."""
        self._move_cursor(self._cursor_index + by)

    def action_cursor_page(self, by: int) -> None:
        """Move the cursor by a screenful."""
        self._move_cursor(self._cursor_index + by * self._page_rows)

    def action_cursor_end(self, which: int) -> None:
        """Move the cursor to the first or the last row."""
        self._move_cursor(0 if which < 0 else len(self._shown) - 1)

    def action_open(self) -> None:
        """Post `Opened` for the selected row."""
        if self.selected is not None:
            self.post_message(self.Opened(self.selected))

    def action_filter(self) -> None:
        """Ask for a filter."""
        self.post_message(self.FilterWanted(self, clear=False))

    def action_unfilter(self) -> None:
        """Show all rows."""
        self.post_message(self.FilterWanted(self, clear=True))

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:  # noqa: ARG002 # the seam's
        """Leave Esc to the screen if there is no filter to clear."""
        return bool(self.filter_text) if action == "unfilter" else True

    def action_sort_next(self) -> None:
        """Sort by the next column that is shown."""
        indexes = [placed.column for placed in self._placed]
        position = indexes.index(self.sort_index) if self.sort_index in indexes else -1
        index = indexes[(position + 1) % len(indexes)]
        self.sort_by(index, descending=self.columns[index].descending)

    def action_sort_reverse(self) -> None:
        """Turn the order round."""
        self.sort_by(self.sort_index, descending=not self.descending)

    def _row_at(self, y: int) -> int | None:
        index = y - HEADER_LINES + self.scroll_offset.y
        return index if y >= HEADER_LINES and index < len(self._shown) else None

    def on_mouse_move(self, event: events.MouseMove) -> None:
        """Mark the row under the mouse."""
        self._hover(self._row_at(event.y))

    def on_leave(self) -> None:
        """The mouse is elsewhere."""
        self._hover(None)

    def _hover(self, index: int | None) -> None:
        if index != self._hovered:
            before, self._hovered = self._hovered, index
            for changed in (before, index):
                if changed is not None:
                    self._refresh_row(changed)

    def on_click(self, event: events.Click) -> None:
        """A title sorts; a row is selected, and opened by a double click."""
        if event.y < HEADER_LINES:
            for placed in self._placed:
                if placed.x <= event.x - MARGIN < placed.x + placed.width:
                    same = placed.column == self.sort_index
                    column = self.columns[placed.column]
                    self.sort_by(placed.column, descending=not self.descending if same else column.descending)
            return
        index = self._row_at(event.y)
        if index is not None:
            self._move_cursor(index)
            if event.chain >= 2:
                self.action_open()


# A table with its title line and its filter.


class FilterInput(Input):
    """Takes the text of a filter. Esc clears it, and Enter or an arrow key returns to the table."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape", "leave(True)", "Clear", key_display="Esc"),
        Binding("enter,down,up", "leave(False)", "To the table", key_display="Enter"),
    ]

    def action_leave(self, clear: bool) -> None:
        """Back to the table."""
        pane = self.query_ancestor(TablePane)
        if clear:
            self.value = ""
        pane.close_filter()


class TablePane(Vertical):
    """Adds a title line and a filter line to a `LiveTable`. `noun` names the rows in the plural."""

    def __init__(
        self,
        noun: str,
        columns: Sequence[Column],
        symbols: Symbols,
        *,
        sort: str,
        empty: str,
        id: str,  # noqa: A002 # Textual's name
    ) -> None:
        super().__init__(id=id)
        self._noun = noun
        self._about = Content("")
        self._symbols = symbols
        self.table = LiveTable(columns, symbols, sort=sort, empty=empty, id=f"{id}-table")
        self._title_drawn = Content("")

    def compose(self) -> ComposeResult:
        """Title, filter, table."""
        yield Static(classes="pane-title")
        with Horizontal(classes="pane-filter"):
            yield Static("/", classes="pane-filter-sign")
            yield FilterInput(placeholder="words to search for; -word excludes rows", compact=True)
        yield self.table

    def on_mount(self) -> None:
        """No filter at first."""
        self.query_one(".pane-filter").display = False
        self._draw_title()

    def set_rows(self, rows: Sequence[Row], about: Content | None = None) -> None:
        """New values for the table, and words for its title line."""
        if about is not None:
            self._about = about
        self.table.set_rows(rows)
        self._draw_title()  # at once, so that no frame has the old count above the new rows

    def set_unread(self, unread: Unread | None) -> None:
        """Say that the rows are loading or can't be read. None means that they have been read."""
        if unread != self.table.unread:
            self.table.unread = unread
            self.table.refresh()
            self._draw_title()

    def on_live_table_view_changed(self, message: LiveTable.ViewChanged) -> None:
        """The title says how many rows there are and how they are sorted."""
        message.stop()
        self._draw_title()

    def on_live_table_filter_wanted(self, message: LiveTable.FilterWanted) -> None:
        """`/` opens the filter; Esc on the table clears it."""
        message.stop()
        line = self.query_one(FilterInput)
        if message.clear:
            line.value = ""
            self.table.set_filter("")
            self.close_filter()
        else:
            self.query_one(".pane-filter").display = True
            line.focus()

    def on_input_changed(self, message: Input.Changed) -> None:
        """Each letter filters."""
        message.stop()
        self.table.set_filter(message.value)

    def close_filter(self) -> None:
        """Return the focus to the table, and hide the filter line if it is empty."""
        self.query_one(".pane-filter").display = bool(self.query_one(FilterInput).value)
        self.table.focus()

    def _draw_title(self) -> None:
        table = self.table
        shown, all_rows = len(table.shown_rows), len(table.rows)
        number = units.number_of(all_rows, self._noun)
        if shown != all_rows:
            number = f"{units.count(shown)} of {number}"
        about = self._about
        if table.unread is not None and all_rows:
            number += ", incomplete" if table.unread.error else ", loading"
        elif table.unread is not None:
            number, about = table.unread.title(self._noun), Content("")
        column = table.columns[table.sort_index]
        arrow = self._symbols.falling if table.descending else self._symbols.rising
        title = Content.assemble(
            (number, "bold"),
            (f"  by {column.title[:1].lower()}{column.title[1:]} {arrow}", "$foreground-muted"),
            "  " if about else "",
            about,
        )
        if not title.is_same(self._title_drawn):
            self._title_drawn = title
            self.query_one(".pane-title", Static).update(title, layout=False)


# What is copied and exported from a table.


def row_text(table: LiveTable) -> str | None:
    """The selected row as text: `title: value` for each column, tab-separated."""
    row = table.selected
    if row is None:
        return None
    return "\t".join(
        f"{column.title}: {cell.text.strip()}"
        for column, cell in zip(table.columns, row.cells, strict=True)
        if cell.text
    )


def table_export(name: str, table: LiveTable) -> Export:
    """All rows that the filter lets through, in their order, with their values unrounded."""
    return Export(
        name=name,
        columns=[column.name for column in table.columns],
        rows=[[cell.value for cell in row.cells] for row in table.shown_rows],
    )
