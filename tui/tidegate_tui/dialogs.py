"""Defines the dialogs that open over a screen: help, a choice, an export, a form and a confirmation."""

import asyncio
import io
import json
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence, Set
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


class ChoiceDialog(ModalScreen[int | None]):
    """Offers a list. Its result is the index of the selected option, or None if the user cancels."""

    DEFAULT_CSS = """
    ChoiceDialog {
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
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,q", "leave", "Cancel", show=False),
        Binding("question_mark", "help", "Help", show=False),
    ]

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
            box.border_subtitle = Content("Enter selects, Esc cancels")
            options = OptionList(*[Option(text) for text in self._options], markup=False)
            options.highlighted = self._first
            yield options
            yield Static(Content(self._hint), classes="choice--hint")

    def on_option_list_option_selected(self, event: OptionList.OptionSelected) -> None:
        """Return the chosen option."""
        event.stop()
        self.dismiss(event.option_index)

    def action_help(self) -> None:
        """Show the keys of the list."""
        keys = [("↑ ↓", "Move through the list"), ("Enter", "Select the highlighted line"), ("Esc", "Cancel")]
        self.app.push_screen(HelpDialog(f"{self._title_text}: keys", self._hint, keys))

    def action_leave(self) -> None:
        """Leave everything as it is."""
        self.dismiss(None)


# Dialogs for help, for confirming a change, and for the name of an export.


class HelpDialog(ModalScreen[None]):
    """Shows a help text and a list of keys."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,question_mark,q,enter", "close", "Close", key_display="Esc"),
    ]

    def __init__(self, title: str, about: str, keys: Iterable[tuple[str, str]]) -> None:
        super().__init__()
        self._help_title = title
        self._about = about
        self._keys = list(keys)

    def compose(self) -> ComposeResult:
        """Yield the help text, and then the keys."""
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
    """Asks the user to confirm a change by typing the name of what is changed."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "leave", "Cancel", key_display="Esc")]

    def __init__(self, title: str, what: str, name: str) -> None:
        super().__init__()
        self._confirm_title = title
        self._what = what
        self._typed_name = safe_text(name)

    def compose(self) -> ComposeResult:
        """Yield the description of the change, and the input for the name."""
        with Vertical(classes="dialog", id="confirm") as box:
            box.border_title = Content(self._confirm_title)
            box.border_subtitle = Content("Esc cancels")
            yield Static(Content(self._what), classes="dialog-line")
            yield Static(Content.assemble("Type ", (self._typed_name, "bold $warning"), " and press Enter:"))
            yield Input(compact=True)
            yield Static(id="confirm-answer")

    def on_input_submitted(self, message: Input.Submitted) -> None:
        """Confirm only if the exact name was typed."""
        message.stop()
        if message.value.strip() == self._typed_name:
            self.dismiss(True)
        else:
            self.query_one("#confirm-answer", Static).update(
                Content.styled("The name does not match. Nothing was changed.", "bold $error")
            )

    def action_leave(self) -> None:
        """Cancel the change."""
        self.dismiss(False)


class ExportDialog(ModalScreen[str | None]):
    """Asks for a file name and writes a table there. Its result is a message for the user."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "leave", "Cancel", key_display="Esc")]

    def __init__(self, export: Export, proposed: str) -> None:
        super().__init__()
        self._export = export
        self._proposed = proposed

    def compose(self) -> ComposeResult:
        """Yield the input for the path, and a note on the file types."""
        with Vertical(classes="dialog", id="export") as box:
            box.border_title = Content(f"Export {safe_text(self._export.name, 40)}")
            box.border_subtitle = Content("Enter writes, Esc cancels")
            yield Static(Content("File name, ending in .jsonl or .csv:"), classes="dialog-line")
            yield Input(self._proposed, compact=True)
            yield Static(id="export-answer")

    async def on_input_submitted(self, message: Input.Submitted) -> None:
        """Write the file. An error is shown in the dialog, so that another path can be tried."""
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
        # A browser user gets a download, and may not write to the server's disk.
        text, count = export_text(self._export, name)
        self.app.deliver_text(io.StringIO(text), save_filename=PurePath(name).name)
        return f"{rows_in_words(count)} downloaded"

    def action_leave(self) -> None:
        """Close without writing."""
        self.dismiss(None)


class FormDialog[Answer](ModalScreen[Answer | None]):
    """Asks for several texts. Its result is what `parse` makes of them, or None if the user cancels."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "dismiss", "Cancel", key_display="Esc")]

    def __init__(self, title: str, fields: Mapping[str, str], hint: str, optional: Set[str] = frozenset()) -> None:
        super().__init__()
        self._form_title, self._fields, self._hint, self._optional = title, fields, hint, optional

    @abstractmethod
    def parse(self, texts: Sequence[str]) -> Answer:
        """Return the result for the texts of the fields. A `ValueError` is shown in the dialog."""

    def compose(self) -> ComposeResult:
        """A line for each field."""
        with Vertical(classes="dialog") as box:
            box.border_title = Content(self._form_title)
            box.border_subtitle = Content("Tab: next field, Enter: continue, Esc: cancel")
            for label, value in self._fields.items():
                yield Horizontal(Static(label), Input(value, compact=True, name=label))
            yield Static(Content(self._hint), id="form-answer")

    def on_mount(self) -> None:
        """Focus the first field that needs input."""
        self._focus_empty()

    def on_input_submitted(self, message: Input.Submitted) -> None:
        """Move to the next empty field, or on to the confirmation."""
        message.stop()
        if self._focus_empty():
            return
        try:
            self.dismiss(self.parse([field.value.strip() for field in self.query(Input)]))
        except ValueError as error:
            self.query_one("#form-answer", Static).update(Content.styled(safe_text(str(error)), "bold $error"))

    def _focus_empty(self) -> bool:
        needed = (field for field in self.query(Input) if field.name not in self._optional)
        empty = next((field for field in needed if not field.value.strip()), None)
        if empty is not None:
            self.set_focus(empty)
        return empty is not None


class MuteDialog(FormDialog[tuple[str, str]]):
    """Asks for the end of a mute, and its reason. It does not store the mute."""

    def __init__(self, name: str, reason: str = "", mistake: str = "") -> None:
        hint = "Until: a duration such as 2h, a time such as 18:00, or a date. The reason is optional."
        hint = f"{safe_text(mistake)}.\n{hint}" if mistake else hint
        super().__init__(f"Mute {safe_text(name, 60)}", {"Until": "", "Reason": reason}, hint, {"Reason"})

    def parse(self, texts: Sequence[str]) -> tuple[str, str]:
        """Return both texts. Only the alarm service knows the time zone in which to read the first."""
        until, reason = texts
        return until, reason


class CommandDialog(FormDialog[Command]):
    """Asks for the recipient and the text of a command. It does not send the command."""

    def __init__(self, edges: Set[str], edge: str, device: str) -> None:
        fields = {
            "Site": edge,
            "Device": device if device.isprintable() else "",
            "Command": "",
            "Expires in s": str(EXPIRES_S),
        }
        super().__init__("Send a command", fields, "Device: its client id, or * for all. Command: JSON, or any text.")
        self._edges = edges

    def parse(self, texts: Sequence[str]) -> Command:
        """Return a draft of the command."""
        edge, device, payload, expires = texts
        if edge not in self._edges:
            raise ValueError(f"No site named {edge} has sent a status report. Check the name.")
        if not expires.isdecimal():
            raise ValueError("The expiry must be a whole number of seconds.")
        if payload.startswith("{"):
            try:
                json.loads(payload)
            except (ValueError, RecursionError) as error:
                raise ValueError(f"The command starts like JSON, but is not valid JSON: {error}") from error
        return Command(edge=edge, device=device, id="draft", payload=payload.encode(), expires_s=int(expires))
