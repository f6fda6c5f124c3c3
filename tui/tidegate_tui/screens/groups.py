"""Shows the Groups screen: all consumer groups, and the members and partitions of one group."""

from collections.abc import Mapping
from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import GroupPartitionView, GroupView, Health, MemberView, Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.export import group_command
from tidegate_tui.screens.base import DetailScreen, TableScreen
from tidegate_tui.screens.changes import ask_to_reset
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.panels import HistoryChart, facts
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import LiveTable, TablePane

_COLUMNS: Final = (
    Column(name="group", title="Group", width=16, grows=3),
    Column(name="health", title="State", width=10),
    Column(name="kafka_state", title="Kafka state", width=19, rank=2),
    Column(name="members", title="Members", width=8, right=True, descending=True),
    Column(name="lag_events", title="Lag", width=11, right=True, descending=True),
    Column(name="lag_s", title="Lag in time", width=12, right=True, descending=True),
    Column(name="rate_per_s", title="Reads", width=9, right=True, descending=True),
    Column(name="history_peak_per_s", title="Last two minutes", width=18, grows=2, rank=3, descending=True),
    Column(name="coordinator", title="Coordinator", width=11, right=True, rank=4),
)
_MEMBERS: Final = (
    Column(name="client_id", title="Member", width=18, grows=1),
    Column(name="host", title="Host", width=16, rank=1),
    Column(name="partitions", title="Reads", width=24, grows=2, is_elastic=True),
    Column(name="member_id", title="Member id", width=22, grows=1, rank=2, is_elastic=True),
)
_PARTITIONS: Final = (
    Column(name="stream", title="Stream", width=16, grows=1),
    Column(name="partition", title="Partition", width=9, right=True),
    Column(name="committed", title="Committed", width=12, right=True, descending=True),
    Column(name="high_watermark", title="End", width=12, right=True, descending=True),
    Column(name="lag_events", title="Lag", width=10, right=True, descending=True),
    Column(name="member", title="Member", width=20, grows=1, rank=1),
)
_RESET = Binding("r", "reset", "Reset", tooltip="Reset the group's offsets to the start or the end (needs --write)")


class GroupsScreen(TableScreen):
    """Lists one row for each consumer group. Enter opens the group's details."""

    title_word: ClassVar[str] = "Groups"
    sources: ClassVar[tuple[Source, ...]] = (Source.GROUPS, Source.STREAMS)
    table_sources: ClassVar[Mapping[str, Source]] = {"rows": Source.GROUPS}
    help_text: ClassVar[str] = (
        "The members of a consumer group share the partitions of its streams. Lag is the number of events between the "
        "group's committed offsets and the end. Lag in time is the age of the oldest event that the group has not "
        "committed."
    )
    noun: ClassVar[str] = "groups"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "-lag_events"
    empty: ClassVar[str] = "No group has joined or committed yet."
    BINDINGS: ClassVar[list[BindingType]] = [_RESET]

    def rows(self, snapshot: Snapshot) -> list[Row]:
        """A row per group."""
        return [_group_row(group, self.context.symbols) for group in snapshot.groups]

    def about(self, snapshot: Snapshot) -> Content:
        """How far all of them are behind."""
        lag = sum(group.lag_events or 0 for group in snapshot.groups)
        return Content.styled(f"{units.number_of(lag, 'events')} of lag in total" if lag else "", "$foreground-muted")

    def on_live_table_opened(self, message: LiveTable.Opened) -> None:
        """Open the details of one group."""
        self.app.push_screen(GroupDetailScreen(self.context, message.row.key))

    def _selected(self) -> GroupView | None:
        row = self.table.selected
        return None if row is None else next((group for group in self.shown.groups if group.name == row.key), None)

    def action_reset(self) -> None:
        """Move the selected group's offsets."""
        group = self._selected()
        if group is not None:
            ask_to_reset(self, group)

    def selection_command(self) -> str | None:
        """The group, by Kafka's own tool."""
        row = self.table.selected
        return None if row is None else group_command(self.context.core, row.key)


class GroupDetailScreen(DetailScreen):
    """Shows the members and partitions of one consumer group."""

    title_word: ClassVar[str] = "Groups"
    sources: ClassVar[tuple[Source, ...]] = GroupsScreen.sources
    help_text: ClassVar[str] = (
        "This screen shows one consumer group. Committed is the offset at which the group would resume. End is the "
        "partition's high watermark. A partition without a member is not being read. Press Tab to move between the "
        "tables."
    )
    AUTO_FOCUS = "#partitions-table"
    BINDINGS: ClassVar[list[BindingType]] = [_RESET]

    def __init__(self, context: MonitorContext, group: str) -> None:
        super().__init__(context)
        self._group = group

    def compose_body(self) -> ComposeResult:
        """Title, facts, members, partitions."""
        symbols = self.context.symbols
        yield Static(id="detail-title")
        with Horizontal(id="detail-top"):
            yield Static(id="detail-facts", classes="panel")
            yield HistoryChart("Events read per second", symbols)
        yield TablePane("members", _MEMBERS, symbols, sort="client_id", empty="The group has no members.", id="members")
        yield TablePane(
            "partitions",
            _PARTITIONS,
            symbols,
            sort="-lag_events",
            empty="The group has committed no offsets.",
            id="partitions",
        )

    def show(self, snapshot: Snapshot) -> None:
        """Draw the group."""
        group = self._find(snapshot)
        title = self.query_one("#detail-title", Static)
        name = safe_text(self._group, 60)
        if group is None:
            title.update(Content(f" Group {name} no longer exists."))
            return
        symbols = self.context.symbols
        title.update(
            Content.assemble(
                (f" Group {name} ", "bold"),
                (f" {symbols.health(group.health)} ", tone_style(health_tone(group.health))),
                (f" {safe_text(group.state, 30)}", "$foreground-muted"),
            )
        )
        self.query_one("#detail-facts", Static).update(facts(_group_facts(group)), layout=False)
        self.query_one(HistoryChart).show(group.history)
        self.query_one("#members", TablePane).set_rows([_member_row(member) for member in group.members])
        self.query_one("#partitions", TablePane).set_rows(
            [_partition_row(partition, symbols) for partition in group.partitions]
        )

    def _find(self, snapshot: Snapshot) -> GroupView | None:
        return next((group for group in snapshot.groups if group.name == self._group), None)

    def action_reset(self) -> None:
        """Move the group's offsets."""
        group = self._find(self.shown)
        if group is not None:
            ask_to_reset(self, group)

    def selection_command(self) -> str | None:
        """The group, by Kafka's own tool."""
        return group_command(self.context.core, self._group)


def _group_row(group: GroupView, symbols: Symbols) -> Row:
    tone = health_tone(group.health) if group.health in (Health.WARNING, Health.DOWN) else Tone.PLAIN
    return Row(
        group.name,
        (
            Cell(safe_text(group.name, 80), group.name, Tone.STRONG),
            Cell(symbols.health(group.health), group.health.value, health_tone(group.health)),
            Cell(safe_text(group.state, 30), group.state, Tone.MUTED),
            Cell(str(len(group.members)), len(group.members)),
            Cell(units.count(group.lag_events), group.lag_events, tone),
            Cell(units.span(group.lag_s), group.lag_s, tone),
            Cell(units.rate(group.rate_per_s), group.rate_per_s),
            Cell(symbols.sparkline(group.history, 18), max(group.history, default=None), Tone.ACCENT),
            Cell("" if group.coordinator is None else f"node {group.coordinator}", group.coordinator, Tone.MUTED),
        ),
    )


def _group_facts(group: GroupView) -> list[tuple[str, str, Tone]]:
    behind = health_tone(group.health) if group.health in (Health.WARNING, Health.DOWN) else Tone.PLAIN
    return [
        ("lag", f"{units.count(group.lag_events)} events", behind),
        ("lag in time", units.span(group.lag_s), behind),
        ("reads", units.rate(group.rate_per_s), Tone.PLAIN),
        ("members", str(len(group.members)), Tone.PLAIN),
        ("partitions", str(len(group.partitions)), Tone.PLAIN),
        ("coordinator", "not known" if group.coordinator is None else f"node {group.coordinator}", Tone.PLAIN),
    ]


def _member_row(member: MemberView) -> Row:
    streams = sorted({stream for stream, _ in member.partitions})
    reads = "; ".join(
        f"{safe_text(stream, 40)} " + " ".join(str(number) for of, number in sorted(member.partitions) if of == stream)
        for stream in streams
    )
    return Row(
        member.name,
        (
            Cell(safe_text(member.client_id, 80), member.client_id, Tone.STRONG),
            Cell(safe_text(member.host, 60), member.host),
            Cell(reads or "nothing", len(member.partitions), Tone.PLAIN if reads else Tone.MUTED),
            Cell(safe_text(member.name, 80), member.name, Tone.MUTED),
        ),
    )


def _partition_row(partition: GroupPartitionView, symbols: Symbols) -> Row:
    lag = partition.lag_events
    return Row(
        f"{partition.stream}-{partition.partition}",
        (
            Cell(safe_text(partition.stream, 80), partition.stream, Tone.STRONG),
            Cell(str(partition.partition), partition.partition),
            Cell("never" if partition.committed is None else f"{partition.committed:,}", partition.committed),
            Cell(f"{partition.high_watermark:,}", partition.high_watermark),
            Cell(units.count(lag) if lag != 0 else symbols.dot, lag, Tone.PLAIN if lag else Tone.MUTED),
            Cell(safe_text(partition.member, 80) or "nobody", partition.member, _member_tone(partition)),
        ),
    )


def _member_tone(partition: GroupPartitionView) -> Tone:
    return Tone.PLAIN if partition.member else Tone.MUTED
