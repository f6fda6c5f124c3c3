"""Says what a shorter retention in PostgreSQL deletes, and asks the operator.

The guard itself is in the sink, which keeps the retention in force until it finds a confirmation. So nothing is deleted
if a command can't ask, or can't reach the database.
"""

import asyncio
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress

from pydantic import BaseModel

from tidegate_admin.install.installation import Installation
from tidegate_cli.commands.confirmation import confirm
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable
from tidegate_runtime.writes import Write, note_write
from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.confirmation import Shorter, shorter_retentions, store_answers
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_wire.errors import ConfigError, TidegateError


def confirm_retention(settings: PostgresSettings, *, yes: bool) -> None:
    """Confirm the shorter retentions of these tables. Raises `TidegateError`, also if the operator declines."""
    if not (found := asyncio.run(shorter_retentions(settings, {}))):
        say("no shorter retention is waiting, so nothing was changed")
        return
    _ask(settings, found, yes=yes)
    note_write(Write.NOT_REPEATED)  # `install` needs no note, because a restore compares the installed settings
    asyncio.run(store_answers(settings, _days_of(found), is_confirmed=True))
    say("the retention is confirmed; a sink with that setting applies it at its next round, usually within a minute")
    for kind, one in found.items():
        for days in one.other_days:
            say(
                f"note: a sink waits with {kind}_retention_days = {days:g}, which is not confirmed. To confirm that "
                f"too, run this command with --{kind}-retention-days {days:g}."
            )


class RetentionQuestion:
    """The question during one installation. `ask` comes before the settings are saved, and `pass_on` after that."""

    def __init__(self, sink: Installation, given: Collection[str], *, yes: bool) -> None:
        """If the settings in `given` include a retention, the answer holds for no other one that may be waiting."""
        self._sink = sink
        self._asked = [kind for kind in guard.KINDS if f"{kind}_retention_days" in given] or list(guard.KINDS)
        self._yes = yes
        self._settings: PostgresSettings | None = None
        self._found: dict[str, Shorter] = {}
        self._is_confirmed = False

    def ask(self, settings: BaseModel) -> None:
        """Raises `ConfigError` if the operator declines."""
        assert isinstance(settings, PostgresSettings)
        settings = settings.model_copy(update={"service_name": self._sink.name.instance})  # its unit sets that
        earlier_days, wanted_days = self._earlier_days(settings), guard.wanted_days(settings)
        if not any(wanted_days.values()):
            return
        try:
            found = asyncio.run(shorter_retentions(settings, earlier_days))
        except TidegateError as error:
            if self._yes or any(guard.is_shorter(days, earlier_days.get(kind)) for kind, days in wanted_days.items()):
                self._warn(error)
            return
        # Another number is that of another sink, or the mistake that this installation corrects.
        self._found = {
            kind: one for kind, one in found.items() if kind in self._asked and one.days == wanted_days[kind]
        }
        is_agreed = self._yes or all(one.is_harmless for one in self._found.values())
        self._settings, self._is_confirmed = settings, is_agreed or sys.stdin.isatty()
        _ask(settings, self._found, yes=is_agreed or not self._is_confirmed)

    def pass_on(self) -> None:
        """Store the answer for the sink."""
        if not self._settings or not self._found:
            return
        try:
            asyncio.run(store_answers(self._settings, _days_of(self._found), is_confirmed=self._is_confirmed))
        except TidegateError as error:
            self._warn(error)
            return
        if not self._is_confirmed:
            say(
                "warning: the setting is saved, but the sink keeps its retention until you confirm the shorter one. If "
                f"that is a mistake, correct the setting. To confirm it, run `{self._sink.name.install_command} --yes`."
            )

    def _earlier_days(self, settings: PostgresSettings) -> guard.Days:
        """Return the installed retentions, if they are about the same table."""
        with suppress(ConfigError):
            earlier = self._sink.settings()
            if isinstance(earlier, PostgresSettings) and (earlier.dsn, earlier.table) == (settings.dsn, settings.table):
                return guard.wanted_days(earlier)
        return {}

    def _warn(self, error: TidegateError) -> None:
        say(
            printable(f"warning: the retention could not be checked or confirmed in the database: {error}. ")
            + "If it is shorter than before, the sink keeps its retention, and `tidegate status` says how to confirm."
        )


def _days_of(found: Mapping[str, Shorter]) -> dict[str, float]:
    return {kind: one.days for kind, one in found.items()}


def _ask(settings: PostgresSettings, found: Mapping[str, Shorter], *, yes: bool) -> None:
    consequences = [guard.consequence(kind, one.days, one.expired_rows) for kind, one in found.items()]
    confirm(consequences, f"Delete those rows from the tables of {settings.table}?", yes=yes)
