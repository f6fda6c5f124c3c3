"""Implements `tidegate alarms sensors`, which prints the alarm service's table of outcomes."""

import json
from collections import Counter
from datetime import tzinfo
from functools import partial
from typing import Annotated, Final

import typer

from tidegate_admin.units import number_of
from tidegate_cli.commands.alarms_mutes import make_command
from tidegate_cli.commands.failures import say
from tidegate_runtime.hints import check_running
from tidegate_wire.errors import RefusedError, UnreachableError
lazy from tidegate_admin.fleet.sites.labels import nearest
lazy from tidegate_alarms.cluster import wall_ms
lazy from tidegate_alarms.control import Control
lazy from tidegate_alarms.outcomes import Outcome
lazy from tidegate_alarms.wording import distinct_names, local_time, printable, shortened, with_unit

HELP: Final = """\b
Examples:
  # Needs the alarm service:
  tidegate alarms sensors
  # Needs the alarm service, with a rule for the site shop-7:
  tidegate alarms sensors shop-7 --problems

Print a row for each rule and sensor: the last value and its time, whether the rule judges it or why not, and who would
be told. The running alarm service gives the rows. The exit code is 3 if it does not answer.
"""

_HEADINGS: Final = ("SITE", "SENSOR", "FIELD", "RULE", "VALUE", "TIME", "TOLD", "STATE")

Site = Annotated[str | None, typer.Argument(metavar="SITE", help="Only this site.")]
Problems = Annotated[bool, typer.Option("--problems", help="Only rows with a problem, such as no destination.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object for each row.")]


async def _sensors(control: Control, *, site: Site = None, problems: Problems = False, as_json: AsJson = False) -> None:
    if not control.is_running:
        raise UnreachableError(
            "the alarm service is not running, so no sensor is watched", hint=check_running("alarms")
        )
    table = await control.outcomes()
    rows = sorted((one for one in table if site in (None, one.site)), key=lambda one: one[:6])
    if site is not None and not rows:
        suggestion = nearest(site, {one.site for one in table})
        raise RefusedError(f"no rule covers a sensor at {site!r}{suggestion}", hint="leave out SITE to see all sites")
    shown = [one for one in rows if not problems or one.not_judged or one.is_fallback or one.lacks]
    muted_ms = (
        control.table.muted_until_ms((one.subject(str(at)) for at, one in enumerate(shown)), wall_ms())
        if control.table.mutes
        else {}
    )
    if as_json:
        lines = [json.dumps(one._asdict() | {"muted_until_ms": muted_ms.get(str(at))}) for at, one in enumerate(shown)]
    else:
        names = distinct_names([one.subject("") for one in shown])
        cells = [_cells(one, names[at], muted_ms.get(str(at)), control.zone) for at, one in enumerate(shown)]
        widths = [max(map(len, column)) for column in zip(_HEADINGS, *cells, strict=True)]
        lines = ["  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in (_HEADINGS, *cells)]
    if shown:
        typer.echo("\n".join(lines))
    counts = Counter(kind for one in rows for kind in ("not_judged", "is_fallback") if getattr(one, kind))
    say(
        f"{number_of(len(rows), 'rows')}: {counts['not_judged']:,} not judged, "
        f"and {counts['is_fallback']:,} that no destination asks for."
    )


def _cells(row: Outcome, sensor: str, muted_ms: int | None, zone: tzinfo) -> list[str]:
    value = "" if row.value is None else shortened(with_unit(row.value, row.unit), 30)
    told = ", ".join(row.recipients) + (" (fallback)" if row.is_fallback else "") if row.recipients else "nobody"
    told += f" (muted until {local_time(muted_ms, zone)})" if muted_ms else ""
    state = ", ".join(dict.fromkeys([row.state, "not judged"])) + f": {row.not_judged}" if row.not_judged else row.state
    state += f" (the rule lacks {row.lacks})" if row.lacks else ""
    time = "" if row.time_ms is None else local_time(row.time_ms, zone)
    names = row.site, shortened(sensor), shortened(row.field), row.rule
    return [printable(one) or "-" for one in (*names, value, time, told, state)]


COMMAND: Final = (
    "sensors",
    "Print whether each sensor is watched, and by whom.",
    partial(make_command, _sensors, HELP),
)
