"""Shows the Commands screen: where each pending command waits, and how recent commands ended."""

from collections.abc import Callable, Mapping
from typing import ClassVar, Final, NamedTuple

from textual.binding import BindingType
from textual.content import Content

from tidegate_admin import units
from tidegate_admin.observe.state.model import CommandView, Health, Snapshot, Source
from tidegate_tui.dialogs import HelpDialog
from tidegate_tui.screens.base import TableScreen
from tidegate_tui.screens.changes import SEND_COMMAND, ask_to_command
from tidegate_tui.symbols import Symbols, Tone, health_tone
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.rows import Cell, Column, LazyCells, Row
from tidegate_wire.uplink.commands import Status

_COLUMNS: Final = (
    Column(name="place", title="#", width=4, right=True),
    Column(name="edge", title="Site", width=11, grows=1),
    Column(name="device", title="Device", width=11, grows=1),
    Column(name="state", title="State", width=13),
    Column(name="since_ms", title="Since", width=10, right=True, rank=1, descending=True),
    Column(name="expires_in_ms", title="Expires in", width=10, right=True, rank=3),
    Column(name="payload", title="Command", width=18, grows=2, is_elastic=True),
    Column(name="result", title="Answer or reason", width=18, grows=3, rank=2, is_elastic=True),
    Column(name="sender", title="Sender", width=14, rank=4),
)
_WHERE: Final = {None: "in the core", Status.SENT: "on the link", Status.DELIVERED: "unanswered"}


class CommandsScreen(TableScreen):
    """Lists one row for each command or change of desired configuration."""

    title_word: ClassVar[str] = "Commands"
    sources: ClassVar[tuple[Source, ...]] = (Source.COMMANDS,)
    table_sources: ClassVar[Mapping[str, Source]] = {"rows": Source.COMMANDS}
    help_text: ClassVar[str] = (
        "Pending commands come first, the oldest at the top. The most recently finished ones follow. A command 'in "
        "the core' has not been sent to its edge yet. A command 'on the link' was sent, but the edge has not "
        "confirmed it. A command 'at the edge' is on the edge's disk and waits for the device. An 'unanswered' "
        "command was delivered and waits for the device's response. Since is the time since the command was sent or "
        "finished."
    )
    noun: ClassVar[str] = "commands"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "place"
    empty: ClassVar[str] = "No commands were found. Press m to send one."
    BINDINGS: ClassVar[list[BindingType]] = [SEND_COMMAND]

    def on_mount(self) -> None:
        """Make the feed read the commands from now on."""
        self.context.feed.follow_commands()

    def rows(self, snapshot: Snapshot) -> list[Row]:
        """A row per command."""
        return [
            Row(
                " ".join(command.key),
                LazyCells(_RowData(number, command, snapshot.now_ms, self.context.symbols), _CELLS),
            )
            for number, command in enumerate(snapshot.commands, 1)
        ]

    def about(self, snapshot: Snapshot) -> Content:
        """How many wait."""
        return Content(f"{units.count(snapshot.commands_on_their_way)} pending")

    def on_live_table_opened(self) -> None:
        """Show the details of one command."""
        if (command := self._selected()) is not None:
            facts = {"id": command.id, "sender": command.sender, "command": command.payload, "result": command.result}
            title = safe_text(f"{command.edge} {command.device}", 60)
            self.app.push_screen(
                HelpDialog(
                    title, _word(command), [(name, safe_text(text, 600)) for name, text in facts.items() if text]
                )
            )

    def action_command(self) -> None:
        """Send a command, proposing the recipient of the selected one."""
        command = self._selected()
        ask_to_command(self, *(() if command is None else (command.edge, command.device)))

    def _selected(self) -> CommandView | None:
        row = self.table.selected
        return None if row is None else next((one for one in self.shown.commands if " ".join(one.key) == row.key), None)


class _RowData(NamedTuple):
    number: int
    command: CommandView
    now_ms: int
    symbols: Symbols


def _word(command: CommandView) -> str:
    return str(command.status) if command.ended else _WHERE.get(command.status, "at the edge")


def _state(seen: _RowData) -> Cell:
    command, word = seen.command, _word(seen.command)
    if not command.ended:
        return Cell(f"{seen.symbols.dot} {word}", word, Tone.ACCENT)
    health = Health.OK if command.status in (Status.DELIVERED, Status.ANSWERED) else Health.DOWN
    return Cell(f"{seen.symbols.healths[health]} {word}", word, health_tone(health))


def _expires(seen: _RowData) -> Cell:
    if seen.command.ended or seen.command.expires_ms is None:
        return Cell(seen.symbols.dot, None, Tone.MUTED)
    left_ms = seen.command.expires_ms - seen.now_ms
    return Cell(units.span(left_ms / 1000), left_ms) if left_ms > 0 else Cell("overdue", left_ms, Tone.WARNING)


def _text(text: str, tone: Tone = Tone.PLAIN) -> Cell:
    return Cell(safe_text(text), text, tone)


_CELLS: Final[tuple[Callable[[_RowData], Cell], ...]] = (
    lambda seen: Cell(str(seen.number), seen.number, Tone.MUTED),
    lambda seen: _text(seen.command.edge, Tone.STRONG),
    lambda seen: _text(seen.command.device) if seen.command.device else Cell("the edge", "", Tone.MUTED),
    _state,
    lambda seen: Cell(units.age(seen.command.since_ms, seen.now_ms), seen.command.since_ms),
    _expires,
    lambda seen: _text(seen.command.payload),
    lambda seen: _text(seen.command.result),
    lambda seen: _text(seen.command.sender, Tone.MUTED),
)
"""One for each of `_COLUMNS`."""
