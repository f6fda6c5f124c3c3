"""What is laid over a screen: help, a choice, where an export goes, and the questions before a change."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import Iterable, Sequence, Set
from pathlib import PurePath
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical, VerticalScroll
from textual.content import Content
from textual.screen import ModalScreen
from textual.widgets import Input, OptionList, Static
from textual.widgets.option_list import Option

from tidegate_tui.export import Export, export_text, rows_in_words, write_export
from tidegate_tui.text import safe_text
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.commands import EXPIRES_S, Command

# A short list to choose from, over the screen.


class ChoiceScreen(ModalScreen[int | None]):
    """Returns the place of what was chosen; None when it was left."""

    DEFAULT_CSS = """
    ChoiceScreen {
        align: center middle;
        & > Vertical {
            width: 64;
            max-width: 90%;
            height: auto;
            max-height: 80%;
            background: $surface;
            border: round $accent;
            border-title-color: $accent;
            padding: 0 1;
        }
        & OptionList, & OptionList:focus {
            height: auto;
            max-height: 14;
            border: none;
            background: $surface;
            background-tint: $surface 0%;
            padding: 0;
            scrollbar-size-vertical: 1;
            & > .option-list--option-highlighted { background: $primary 35%; color: $foreground; text-style: bold; }
        }
        & .choice--hint { color: $foreground 60%; height: auto; }
    }
    """
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape,q", "leave", "Leave", show=False)]

    def __init__(self, title: str, options: Sequence[Content], hint: str, *, first: int = 0) -> None:
        super().__init__()
        self._first = first
        self._title_text = title
        self._options = options
        self._hint = hint

    def compose(self) -> ComposeResult:
        """The options, and what the keys do."""
        with Vertical() as box:
            box.border_title = Content(self._title_text)
            options = OptionList(*[Option(text) for text in self._options], markup=False)
            options.highlighted = self._first
            yield options
            yield Static(Content(self._hint), classes="choice--hint")

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        """It is chosen."""
        event.stop()
        self.dismiss(event.option_index)

    def action_leave(self) -> None:
        """Leave everything as it is."""
        self.dismiss(None)


# What is laid over a screen: help, the question before a change, and where an export goes.


class HelpDialog(ModalScreen[None]):
    """What a screen is, and all its keys."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,question_mark,q,enter", "close", "Close", key_display="Esc"),
    ]

    def __init__(self, title: str, about: str, keys: Iterable[tuple[str, str]]) -> None:
        super().__init__()
        self._help_title = title
        self._about = about
        self._keys = list(keys)

    def compose(self) -> ComposeResult:
        """Words, then keys."""
        width = max((len(key) for key, _ in self._keys), default=0)
        lines = [Content.assemble((key.rjust(width), "bold $accent"), "  ", meaning) for key, meaning in self._keys]
        with VerticalScroll(classes="dialog", id="help") as box:
            box.border_title = Content(self._help_title)
            box.border_subtitle = Content("Esc closes")
            yield Static(Content(self._about), id="help-about")
            yield Static(Content("\n").join(lines))

    def action_close(self) -> None:
        """Back to the screen."""
        self.dismiss()


class ConfirmDialog(ModalScreen[bool]):
    """A change is made only after its name was typed in."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "leave", "Leave", key_display="Esc")]

    def __init__(self, title: str, what: str, name: str) -> None:
        super().__init__()
        self._confirm_title = title
        self._what = what
        self._typed_name = safe_text(name)

    def compose(self) -> ComposeResult:
        """What will happen, and what is to be typed."""
        with Vertical(classes="dialog", id="confirm") as box:
            box.border_title = Content(self._confirm_title)
            box.border_subtitle = Content("Esc leaves everything as it is")
            yield Static(Content(self._what), classes="dialog-line")
            yield Static(Content.assemble("Type ", (self._typed_name, "bold $warning"), " and press Enter:"))
            yield Input(compact=True)
            yield Static(id="confirm-answer")

    def on_input_submitted(self, message: Input.Submitted) -> None:
        """Only the very name is a yes."""
        message.stop()
        if message.value.strip() == self._typed_name:
            self.dismiss(True)
        else:
            self.query_one("#confirm-answer", Static).update(
                Content.styled("That is another name; nothing was changed.", "bold $error")
            )

    def action_leave(self) -> None:
        """A no."""
        self.dismiss(False)


class ExportDialog(ModalScreen[str | None]):
    """Where a table is written; returns what was written, in words."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "leave", "Leave", key_display="Esc")]

    def __init__(self, export: Export, proposed: str) -> None:
        super().__init__()
        self._export = export
        self._proposed = proposed

    def compose(self) -> ComposeResult:
        """The path, and what its ending means."""
        with Vertical(classes="dialog", id="export") as box:
            box.border_title = Content(f"Export {safe_text(self._export.name, 40)}")
            box.border_subtitle = Content("Enter writes, Esc leaves")
            yield Static(Content("Write to (.jsonl: an object a line; .csv: a table):"), classes="dialog-line")
            yield Input(self._proposed, compact=True)
            yield Static(id="export-answer")

    async def on_input_submitted(self, message: Input.Submitted) -> None:
        """Write; what goes wrong is said here, so that another path can be tried."""
        message.stop()
        try:
            done = await self._write(message.value.strip())
        except (TidegateError, OSError) as error:
            self.query_one("#export-answer", Static).update(Content.styled(safe_text(str(error)), "bold $error"))
        else:
            self.dismiss(done)

    async def _write(self, name: str) -> str:
        if not self.app.is_web:
            return await asyncio.to_thread(write_export, self._export, name)
        # Whoever looks through a browser gets a download; the server's disk is not theirs to write on.
        text, count = export_text(self._export, name)
        self.app.deliver_text(io.StringIO(text), save_filename=PurePath(name).name)
        return f"{rows_in_words(count)} downloaded"

    def action_leave(self) -> None:
        """Nothing is written."""
        self.dismiss(None)


class CommandDialog(ModalScreen[Command | None]):
    """To whom a command goes, and what it says; nothing is sent from here."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "dismiss", "Leave", key_display="Esc")]

    def __init__(self, edges: Set[str], edge: str, device: str) -> None:
        super().__init__()
        self._edges = edges
        self._fields = {
            "Edge": edge,
            "Device": device if device.isprintable() else "",
            "Command": "",
            "Expires in s": str(EXPIRES_S),
        }

    def compose(self) -> ComposeResult:
        """A line for each field."""
        with Vertical(classes="dialog") as box:
            box.border_title = Content("Send a command")
            box.border_subtitle = Content("Tab: next field, Enter goes on, Esc leaves")
            for label, value in self._fields.items():
                yield Horizontal(Static(label), Input(value, compact=True))
            yield Static("Device: its client id, or * for all. Command: JSON, or any text.", id="command-answer")

    def on_mount(self) -> None:
        """Begin where something is to be typed."""
        self._focus_empty()

    def on_input_submitted(self, message: Input.Submitted) -> None:
        """On to the next empty field, or to the question."""
        message.stop()
        if self._focus_empty():
            return
        try:
            self.dismiss(self._command())
        except ValueError as error:
            self.query_one("#command-answer", Static).update(Content.styled(safe_text(str(error)), "bold $error"))

    def _focus_empty(self) -> bool:
        empty = next((field for field in self.query(Input) if not field.value.strip()), None)
        if empty is not None:
            self.set_focus(empty)
        return empty is not None

    def _command(self) -> Command:
        edge, device, payload, expires = (field.value.strip() for field in self.query(Input))
        if edge not in self._edges:
            raise ValueError(f"No edge {edge} has reported.")
        if not expires.isdecimal():
            raise ValueError("Expires in s: a whole number of seconds.")
        if payload.startswith("{"):
            try:
                json.loads(payload)
            except (ValueError, RecursionError) as error:
                raise ValueError(f"The command begins as JSON, and is none: {error}") from error
        return Command(edge=edge, device=device, id="draft", payload=payload.encode(), expires_s=int(expires))
