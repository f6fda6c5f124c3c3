"""Offers a retention and compact history to an operator who installs the PostgreSQL sink, until they are chosen.

Each offer is a command to paste. A question would stop a script that runs at a terminal.
"""

from collections.abc import Collection
from typing import Final

from tidegate_admin.install.installation import Installation
from tidegate_admin.notices import Notice
from tidegate_runtime.files import read_text, replace_file

_SETTINGS: Final = frozenset({"events_retention_days", "values_retention_days", "hourly_retention_days"})
_USUAL_EVENTS_DAYS: Final = 7
_USUAL_VALUES_DAYS: Final = 90
_KEEPS_ALL: Final = "# Rows without a retention are kept for ever, as chosen with `install`."
"""Records that choice in the settings file. It is a comment, because earlier versions refuse an unknown setting."""


def offer_retention(sink: Installation, given: Collection[str]) -> list[Notice]:
    """Return the offer for a sink that was just installed. Removing a retention in `given` chooses to keep all rows."""
    text, settings = read_text(sink.config), dict(sink.settings())
    if _KEEPS_ALL in text or any(settings[name] for name in _SETTINGS):
        return []
    if not _SETTINGS.isdisjoint(given):
        replace_file(sink.config, f"{text.rstrip()}\n{_KEEPS_ALL}\n".encode(), mode=0o600)
        return [Notice("note", "the sink deletes nothing, so its tables will grow without limit")]
    command, events_days, values_days = sink.name.install_command, _USUAL_EVENTS_DAYS, _USUAL_VALUES_DAYS
    lines = (
        "no retention is set, so the sink's tables will grow without limit.",
        f"The usual choice keeps raw events for {events_days} days, values for {values_days}, and summaries for ever:",
        f"  {command} --set events_retention_days={events_days} --set values_retention_days={values_days}",
        "To keep everything, and not see this note again:",
        f"  {command} --set events_retention_days= --set values_retention_days=",
    )
    return [Notice("note", "\n".join(lines))]


def offer_compact_history(sink: Installation, given: Collection[str]) -> list[Notice]:
    """Return the recommendation, unless the setting is true or false. If it was just set, say what happens next."""
    settings = dict(sink.settings())
    if settings["compact_history"] is not None:
        text = "the sink applies compact_history while it runs, and `tidegate status` reports anything that prevents it"
        return [Notice("note", text)] if "compact_history" in given else []
    text = (
        "with compact history, values take about a third of the space if sensors send a few each minute.\n"
        "A query for a short period then needs a further condition; "
        "see `tidegate manual data/compact-history`. To hide this note, set it to false.\n"
        f"  {sink.name.install_command} --set compact_history=true"
    )
    return [Notice("note", text)]
