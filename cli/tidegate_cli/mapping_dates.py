"""Resolves the times that `tidegate mapping` is given."""

from datetime import UTC, datetime
from typing import Any

from tidegate_admin.notices import Notice
from tidegate_admin.units import parse_time
from tidegate_cli.commands.failures import USAGE_ERROR
from tidegate_cli.mapping_options import ALWAYS
from tidegate_wire.errors import ConfigError
lazy from tidegate_values.mapping_fields import since_of


class Dates:
    """The times of one command, in the form in which they are saved. It raises `ConfigError` for other text."""

    def __init__(self, since: str | None = None, *, replace_undated: bool = False) -> None:
        if replace_undated and since is None:
            raise USAGE_ERROR("--replace-undated needs --since")
        self._now = datetime.now(UTC)
        self.now_ms = int(self._now.timestamp() * 1000)
        self.notices: list[Notice] = []
        """What has become of each time that was typed in another form."""
        self.since = None if since is None else self._resolved(since, "--since ")

    def entry(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Return an entry with its own date, or else with that of the command."""
        rest, own = {key: one for key, one in entry.items() if key != "since"}, entry.get("since")
        since = self.since if own is None else None if own == ALWAYS else self._resolved(own, "since=")
        return rest | ({"since": since} if since else {})

    def _resolved(self, text: str, option: str) -> str:
        time = self._now if text.strip().lower() == "now" else parse_time(text, self._now)
        if time is None or not 1970 <= time.year < 2100:
            raise ConfigError(
                f"{option}{text!r} is not a time in the years 1970 to 2099",
                hint="give now, a duration ago such as 2h, or a time such as 2027-01-04T09:30+01:00",
            )
        saved = since_of(time.astimezone(UTC))
        why = " (a time without a zone is UTC)" if _lacks_zone(text) else ""
        notice = Notice("note", f"{option}{text} is {saved}{why}")
        if saved != text and notice not in self.notices:
            self.notices.append(notice)
        return saved


def _lacks_zone(text: str) -> bool:
    try:
        return datetime.fromisoformat(text.strip()).tzinfo is None
    except ValueError:
        return False
