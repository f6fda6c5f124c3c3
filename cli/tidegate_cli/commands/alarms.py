"""The commands of `tidegate alarms` that try rules, test destinations and list alarms."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import UTC, datetime, tzinfo
from functools import partial
from typing import Annotated, Final, cast

import typer

from tidegate_admin.components import Component
from tidegate_admin.units import number_of, parse_time
from tidegate_cli.commands import alarms_mutes, alarms_sensors
from tidegate_cli.commands.components import add_component_command
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.hints import as_root, check_running
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
lazy from tidegate.alarms import Alarm
lazy from tidegate_admin.settings.component_call import ComponentCall
lazy from tidegate_admin.trust.contexts.store import ContextFile
lazy from tidegate_alarms.control import mark_muted
lazy from tidegate_alarms.heartbeat import Heartbeat
lazy from tidegate_alarms.history import try_rules
lazy from tidegate_alarms.journal import list_alarms
lazy from tidegate_alarms.notices import INCOMPLETE, about_destinations, about_outages, about_rules
lazy from tidegate_alarms.notifier import notifiers_of
lazy from tidegate_alarms.rule_check import trial_warnings
lazy from tidegate_alarms.settings import AlarmSettings
lazy from tidegate_alarms.severities import LEVELS, rated
lazy from tidegate_alarms.wording import describe, local_time, printable
lazy from tidegate_cli.commands.component_command import keyword, make_function

TRY_HELP: Final = """\b
Examples:
  # Needs rules in alarms.toml:
  tidegate alarms try --config alarms.toml
  tidegate alarms try --config alarms.toml --since 7d --json

Apply the rules to stored events, and print the alarms that they would have raised. No alarm is stored or sent. The exit
code is 4 if a rule matches nothing. The command waits up to 30 s for the sites to confirm that their events have
arrived, and names each period that it could not judge.
"""

TEST_HELP: Final = """\b
Examples:
  # Needs the installed alarm service, with a destination:
  {sudo}tidegate alarms test
  # Needs destinations in alarms.toml:
  tidegate alarms test --config alarms.toml

Send a test message to each destination, with the highest severity that it asks for. If all confirm it, call
heartbeat_url once. The exit code is 3 if a destination or the heartbeat fails. Without --config, the command tests the
installed service's destinations.
"""

LIST_HELP: Final = """\b
Examples:
  # Needs the alarm service:
  tidegate alarms list
  tidegate alarms list --since 7d --json

Print the open alarms. With --since, also print those that have been cleared since then. The exit code is 3 if the alarm
service is not running, because the list may then be out of date.
"""


def add_commands(group: typer.Typer, component: Component, *, at_once: bool) -> None:
    """Add the commands. With `at_once`, build the options that come from the service's settings now."""
    for name, summary, make in (
        ("try", "Apply rules to stored events, without raising alarms.", partial(_make, _try, TRY_HELP, "1d")),
        ("test", "Send a test message to each destination.", partial(_make, _test, TEST_HELP, None)),
        ("list", "Print the open alarms, or their history.", partial(_make, _list, LIST_HELP, "")),
        alarms_sensors.COMMAND,
        *alarms_mutes.COMMANDS,
    ):
        completed = [component.name] if at_once else []
        add_component_command(group, component, summary, make, prefix="tidegate alarms", completed=completed, name=name)


def _make(act: Callable[..., None], help_text: str, since: str | None, component: Component) -> Callable[..., None]:
    time = typer.Option("--since", metavar="TIME", help="A duration such as 7d, or an ISO 8601 time.")
    as_json = typer.Option("--json", help="Print one JSON object for each alarm.")
    own = {
        "--since": keyword("since", Annotated[str, time], since),
        "--json": keyword("as_json", Annotated[bool, as_json], False),
    }
    return make_function(component, act, help_text=help_text, own=None if since is None else own)


def _try(call: ComponentCall, *, since: str, as_json: bool) -> None:
    if not (settings := _settings(call)).alarm:
        raise ConfigError("there is no rule to try", hint="give --config a file with [[alarm]] tables")
    table, events, unjudged, sites = asyncio.run(try_rules(settings, _time(since)))
    engine, zone = table.engine, settings.zone
    alarms = [rated(one, engine.by_name) for one in {one.alarm.id: one.alarm for one in engine.changes}.values()]
    _print(alarms, zone, as_json=as_json)
    raised = Counter(alarm.rule for alarm in alarms)
    failed = Counter(rule for alarm in alarms for rule in alarm.unapplied_rules)
    rows = [row for site in engine.sites() for row in table.rows(site) if row.rule in row.series.plan.rules]
    watched, fitting = Counter(row.rule.name for row in rows), {row.rule.name for row in rows if not row.mismatch}
    used = table.rules_in_use()
    say(f"Read {number_of(events, 'events')}.")
    for rule in settings.alarm:
        counts = f"{number_of(raised[rule.name], 'alarms')} from {number_of(watched[rule.name], 'sensors')}"
        gaps = f", and {number_of(failed[rule.name], 'periods')} not judged" if failed[rule.name] else ""
        say(f"{rule.name}: {counts}{gaps}")
        audiences = (table.routing.of_rule(rule, site) for site in used.get(rule.name, ()))
        if told := sorted({name for one in audiences for name in one.names}):
            say(f"  Its {rule.severity} alarms go to {', '.join(told)}.")
        for line in engine.words.describe(rule) if engine.words else ():
            say(f"  {printable(line)}")
    for site, from_ms, to_ms, why in unjudged:
        period = " to ".join(local_time(one, zone) for one in (from_ms, to_ms))
        say(f"warning: could not judge {site or 'all sites'} from {period}, because {why}. Alarms may be missing.")
    for site, topic, doubt in engine.doubts(recent_only=False):
        say(f"warning: {doubt.about(site, topic)}")
    problems = [f"some sensors of {site} are left out: raise series_max" for site in sorted(engine.full_sites)]
    show_notices(trial_warnings(settings.alarm, engine.words))
    for problem in (one for one in about_rules(table) if not one.key.endswith(INCOMPLETE)):
        (name,), text = problem.rules, printable(problem.details()["text"])
        if name in fitting or raised[name]:
            say(f"warning: {text}")
        else:
            problems.append(f"the rule {name!r} matches nothing. {text}" if problem.sites else f"t{text[1:-1]}")
    for problem in (*about_destinations(table, sites), *about_outages(settings.offline, table, sites)):
        say(f"warning: {problem.details()['text']}")
    if problems:
        raise RefusedError("\n".join(problems), hint="correct the rules, or read further back with --since")


def _test(call: ComponentCall) -> None:
    notifiers = notifiers_of((settings := _settings(_with_destinations(call))).notify, settings.zone)
    if not notifiers and not settings.heartbeat_url:
        install = as_root("tidegate alarms install --notify URL")
        hint = f"without --config, this tests the installed ones, which `{install}` sets"
        raise ConfigError("these settings have no destination to test", hint=hint)
    failures = []
    for notifier in notifiers:
        try:
            notifier.send_test()
            is_limited = len(notifier.severities) < len(LEVELS)
            selection = f"; it asks only for {' and '.join(notifier.severities)} alarms" if is_limited else ""
            typer.echo(f"{notifier.name}: sent{selection}")
        except UnreachableError as error:
            failures.append(f"{notifier.name}: {error}")
    if failures:
        hint = "check the url of that destination; those without a name are numbered in the order of the file"
        raise UnreachableError("\n".join(failures), hint=hint)
    if settings.heartbeat_url:
        try:
            Heartbeat(settings.heartbeat_url.get_secret_value()).call()
        except UnreachableError as error:
            raise UnreachableError(f"heartbeat: {error}", hint="check heartbeat_url") from error
        typer.echo("heartbeat: sent")


def _with_destinations(call: ComponentCall) -> ComponentCall:
    """A call without a file or a destination of its own means the installed service."""
    installed = ContextFile.of_machine().path.with_name("alarms.toml")
    if call.file is not None or not installed.exists():
        return call
    own = cast("AlarmSettings | None", call.gather().settings)
    return call if own and (own.notify or own.heartbeat_url) else replace(call, file=installed)


def _list(call: ComponentCall, *, since: str, as_json: bool) -> None:
    alarms, is_running = asyncio.run(list_alarms(settings := _settings(call), _time(since) if since else None))
    _print(*asyncio.run(mark_muted(settings, alarms)), as_json=as_json)
    if not is_running:
        hint = f"{check_running('alarms')}, or install it with `{as_root('tidegate alarms install')}`"
        raise UnreachableError("the alarm service is not running, so alarms may be missing", hint=hint)
    if not alarms:
        say("No alarm is open.")


def _settings(call: ComponentCall) -> AlarmSettings:
    gathered = call.gather()
    show_notices(gathered.notices)
    return cast("AlarmSettings", gathered.valid())


def _time(text: str) -> datetime:
    if (time := parse_time(text, datetime.now(UTC))) is None:
        raise ConfigError(f"--since: {text!r} is not a time", hint="give a duration such as 7d, or 2026-05-01T06:00")
    return time


def _print(alarms: Iterable[Alarm], zone: tzinfo, *, as_json: bool) -> None:
    for alarm in sorted(alarms, key=lambda alarm: alarm.began_ms):
        typer.echo(json.dumps(alarm.model_dump()) if as_json else describe(alarm, zone))
