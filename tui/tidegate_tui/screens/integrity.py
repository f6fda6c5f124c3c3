"""Shows the Integrity screen, which compares acknowledged, committed and read events for each edge and stream."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, cast

from textual.app import ComposeResult
from textual.content import Content
from textual.widgets import Static

from tidegate.damage import Damage
from tidegate_admin import units
from tidegate_admin.observe.state.model import (
    SEVERITY,
    Alert,
    Freshness,
    Health,
    IntegrityRow,
    LossView,
    Snapshot,
    Source,
)
from tidegate_tui.context import MonitorContext
from tidegate_tui.events.filter import quoted
from tidegate_tui.export import Export, losses_command
from tidegate_tui.loading import unread_of
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.rows import Cell, Column, LazyCells, Row
from tidegate_tui.widgets.table import LiveTable, TablePane, table_export
from tidegate_wire.uplink.event import EDGES_STREAM
lazy from tidegate_tui.screens.tail import TailScreen

# Whether every acknowledged event is accounted for, in words.

_NAMED_MAX = 3
"""The most pairs of edge and stream that a verdict names. The table has all of them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IntegritySummary:
    """Holds the overall result of the comparison, and the figures that support it."""

    health: Health
    text: str
    details: tuple[str, ...] = ()


def verdict(
    rows: Sequence[IntegrityRow],
    losses: Sequence[LossView],
    *,
    stale: bool,
    damage: Sequence[Damage] = (),
    alerts: Sequence[Alert] = (),
) -> IntegritySummary:
    """Sum up the table. With `stale` figures, or an alert whose cause may hide a loss, the verdict is never good."""
    if harmful := [str(damaged) for damaged in damage if damaged.is_loss]:
        text = "Records were lost to disk damage in the core. See `tidegate manual operate/disk-damage`"
        return IntegritySummary(
            health=Health.DOWN, text=text, details=(*map(safe_text, harmful[:_NAMED_MAX]), *_sums(rows))
        )
    doubts = [safe_text(alert.text, 300) for alert in alerts if alert.cause and alert.cause.hides_loss]
    if doubts and not _what_is_wrong(rows):
        text = "Not confirmed: some acknowledged events may not have arrived"
        more = [f"The overview has {len(doubts) - 2:,} more such alerts."] if len(doubts) > 2 else []
        return IntegritySummary(
            health=Health.WARNING, text=text, details=(*doubts[:2], *more, *(_sums(rows) if rows else ()))
        )
    if not rows:
        return IntegritySummary(
            health=Health.UNKNOWN,
            text="Nothing to compare yet: no site has reported what its edge acknowledged",
            details=("Edges send status reports through a bridge to the stream tidegate.edges.",),
        )
    health, text = _what_is_wrong(rows) or _what_is_known(rows, losses, stale=stale)
    return IntegritySummary(health=health, text=text, details=_sums(rows))


def _what_is_wrong(rows: Sequence[IntegrityRow]) -> tuple[Health, str] | None:
    if missing := [row for row in rows if row.gaps or _unaccounted(row)]:
        unaccounted = sum(max(row.gaps, _unaccounted(row)) for row in missing)
        return Health.DOWN, f"{unaccounted:,} acknowledged {_events(unaccounted)} not accounted for: {_names(missing)}"
    if wrong := [row for row in rows if row.doubles or row.out_of_order]:
        doubles = sum(row.doubles for row in wrong)
        unordered = sum(row.out_of_order for row in wrong)
        parts = [f"{doubles:,} {'is a duplicate' if doubles == 1 else 'are duplicates'}"] if doubles else []
        parts += [f"{unordered:,} out of order"] if unordered else []
        return Health.DOWN, f"No event is missing, but {' and '.join(parts)}: {_names(wrong)}"
    return None


def _what_is_known(rows: Sequence[IntegrityRow], losses: Sequence[LossView], *, stale: bool) -> tuple[Health, str]:
    well = "Every acknowledged event is accounted for"
    has_read = any(row.read or row.read_after_report for row in rows)
    if waiting := [row for row in rows if not row.compared or (row.committed and not has_read)]:
        unread = sum(max(0, row.committed - row.read_to) for row in waiting if row.read_to is not None)
        why = f"; the last {unread:,} committed events have not been found in the core yet" if unread else ""
        return Health.UNKNOWN, f"Not compared yet: {_names(waiting)}{why}"
    if lost := max(sum(row.lost for row in rows), sum(loss.count for loss in losses)):
        return Health.WARNING, f"{well}; {lost:,} of them were reported as lost, see below"
    if resent := sum(row.resent for row in rows):
        return Health.WARNING, f"{well}; {resent:,} were sent again from a restored backup"
    if stale:
        return (
            Health.UNKNOWN,
            "Every acknowledged event was accounted for at the last update",
        )
    return Health.OK, well


def _sums(rows: Sequence[IntegrityRow]) -> tuple[str, ...]:
    acknowledged = sum(row.acknowledged for row in rows)
    committed = sum(row.committed for row in rows)
    buffered = sum(row.buffered for row in rows)
    read = sum(row.read for row in rows)
    lost = " or reported as lost" if any(row.lost for row in rows) else ""
    held = f"{acknowledged:,} acknowledged: {committed:,} in the core{lost}, {buffered:,} still at edges"
    if not read:
        return (held, "The monitor has not read any of them back yet")
    lines = [held, f"{read:,} of them were read back by this monitor and checked by sequence number"]
    if unread := [row for row in rows if row.committed and not row.read and not row.read_after_report]:
        lines.append(f"Checked only by the edge's counters, because there are no new events: {_names(unread)}")
    if restored := [row for row in rows if row.restored]:
        lines.append(f"Restored from a backup, and checked again from that point: {_names(restored)}")
    return tuple(lines)


def _unaccounted(row: IntegrityRow) -> int:
    """Count the acknowledged events that are not in the core, not in a loss record and not buffered."""
    return max(0, row.acknowledged - row.committed - row.buffered)


def _names(rows: Sequence[IntegrityRow]) -> str:
    names = [f"{safe_text(row.edge, 30)}/{safe_text(row.stream, 30)}" for row in rows[:_NAMED_MAX]]
    more = len(rows) - len(names)
    return ", ".join(names) + (f" and {more:,} more" if more else "")


def _events(number: int) -> str:
    return "event is" if number == 1 else "events are"


# Whether anything was lost.


COLUMNS: Final = (
    Column(name="health", title="Health", width=9, descending=True),
    Column(name="edge", title="Site", width=9, grows=2),
    Column(name="stream", title="Stream", width=6, grows=1),
    Column(name="acknowledged", title="Acked", width=7, right=True, descending=True),
    Column(name="committed", title="Committed", width=9, right=True, rank=3, descending=True),
    Column(name="buffered", title="Buffered", width=8, right=True, rank=2, descending=True),
    Column(name="read", title="Read", width=7, right=True, descending=True),
    Column(name="gaps", title="Gaps", width=5, right=True, descending=True),
    Column(name="doubles", title="Dups", width=6, right=True, descending=True),
    Column(name="out_of_order", title="Unordered", width=9, right=True, rank=1, descending=True),
    Column(name="lost", title="Lost", width=6, right=True, descending=True),
)
LOSS_COLUMNS: Final = (
    Column(name="at_ms", title="When (UTC)", width=16, descending=True),
    Column(name="edge", title="Site", width=10, grows=1),
    Column(name="stream", title="Stream", width=8, rank=2),
    Column(name="count", title="Events", width=7, right=True, descending=True),
    Column(name="first_sequence", title="From", width=10, right=True, rank=1),
    Column(name="last_sequence", title="To", width=10, right=True, rank=1),
    Column(name="reason", title="Reason", width=12, grows=3, is_elastic=True),
)


class IntegrityScreen(MonitorScreen):
    """Shows the verdict, the table that supports it, and the loss records."""

    title_word: ClassVar[str] = "Integrity"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.AUDIT, Source.LOSSES)
    needs: ClassVar[tuple[str, ...]] = (EDGES_STREAM,)
    table_sources: ClassVar[Mapping[str, Source]] = {"integrity": Source.EDGES, "losses": Source.LOSSES}
    help_text: ClassVar[str] = (
        "An edge gives each acknowledged event a sequence number, from 1 in each stream. The counts in a row describe "
        "the moment of the edge's last status report. Acked is the last sequence number. Committed events are in the "
        "core or were reported as lost. Buffered events are still at the edge. The monitor reads the streams itself, "
        "from shortly before it started. Read counts distinct events. Gaps counts missing numbers that no loss "
        "record explains. Dups counts duplicates, Unordered counts events that arrived out of order, and Lost counts "
        "missing events that have a loss record."
    )
    AUTO_FOCUS = "LiveTable"
    DEFAULT_CSS = """
    IntegrityScreen {
        & #verdict { height: auto; padding: 0 1; margin: 0 0 1 0; }
        & #integrity { height: 2fr; }
        & #integrity-row { height: auto; padding: 0 1; margin: 0 0 1 0; }
        & #losses { height: 1fr; min-height: 4; }
    }
    """

    def __init__(self, context: MonitorContext) -> None:
        super().__init__(context)
        self._said = Content("")
        self._rows: tuple[IntegrityRow, ...] | None = None
        self._losses: tuple[LossView, ...] | None = None

    def compose_body(self) -> ComposeResult:
        """IntegritySummary, table, losses."""
        symbols = self.context.symbols
        yield Static(id="verdict")
        yield TablePane(
            "site streams", COLUMNS, symbols, sort="-health", empty="No site has reported yet.", id="integrity"
        )
        yield Static(id="integrity-row")
        yield TablePane(
            "loss records", LOSS_COLUMNS, symbols, sort="-at_ms", empty="No events have been dropped.", id="losses"
        )

    def show(self, snapshot: Snapshot) -> None:
        """Draw what is new."""
        self._show_verdict(snapshot)
        if snapshot.integrity is not self._rows:
            self._rows = snapshot.integrity
            rows = [_row(row, self.context.symbols) for row in snapshot.integrity]
            self.query_one("#integrity", TablePane).set_rows(rows)
            self._show_numbers()
        if snapshot.losses != self._losses:
            self._losses = snapshot.losses
            lost = sum(loss.count for loss in snapshot.losses)
            about = Content.styled(f"{lost:,} events were dropped" if lost else "", tone_style(Tone.MUTED))
            self.query_one("#losses", TablePane).set_rows(_loss_rows(snapshot.losses), about)

    def edges_on_screen(self) -> Collection[str]:
        """Return the edges in the visible rows."""
        return {row.key.partition("\n")[0] for row in self.query_one("#integrity", TablePane).table.visible_rows}

    async def on_live_table_opened(self, message: LiveTable.Opened) -> None:
        """Look at the events of the edge in that stream."""
        ways = {_key(row): (row.edge, row.stream) for row in self._rows or ()}
        ways |= {_loss_key(loss): (loss.edge, loss.stream) for loss in self._losses or ()}
        edge, stream = ways[message.row.key]
        tail = cast("TailScreen", await self.open_screen("tail"))
        tail.look_at(stream, f"edge = {quoted(edge)}")

    def on_live_table_highlighted(self) -> None:
        """The cursor is on another row."""
        self._show_numbers()

    def _show_numbers(self) -> None:
        """The selected row's numbers to the last digit."""
        selected = self.query_one("#integrity", TablePane).table.selected
        rows = [row for row in self._rows or () if selected is not None and _key(row) == selected.key]
        self.query_one("#integrity-row", Static).update(_numbers(rows[0]) if rows else Content(""))

    def selection_text(self) -> str | None:
        """The verdict, and the selected row."""
        row = self._table().selected
        cells = "" if row is None else "\n" + "  ".join(cell.text for cell in row.cells)
        return self._said.plain + cells

    def selection_command(self) -> str | None:
        """Return a command that prints the loss records."""
        return losses_command(self.context.core)

    def export(self) -> Export | None:
        """The table that the cursor is in."""
        table = self._table()
        return table_export("losses" if table.id == "losses-table" else "integrity", table) if table.rows else None

    def _table(self) -> LiveTable:
        """Return the table that has the focus."""
        losses = self.query_one("#losses", TablePane).table
        return losses if losses.has_focus else self.query_one("#integrity", TablePane).table

    def _show_verdict(self, snapshot: Snapshot) -> None:
        now_ms = max(snapshot.now_ms, self.context.now_ms())
        heard = [snapshot.freshness.get(source, Freshness()) for source in (Source.EDGES, Source.AUDIT)]
        stale = any(freshness.is_stale(now_ms) for freshness in heard)
        damage = [damaged for node in snapshot.nodes for damaged in node.damage]
        found = verdict(snapshot.integrity, snapshot.losses, stale=stale, damage=damage, alerts=snapshot.alerts)
        if found.health is Health.UNKNOWN and not snapshot.integrity and (unread := unread_of(snapshot, Source.EDGES)):
            found = IntegritySummary(health=found.health, text=unread.title("status reports"), details=(unread.reason,))
        sign = self.context.symbols.healths[found.health]
        said = Content.assemble(
            (f"{sign} {found.text}", tone_style(health_tone(found.health)) + " bold"),
            *[(f"\n  {detail}", tone_style(Tone.MUTED)) for detail in found.details],
        )
        if not said.is_same(self._said):
            self._said = said
            self.query_one("#verdict", Static).update(said)


def _row(row: IntegrityRow, symbols: Symbols) -> Row:
    return Row(_key(row), LazyCells((row, symbols), _CELLS), f"{row.health.value} {row.edge} {row.stream}")


_CELLS: Final[tuple[Callable[[tuple[IntegrityRow, Symbols]], Cell], ...]] = (
    lambda seen: Cell(seen[1].health(seen[0].health), SEVERITY[seen[0].health], health_tone(seen[0].health)),
    lambda seen: Cell(safe_text(seen[0].edge, 100), seen[0].edge, Tone.STRONG),
    lambda seen: Cell(safe_text(seen[0].stream, 100), seen[0].stream),
    lambda seen: _count(seen[0].acknowledged),
    lambda seen: _count(seen[0].committed),
    lambda seen: _count(seen[0].buffered, Tone.WARNING),
    lambda seen: _count(seen[0].read),
    lambda seen: _count(seen[0].gaps, Tone.DOWN),
    lambda seen: _count(seen[0].doubles + seen[0].resent, Tone.DOWN if seen[0].doubles else Tone.WARNING),
    lambda seen: _count(seen[0].out_of_order, Tone.DOWN),
    lambda seen: _count(seen[0].lost, Tone.WARNING),
)
"""One function for each of `COLUMNS`."""


def _key(row: IntegrityRow) -> str:
    return f"{row.edge}\n{row.stream}"


def _loss_key(loss: LossView) -> str:
    return f"{loss.edge}\n{loss.stream}\n{loss.first_sequence}\n{loss.at_ms}"


def _numbers(row: IntegrityRow) -> Content:
    read = "none of them read back yet"
    if row.read and row.read_from is not None and row.read_to is not None:
        read = f"{row.read:,} read back, from {row.read_from:,} to {row.read_to:,}"
    return Content.assemble(
        (f"{safe_text(row.edge, 40)}/{safe_text(row.stream, 40)}", "bold"),
        f"  {row.acknowledged:,} acknowledged, {row.committed:,} committed, {row.buffered:,} buffered\n",
        (read, tone_style(Tone.MUTED)),
    )


def _loss_rows(losses: Sequence[LossView]) -> list[Row]:
    return [
        Row(
            key=_loss_key(loss),
            cells=(
                Cell(units.clock(loss.at_ms, 0), loss.at_ms),
                Cell(safe_text(loss.edge, 100), loss.edge, Tone.STRONG),
                Cell(safe_text(loss.stream, 100), loss.stream),
                Cell(units.count(loss.count), loss.count, Tone.WARNING),
                Cell(f"{loss.first_sequence:,}", loss.first_sequence),
                Cell(f"{loss.last_sequence:,}", loss.last_sequence),
                Cell(safe_text(loss.reason, 200), loss.reason),
            ),
        )
        for loss in losses
    ]


def _count(number: int | None, tone: Tone = Tone.PLAIN) -> Cell:
    """A number that is drawn in `tone` where it is not zero."""
    return Cell(units.count(number), number, tone if number else Tone.MUTED)
