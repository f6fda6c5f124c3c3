"""All streams, and the partitions of one."""

from __future__ import annotations

from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.widgets import Static

from tidegate_tui import units
from tidegate_tui.context import MonitorContext
from tidegate_tui.export import partition_command, stream_command
from tidegate_tui.model import Health, PartitionView, Picture, Source, StreamView
from tidegate_tui.screens.base import DetailScreen, TableScreen
from tidegate_tui.screens.changes import ask_to_move_leader
from tidegate_tui.signs import Signs, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.panels import HistoryChart
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import LiveTable, TablePane

_COLUMNS: Final = (
    Column(name="stream", title="Stream", width=18, grows=3),
    Column(name="health", title="State", width=10),
    Column(name="partitions", title="Partitions", width=10, right=True, descending=True),
    Column(name="not_in_step", title="Behind", width=8, right=True, descending=True),
    Column(name="events", title="Events", width=11, right=True, descending=True),
    Column(name="size_bytes", title="Size", width=9, right=True, rank=1, descending=True),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
    Column(name="history_peak_per_s", title="Last two minutes", width=18, grows=2, rank=2, descending=True),
)
_PARTITIONS: Final = (
    Column(name="partition", title="Partition", width=9, right=True),
    Column(name="state", title="State", width=11),
    Column(name="leader", title="Leader", width=8, right=True),
    Column(name="in_step", title="In step", width=12, grows=1),
    Column(name="replicas", title="Replicas", width=12, rank=3, grows=1),
    Column(name="leader_epoch", title="Epoch", width=7, right=True, rank=2, descending=True),
    Column(name="log_start", title="Log start", width=12, right=True, rank=4, descending=True),
    Column(name="high_watermark", title="High watermark", width=15, right=True, descending=True),
    Column(name="size_bytes", title="Size", width=9, right=True, rank=1, descending=True),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
)


class StreamsScreen(TableScreen):
    """A row per stream; Enter shows its partitions."""

    title_word: ClassVar[str] = "Streams"
    sources: ClassVar[tuple[Source, ...]] = (Source.CLUSTER, Source.STREAMS, Source.DISKS)
    help_text: ClassVar[str] = (
        "A stream is a Kafka topic. Behind: replicas that are not in step with their leader. Events: records that "
        "are there, high watermarks less log starts. Size: of its leaders' logs on disk."
    )
    noun: ClassVar[str] = "streams"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "-events"
    empty: ClassVar[str] = "No stream yet."

    def rows(self, picture: Picture) -> list[Row]:
        """A row per stream."""
        return [_stream_row(stream, self.context.signs) for stream in picture.streams]

    def about(self, picture: Picture) -> Content:
        """Partitions without a leader, and how many are not in step."""
        signs = self.context.signs
        partitions = [partition for stream in picture.streams for partition in stream.partitions]
        leaderless = sum(partition.leader is None for partition in partitions)
        behind = sum(len(partition.replicas) - len(partition.in_step) for partition in partitions)
        total = f"{units.number_of(len(partitions), 'partitions')}  "
        if leaderless:
            words, health = f"{signs.healths[Health.DOWN]} {leaderless} without a leader", Health.DOWN
        elif behind:
            words, health = f"{signs.healths[Health.WARNING]} {behind} replicas behind", Health.WARNING
        else:
            words, health = f"{signs.healths[Health.OK]} all in step" if partitions else "", Health.OK
        return Content.assemble((total, "$foreground-muted"), (words, tone_style(health_tone(health))))

    def on_live_table_opened(self, message: LiveTable.Opened) -> None:
        """Look closer at one stream."""
        self.app.push_screen(StreamDetailScreen(self.context, message.row.key))

    def selection_command(self) -> str | None:
        """The stream's events as they come."""
        row = self.table.selected
        return None if row is None else stream_command(self.context.core, row.key)


class StreamDetailScreen(DetailScreen):
    """The partitions of one stream."""

    title_word: ClassVar[str] = "Streams"
    sources: ClassVar[tuple[Source, ...]] = StreamsScreen.sources
    help_text: ClassVar[str] = (
        "One stream. Leader: the node that takes its events in. In step: replicas that have all that is "
        "acknowledged; an event is acknowledged when a majority has it on disk. Epoch: counts the leaders so far."
    )
    AUTO_FOCUS = "#partitions-table"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("m", "move_leader", "Move", tooltip="Have another node lead this partition (needs --write)"),
    ]

    def __init__(self, context: MonitorContext, stream: str) -> None:
        super().__init__(context)
        self._stream = stream

    def compose_body(self) -> ComposeResult:
        """Title, rate, partitions."""
        signs = self.context.signs
        yield Static(id="detail-title")
        yield HistoryChart("Events a second", signs)
        yield TablePane(
            "partitions", _PARTITIONS, signs, sort="partition", empty="It has no partition.", id="partitions"
        )

    def show(self, picture: Picture) -> None:
        """Draw the stream."""
        stream = next((stream for stream in picture.streams if stream.name == self._stream), None)
        title = self.query_one("#detail-title", Static)
        name = safe_text(self._stream, 60)
        if stream is None:
            title.update(Content(f" Stream {name} is not there (any more)."))
            return
        signs = self.context.signs
        title.update(
            Content.assemble(
                (f" Stream {name} ", "bold"),
                (f" {signs.health(stream.health)} ", tone_style(health_tone(stream.health))),
                (
                    f" {units.number_of(stream.events, 'events')}, {units.size(stream.size_bytes)}, ",
                    "$foreground-muted",
                ),
                units.rate(stream.rate_per_s),
            )
        )
        self.query_one(HistoryChart).show(stream.history)
        self.query_one("#partitions", TablePane).set_rows(
            [_partition_row(partition, signs) for partition in stream.partitions]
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


def _stream_row(stream: StreamView, signs: Signs) -> Row:
    behind = sum(len(partition.replicas) - len(partition.in_step) for partition in stream.partitions)
    return Row(
        stream.name,
        (
            Cell(safe_text(stream.name, 80), stream.name, Tone.MUTED if stream.internal else Tone.STRONG),
            Cell(signs.health(stream.health), stream.health.value, health_tone(stream.health)),
            Cell(str(len(stream.partitions)), len(stream.partitions)),
            Cell(str(behind) if behind else signs.dot, behind, Tone.WARNING if behind else Tone.MUTED),
            Cell(units.count(stream.events), stream.events),
            Cell(units.size(stream.size_bytes), stream.size_bytes),
            Cell(units.rate(stream.rate_per_s), stream.rate_per_s),
            Cell(signs.sparkline(stream.history, 18), max(stream.history, default=None), Tone.ACCENT),
        ),
    )


def _partition_row(partition: PartitionView, signs: Signs) -> Row:
    if partition.leader is None:
        health, word = Health.DOWN, "no leader"
    elif len(partition.in_step) < len(partition.replicas):
        health, word = Health.WARNING, "behind"
    else:
        health, word = Health.OK, "ok"
    return Row(
        str(partition.partition),
        (
            Cell(str(partition.partition), partition.partition, Tone.STRONG),
            Cell(f"{signs.healths[health]} {word}", word, health_tone(health)),
            Cell(
                "none" if partition.leader is None else str(partition.leader),
                partition.leader,
                Tone.DOWN if partition.leader is None else Tone.PLAIN,
            ),
            Cell(
                f"{len(partition.in_step)}/{len(partition.replicas)}: {_nodes(partition.in_step)}",
                len(partition.in_step) - len(partition.replicas),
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
