"""Shows the Streams screen: all streams, and the partitions of one stream."""

from collections.abc import Mapping
from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import Health, PartitionView, Snapshot, Source, StreamView
from tidegate_tui.context import MonitorContext
from tidegate_tui.export import partition_command, stream_command
from tidegate_tui.screens.base import DetailScreen, TableScreen
from tidegate_tui.screens.changes import ask_to_move_leader
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.panels import HistoryChart
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import LiveTable, TablePane

_COLUMNS: Final = (
    Column(name="stream", title="Stream", width=18, grows=3),
    Column(name="health", title="State", width=10),
    Column(name="partitions", title="Partitions", width=10, right=True, descending=True),
    Column(name="not_in_step", title="Lagging", width=8, right=True, descending=True),
    Column(name="events", title="Events", width=11, right=True, descending=True),
    Column(name="size_bytes", title="Size", width=9, right=True, rank=1, descending=True),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
    Column(name="history_peak_per_s", title="Last two minutes", width=18, grows=2, rank=2, descending=True),
)
_PARTITIONS: Final = (
    Column(name="partition", title="Partition", width=9, right=True),
    Column(name="state", title="State", width=11),
    Column(name="leader", title="Leader", width=8, right=True),
    Column(name="in_step", title="In sync", width=12, grows=1),
    Column(name="replicas", title="Replicas", width=12, rank=3, grows=1),
    Column(name="leader_epoch", title="Epoch", width=7, right=True, rank=2, descending=True),
    Column(name="log_start", title="Log start", width=12, right=True, rank=4, descending=True),
    Column(name="high_watermark", title="High watermark", width=15, right=True, descending=True),
    Column(name="size_bytes", title="Size", width=9, right=True, rank=1, descending=True),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
)


class StreamsScreen(TableScreen):
    """Lists one row for each stream. Enter opens the stream's partitions."""

    title_word: ClassVar[str] = "Streams"
    sources: ClassVar[tuple[Source, ...]] = (Source.CLUSTER, Source.STREAMS, Source.DISKS)
    table_sources: ClassVar[Mapping[str, Source]] = {"rows": Source.STREAMS}
    help_text: ClassVar[str] = (
        "A stream is a Kafka topic. Lagging counts the replicas that are not in sync with their leader. Events counts "
        "the records that the stream holds now. Size is the disk space of one replica of each partition. The "
        "internal streams of Tidegate and Kafka are hidden while they are healthy. Press i to show them."
    )
    noun: ClassVar[str] = "streams"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "-events"
    empty: ClassVar[str] = "No device has sent an event yet."
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("i", "internal", "Internal", tooltip="Show or hide the internal streams of Tidegate and Kafka"),
        Binding("c", "copy", "Copy", show=False, tooltip="Copy the selection to the clipboard"),
    ]

    def __init__(self, context: MonitorContext) -> None:
        super().__init__(context)
        self._shows_internal = False

    def action_internal(self) -> None:
        """Show or hide the internal streams."""
        self._shows_internal = not self._shows_internal
        self.show(self.shown)

    def _is_hidden(self, stream: StreamView) -> bool:
        return stream.internal and not self._shows_internal and stream.health is Health.OK

    def rows(self, snapshot: Snapshot) -> list[Row]:
        """A row per stream."""
        return [_stream_row(stream, self.context.symbols) for stream in snapshot.streams if not self._is_hidden(stream)]

    def about(self, snapshot: Snapshot) -> Content:
        """Return how many partitions have no leader, and how many replicas are not in sync."""
        symbols = self.context.symbols
        partitions = [partition for stream in snapshot.streams for partition in stream.partitions]
        leaderless = sum(partition.leader is None for partition in partitions)
        behind = sum(len(partition.replicas) - len(partition.in_sync) for partition in partitions)
        total = f"{units.number_of(len(partitions), 'partitions')}  "
        if leaderless:
            words, health = f"{symbols.healths[Health.DOWN]} {leaderless} without a leader", Health.DOWN
        elif behind:
            words, health = f"{symbols.healths[Health.WARNING]} {behind} replicas lagging", Health.WARNING
        else:
            words, health = f"{symbols.healths[Health.OK]} all in sync" if partitions else "", Health.OK
        hidden = sum(self._is_hidden(stream) for stream in snapshot.streams)
        return Content.assemble(
            (total, "$foreground-muted"),
            (words, tone_style(health_tone(health))),
            (f"  {hidden} internal hidden" if hidden else "", "$foreground-muted"),
        )

    def on_live_table_opened(self, message: LiveTable.Opened) -> None:
        """Open the details of one stream."""
        self.app.push_screen(StreamDetailScreen(self.context, message.row.key))

    def selection_command(self) -> str | None:
        """The stream's events as they come."""
        row = self.table.selected
        return None if row is None else stream_command(self.context.core, row.key)


class StreamDetailScreen(DetailScreen):
    """Shows the partitions of one stream."""

    title_word: ClassVar[str] = "Streams"
    sources: ClassVar[tuple[Source, ...]] = StreamsScreen.sources
    help_text: ClassVar[str] = (
        "This screen shows the partitions of one stream. The leader is the node that accepts a partition's events. "
        "In-sync replicas have every acknowledged event. An event is acknowledged when a majority of the replicas "
        "have it on disk. The epoch grows with each election."
    )
    AUTO_FOCUS = "#partitions-table"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("m", "move_leader", "Move", tooltip="Move this partition's leader to another node (needs --write)"),
    ]

    def __init__(self, context: MonitorContext, stream: str) -> None:
        super().__init__(context)
        self._stream = stream

    def compose_body(self) -> ComposeResult:
        """Title, rate, partitions."""
        symbols = self.context.symbols
        yield Static(id="detail-title")
        yield HistoryChart("Events per second", symbols)
        yield TablePane(
            "partitions", _PARTITIONS, symbols, sort="partition", empty="The stream has no partitions.", id="partitions"
        )

    def show(self, snapshot: Snapshot) -> None:
        """Draw the stream."""
        stream = next((stream for stream in snapshot.streams if stream.name == self._stream), None)
        title = self.query_one("#detail-title", Static)
        name = safe_text(self._stream, 60)
        if stream is None:
            title.update(Content(f" Stream {name} no longer exists."))
            return
        symbols = self.context.symbols
        title.update(
            Content.assemble(
                (f" Stream {name} ", "bold"),
                (f" {symbols.health(stream.health)} ", tone_style(health_tone(stream.health))),
                (
                    f" {units.number_of(stream.events, 'events')}, {units.size(stream.size_bytes)}, ",
                    "$foreground-muted",
                ),
                units.rate(stream.rate_per_s),
            )
        )
        self.query_one(HistoryChart).show(stream.history)
        self.query_one("#partitions", TablePane).set_rows(
            [_partition_row(partition, symbols) for partition in stream.partitions]
        )

    def _selected(self) -> PartitionView | None:
        row = self.query_one("#partitions", TablePane).table.selected
        stream = next((stream for stream in self.shown.streams if stream.name == self._stream), None)
        if row is None or stream is None:
            return None
        return next((one for one in stream.partitions if str(one.partition) == row.key), None)

    def action_move_leader(self) -> None:
        """Have another node lead the selected partition."""
        partition = self._selected()
        if partition is not None:
            ask_to_move_leader(self, partition)

    def selection_command(self) -> str | None:
        """The last records of the selected partition."""
        partition = self._selected()
        if partition is None:
            return stream_command(self.context.core, self._stream)
        return partition_command(self.context.core, self._stream, partition.partition)


def _stream_row(stream: StreamView, symbols: Symbols) -> Row:
    behind = sum(len(partition.replicas) - len(partition.in_sync) for partition in stream.partitions)
    return Row(
        stream.name,
        (
            Cell(safe_text(stream.name, 80), stream.name, Tone.MUTED if stream.internal else Tone.STRONG),
            Cell(symbols.health(stream.health), stream.health.value, health_tone(stream.health)),
            Cell(str(len(stream.partitions)), len(stream.partitions)),
            Cell(str(behind) if behind else symbols.dot, behind, Tone.WARNING if behind else Tone.MUTED),
            Cell(units.count(stream.events), stream.events),
            Cell(units.size(stream.size_bytes), stream.size_bytes),
            Cell(units.rate(stream.rate_per_s), stream.rate_per_s),
            Cell(symbols.sparkline(stream.history, 18), max(stream.history, default=None), Tone.ACCENT),
        ),
    )


def _partition_row(partition: PartitionView, symbols: Symbols) -> Row:
    if partition.leader is None:
        health, word = Health.DOWN, "no leader"
    elif len(partition.in_sync) < len(partition.replicas):
        health, word = Health.WARNING, "lagging"
    else:
        health, word = Health.OK, "ok"
    return Row(
        str(partition.partition),
        (
            Cell(str(partition.partition), partition.partition, Tone.STRONG),
            Cell(f"{symbols.healths[health]} {word}", word, health_tone(health)),
            Cell(
                "none" if partition.leader is None else str(partition.leader),
                partition.leader,
                Tone.DOWN if partition.leader is None else Tone.PLAIN,
            ),
            Cell(
                f"{len(partition.in_sync)}/{len(partition.replicas)}: {_nodes(partition.in_sync)}",
                len(partition.in_sync) - len(partition.replicas),
                health_tone(health) if health is Health.WARNING else Tone.PLAIN,
            ),
            Cell(_nodes(partition.replicas), _nodes(partition.replicas), Tone.MUTED),
            Cell(str(partition.leader_epoch), partition.leader_epoch, Tone.MUTED),
            Cell(f"{partition.log_start:,}", partition.log_start, Tone.MUTED),
            Cell(f"{partition.high_watermark:,}", partition.high_watermark),
            Cell(units.size(partition.size_bytes), partition.size_bytes),
            Cell(units.rate(partition.rate_per_s), partition.rate_per_s),
        ),
    )


def _nodes(nodes: tuple[int, ...]) -> str:
    return " ".join(map(str, nodes))
