"""Implements `tidegate mapping`, which says how the payloads of some topics are turned into values."""

import json
import os
import re
import shlex
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from inspect import Parameter
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_args, get_origin

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.running_dev import remap_command
from tidegate_cli.commands import framework
from tidegate_cli.commands.confirmation import Yes, confirm
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.framework import MAPPING_SECTION, command_group
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import (
    Command,
    Core,
    ask_core,
    declared,
    find_cluster,
    parameters_of,
    required_cluster,
    with_login,
)
from tidegate_cli.mapping_dates import Dates
from tidegate_cli.mapping_help import HELP, LIST_HELP, NAME_HELP, REMOVE_HELP, SET_HELP, TRY_HELP, UNNAME_HELP
from tidegate_cli.mapping_options import (
    ENTRY_HELP,
    as_options,
    differences,
    flag_of,
    name_option,
    options_of,
    parse_entry,
)
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate_admin.mappings.changes import MappingRegistry
lazy from tidegate_admin.mappings.entries import FIELD_SCOPE
lazy from tidegate_admin.mappings.history import with_dated_entries
lazy from tidegate_admin.mappings.misfits import Evidence, misfits, shortened
lazy from tidegate_admin.mappings.plan import Change, Plan
lazy from tidegate_admin.mappings.preview import event_of, preview, warnings_about
lazy from tidegate_admin.mappings.rates import NoRateError, rateless
lazy from tidegate_admin.mappings.review import known_sites, review
lazy from tidegate_admin.mappings.search import latest_events
lazy from tidegate_admin.mappings.toml_file import read_toml, to_toml
lazy from tidegate_cli.mapping_report import json_report, text_report
lazy from tidegate_values.mappings import NamedSensor, TopicMapping, TopicMappings, shipped_mappings
lazy from tidegate_values.payloads import PAYLOAD_BYTES_MAX

_EVENTS_MAX: Final = 1_000
_NAMED_FILTERS_MAX: Final = 5
_ABOUT_THE_PAST: Final = (
    "Frames and new Parquet files would show that at once, and PostgreSQL after the next remap.",
    "If the device itself has changed, keep the past: give a field or a name a date, with --since TIME or `since`.",
)

OptionalCore = Annotated[str | None, get_args(Core)[1]]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Replace = Annotated[
    bool,
    typer.Option(
        "--replace/--merge",
        "--no-merge",
        help="Replace the filter's whole mapping, except for the names of sensors. The default is to merge.",
        show_default=False,
    ),
]
Unset = Annotated[
    list[str] | None,
    typer.Option("--unset", metavar="SETTING", help="Remove a setting, such as time-zone. May be repeated."),
]
Since = Annotated[
    str | None,
    typer.Option(
        "--since",
        metavar="TIME",
        help="Apply the change only to the values from this time on, and keep what is saved for earlier ones. "
        "TIME is now, a duration ago such as 2h, or an ISO 8601 time, which is UTC if it names no zone.",
    ),
]
ReplaceUndated = Annotated[
    bool,
    typer.Option("--replace-undated", help="With --since: take back the same entry that was saved without a date."),
]
Dropped = Annotated[
    list[str] | None,
    typer.Option(
        "--drop-field",
        metavar="'NAME KEY=VALUE...'",
        help="Remove the entry with this name, since, site and sensor, and keep the rest. May be repeated.",
    ),
]
Name = Annotated[str, typer.Argument(metavar="NAME", help="The sensor's name.", show_default=False)]
Site = Annotated[str, typer.Option("--site", metavar="NAME", help="The sensor's site.", show_default=False)]
Topic = Annotated[str, typer.Option("--topic", metavar="TOPIC", help="The sensor's topic.", show_default=False)]
OptionalTopic = Annotated[str | None, get_args(Topic)[1]]
Source = Annotated[
    str | None, typer.Option("--source", metavar="TEXT", help="The id in its payloads, if sensors share the topic.")
]
Device = Annotated[
    str | None,
    typer.Option("--device", metavar="TEXT", help="Its client id or mapped device, if devices share the topic."),
]
TomlFile = Annotated[
    Path | None,
    typer.Option(
        "--toml", metavar="FILE", help="A file of [[mapping]] tables, each of which replaces a whole mapping."
    ),
]


def make_app() -> typer.Typer:
    """Build the `tidegate mapping` command group."""
    app = command_group(HELP)
    app.command("try", help=TRY_HELP, short_help="Show how payloads are read.", cls=_built_on_use(_try))(lambda: None)
    app.command("set", help=SET_HELP, short_help="Save a mapping.", cls=_built_on_use(_set))(lambda: None)
    app.command("list", help=LIST_HELP, short_help="List the mappings.")(with_login(_list))
    app.command("remove", help=REMOVE_HELP, short_help="Remove a mapping.")(with_login(_remove))
    app.command("name", help=NAME_HELP, short_help="Name a sensor, or its replacement.")(with_login(_name))
    app.command("unname", help=UNNAME_HELP, short_help="Take a sensor's name away.")(with_login(_unname))
    return app


def _built_on_use(command: Command) -> type[framework.Command]:
    """Return a class that builds a command's options only when they are needed, because the model is slow to load."""

    class BuiltOnUse(framework.Command):
        is_built = False

        def get_params(self, ctx: Any) -> list[Any]:
            if not self.is_built:
                app = command_group()
                app.command()(with_login(_with_settings(command)))
                built = typer.main.get_command(app)
                self.params, self.callback, self.is_built = built.params, built.callback, True
            return super().get_params(ctx)

        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            ctx.obj = list(args)  # as they were typed
            return super().parse_args(ctx, args)

    return BuiltOnUse


def _with_settings(command: Command) -> Command:
    """Replace a command's keyword parameter `edit` with the options of `_Edit`, and with one for each setting."""
    fields = {f"setting_{name}": (name, field) for name, field in TopicMapping.model_fields.items() if name != "topic"}
    options = parameters_of(_Edit)
    template = options.pop("settings")

    def run(**arguments: Any) -> None:
        given = {name: arguments.pop(parameter) for parameter, (name, _) in fields.items()}
        given |= {name: [parse_entry(name, text) for text in given[name] or ()] for name in ENTRY_HELP}
        settings = {name: value for name, value in given.items() if value not in (None, [])}
        edit = _Edit(settings=settings, **{name: arguments.pop(name) for name in options})
        command(**arguments, edit=edit)

    parameters: list[Parameter] = []
    for one in parameters_of(command).values():
        parameters += options.values() if one.name == "edit" else [one]
    for parameter, (name, field) in fields.items():
        is_repeated = get_origin(field.annotation) is tuple
        kinds = (field.annotation, *get_args(field.annotation))
        choices = [choice for kind in kinds if get_origin(kind) is Literal for choice in get_args(kind)]
        description, is_switch = ENTRY_HELP.get(name, field.description), bool in kinds
        option = typer.Option(
            f"{flag_of(name)}/{flag_of(f'no_{name}')}" if is_switch else flag_of(name),
            metavar="'NAME KEY=VALUE...'" if name in ENTRY_HELP else "|".join(choices) or "TEXT",
            help=f"{description} May be repeated." if is_repeated else description,
            rich_help_panel=MAPPING_SECTION,
            show_default=False,
        )
        annotation: Any = Annotated[(list[str] if is_repeated else bool if is_switch else str) | None, option]
        parameters.append(template.replace(name=parameter, annotation=annotation, default=None))
    return declared(run, command, parameters)


@dataclass(kw_only=True)
class _Edit:
    """The options with which `set` and `try` change a mapping."""

    settings: dict[str, Any]
    replaces: Replace = False
    unset: Unset = None
    since: Since = None
    replace_undated: ReplaceUndated = False
    dropped: Dropped = None
    toml: TomlFile = None

    def prepare(self, topic: str, dates: Dates) -> Callable[[Plan], None]:
        """Return what the options do. Whatever needs no saved mapping is checked now."""
        given = {"since": dates.since, "unset": self.unset, "drop_field": self.dropped}
        merging = [name for name, one in given.items() if one]
        if self.toml and (flags := [*sorted(self.settings), *merging]):
            raise USAGE_ERROR(f"give either --toml or {flag_of(flags[0])}")
        if self.replaces and merging:
            raise USAGE_ERROR(f"give either --replace or {flag_of(merging[0])}")
        settings = dict(map(_default_of, self.unset or ())) | self.settings
        undatable = {name: one for name, one in settings.items() if name not in ENTRY_HELP}
        if dates.since and undatable:
            raise USAGE_ERROR(
                f"{flag_of(min(undatable))} can't have a date: --since applies only to --field and --sensor, "
                "so give the other settings in a command of their own"
            )
        if dates.since and not (settings or self.dropped):
            raise USAGE_ERROR("--since needs a --field or a --sensor to which it applies")
        settings |= {name: list(map(dates.entry, settings[name])) for name in ENTRY_HELP if name in settings}
        if self.toml or self.replaces:
            mappings = read_toml(self.toml) if self.toml else [TopicMapping.parse({"topic": topic, **settings})]
            return lambda plan: plan.replace(mappings)
        TopicMapping.parse({"topic": topic, **undatable})
        drops = [dates.entry(parse_entry("drop_field", text, may_be_bare=True)) for text in self.dropped or ()]
        return lambda plan: plan.merge(topic, settings, drops, replace_undated=self.replace_undated)


def _default_of(option: str) -> tuple[str, Any]:
    name, known = option.lstrip("-").replace("-", "_"), TopicMapping.model_fields
    if name not in known.keys() - {"topic", *ENTRY_HELP}:
        hint = "give a setting such as time-zone. For a field, use --field 'NAME KEY=' or --drop-field NAME"
        raise ConfigError(f"--unset: {option!r} is not a setting that can be unset", hint=hint)
    return name, known[name].default


def _list(
    *,
    as_toml: Annotated[bool, typer.Option("--toml", help="Print the file that `set --toml` reads.")] = False,
    as_json: AsJson = False,
    shipped: Annotated[bool, typer.Option("--shipped", help="List Tidegate's own mappings for common hubs.")] = False,
    core: OptionalCore = None,
    login: LoginOptions,
) -> None:
    if as_toml and as_json:
        raise USAGE_ERROR("give either --toml or --json")
    mappings = list(shipped_mappings()) if shipped else _ask(*required_cluster(core, login), MappingRegistry.mappings)
    if as_json:
        typer.echo(json.dumps({"mappings": [mapping.to_dict() for mapping in mappings]}))
    elif as_toml:
        typer.echo(to_toml(mappings), nl=False)
    elif mappings:
        plan = Plan(mappings)
        rows = [(one.topic, as_options(one, [] if shipped else plan.inherited(one.topic))) for one in mappings]
        typer.echo(table(("topic filter", "settings"), rows))
    else:
        say("the gateway has no mappings; `tidegate mapping try --topic FILTER` shows how events are read without one")


def _set(
    ctx: typer.Context,
    topic: Annotated[
        str | None, typer.Argument(metavar="[FILTER]", help="The MQTT topic filter.", show_default=False)
    ] = None,
    *,
    edit: _Edit,
    yes: Yes = False,
    as_json: AsJson = False,
    core: Core,
    login: LoginOptions,
) -> None:
    if (topic is None) == (edit.toml is None):
        raise USAGE_ERROR("give either a topic filter or --toml FILE")
    dates = Dates(edit.since, replace_undated=edit.replace_undated)
    try:
        _show_changes(_save(core, login, edit.prepare(topic or "", dates), dates, yes=yes), core, as_json=as_json)
    except NoRateError as error:
        command = f"tidegate mapping set {shlex.join(_with_rates(ctx.obj, error.rates, dates))}"
        command = as_root(command) if "SUDO_USER" in os.environ else command
        error.hint += "" if edit.toml else f". With the right rate, run:\n  {printable(command)}"
        raise


def _with_rates(words: Sequence[str], rates: dict[object, str], dates: Dates) -> Iterator[str]:
    """Yield a command's arguments, with a rate in each `--field` that lacks one."""
    for before, word in pairwise(["", *words]):
        is_field = before == "--field" or word.startswith("--field=")
        entry = dates.entry(parse_entry("fields", word.removeprefix("--field="))) if is_field else {}
        rate = rates.get(tuple(map(entry.get, FIELD_SCOPE)))
        yield re.sub(r"\smax_rate=\S*", "", word) + f" max_rate={rate}" if rate else word


def _remove(
    topic: Annotated[str, typer.Argument(metavar="FILTER", help="The mapping's topic filter.", show_default=False)],
    *,
    yes: Yes = False,
    as_json: AsJson = False,
    core: Core,
    login: LoginOptions,
) -> None:
    changes = _save(core, login, lambda plan: plan.remove(topic), Dates(), yes=yes)
    _show_changes(changes, core, as_json=as_json)


def _name(
    name: Name,
    *,
    site: Site,
    topic: Topic,
    source: Source = None,
    device: Device = None,
    since: Since = None,
    replace_undated: ReplaceUndated = False,
    yes: Yes = False,
    as_json: AsJson = False,
    core: Core,
    login: LoginOptions,
) -> None:
    dates = Dates(since, replace_undated=replace_undated)
    entry = dates.entry({"name": name, "site": site, "topic": topic, "device": device, "source": source})
    (sensor,) = TopicMapping.parse({"topic": topic, "sensors": [entry]}).sensors
    changes = _save(
        core, login, lambda plan: plan.name(sensor, replace_undated=replace_undated), dates, sensor, yes=yes
    )
    mappings = _ask(core, login, MappingRegistry.mappings)
    named = {one: one.topic or m.topic for m in mappings for one in m.sensors if (one.name, one.site) == (name, site)}
    if sensor not in named:
        raise RefusedError("another command changed the mapping at the same time", hint="run this command again")
    for other in named:
        if other.selector != sensor.selector:
            say(printable(f"note: the sensor shares its name and history with {name_option(other)}"))
    _show_changes(changes, core, as_json=as_json, site=site, topics=list(dict.fromkeys(named.values())))


def _unname(
    name: Name,
    *,
    site: Site,
    topic: OptionalTopic = None,
    source: Source = None,
    device: Device = None,
    since: Annotated[
        str | None, typer.Option("--since", metavar="TIME", help="Remove only the entry that starts at this time.")
    ] = None,
    yes: Yes = False,
    as_json: AsJson = False,
    core: Core,
    login: LoginOptions,
) -> None:
    selector, dates = (site, topic, device, source), Dates(since)
    changes = _save(core, login, lambda plan: plan.unname(name, selector, dates.since), dates, yes=yes)
    _show_changes(changes, core, as_json=as_json, site=site)


def _save(
    core: str,
    login: LoginOptions,
    edit: Callable[[Plan], None],
    dates: Dates,
    named: NamedSensor | None = None,
    *,
    yes: bool,
) -> list[Change]:
    """Check and save a change. Unless the operator may have to be asked, it is saved first, so that `now` is true."""

    async def try_out(registry: MappingRegistry) -> tuple[bool, str | None]:
        plan = await registry.plan(edit)
        if (past := with_dated_entries(plan)) == plan.after:
            return False, None
        return True, await review(registry, plan, dates.now_ms, named, past)

    async def save(registry: MappingRegistry) -> list[Change]:
        plan = await registry.change(edit)
        if not is_reviewed:
            await review(registry, plan, dates.now_ms, named)
        return plan.changes()

    show_notices(dates.notices)
    is_reviewed, change_of_past = _ask(core, login, try_out) if sys.stdin.isatty() and not yes else (False, None)
    if change_of_past:
        confirm([change_of_past, *_ABOUT_THE_PAST], "Change the past?", yes=False)
    return _ask(core, login, save)


def _show_changes(
    changes: Sequence[Change], core: str, *, as_json: bool, site: str = "", topics: Sequence[str] = ()
) -> None:
    """`site` and `topics` select the events to remap. By default, those are all events of the changed mappings."""
    if as_json:
        rows = [
            {
                "topic": one.topic,
                "before": one.before and one.before.to_dict(),
                "after": one.after and one.after.to_dict(),
            }
            for one in changes
        ]
        typer.echo(json.dumps({"changes": rows}))
        return
    changed = [change for change in changes if change.is_written]
    kept = {sensor for change in changes if change.after for sensor in change.after.sensors}
    for change in changes:
        outcome = "unchanged" if change not in changed else "removed" if change.after is None else "saved"
        earlier = " ".join(options_of(change.before).values()) if change.before and not change.after else ""
        say(printable(f"{change.topic}: {outcome}" + (f"; it was {earlier}" if earlier else "")))
        for line in differences(change.before, change.after, kept) if change.before else ():
            say(printable(f"  {line}"))
    if changed:
        topics = topics or [change.topic for change in changed]
        can_name = len(topics) <= _NAMED_FILTERS_MAX and all(topic.isprintable() for topic in topics)
        only = [word for topic in topics for word in ("--topic", topic)] if can_name else []
        only += ["--site", site] if site and site.isprintable() else []
        say("to apply the mappings to the values that PostgreSQL already has, run this with each sink's settings:")
        say(f"  {remap_command(core.split(','))} {shlex.join(only)}".rstrip())


def _try(
    payload: Annotated[
        str | None,
        typer.Argument(metavar="[PAYLOAD]", help="The payload, or - for standard input.", show_default=False),
    ] = None,
    *,
    file: Annotated[Path | None, typer.Option("--file", metavar="FILE", help="A file with the payload.")] = None,
    topic: Annotated[
        str | None, typer.Option(metavar="FILTER", help="Read the latest events of these topics.", show_default=False)
    ] = None,
    streams: Annotated[
        list[str] | None,
        typer.Option("--stream", metavar="NAME", help="Search only this stream for them; may be repeated."),
    ] = None,
    count: Annotated[int, typer.Option(min=1, max=_EVENTS_MAX, help="How many of the latest events to read.")] = 3,
    site: Annotated[
        str | None,
        typer.Option("--site", metavar="NAME", help="Read only this site's events, or the payload as if from it."),
    ] = None,
    edit: _Edit,
    as_json: AsJson = False,
    core: OptionalCore = None,
    login: LoginOptions,
) -> None:
    content = _payload(payload, file, has_topic=topic is not None)
    dates = Dates(edit.since, replace_undated=edit.replace_undated)
    change = None if edit == _Edit(settings={}) else edit.prepare(topic or "#", dates)
    show_notices(dates.notices)
    events = [] if content is None else [event_of(content, topic or "", site or "")]
    evidence = Evidence(events, None, TopicMappings(), dates.now_ms, is_trial=True)

    async def ask_gateway(registry: MappingRegistry) -> Evidence:
        found = events or await latest_events(registry.admin, topic or "", streams or (), count, site)
        saved = TopicMappings(await registry.mappings())
        return evidence._replace(events=found, saved=saved, sites=await known_sites(registry.admin))

    if topic is not None:
        evidence = _ask_if_possible(core, login, ask_gateway, has_payload=bool(events)) or evidence
    elif edit.toml:
        raise USAGE_ERROR("--toml needs --topic, which chooses the mapping")
    plan = Plan(evidence.saved)
    if change is not None:
        change(plan)
    previews = preview(evidence.events, mappings := plan.after)
    warnings = warnings_about(previews)
    for mapping in dict.fromkeys(layer for one in previews if one.event.mapping for layer in one.event.mapping.layers):
        warnings += shortened(misfits(mapping, mappings, evidence))
        lacking = [NoRateError(mapping, [one], previews) for one in rateless(mapping, mappings)]
        warnings += shortened([f"{one}; {one.hint}" for one in lacking])
    typer.echo(json_report(previews, warnings) if as_json else text_report(previews))
    for warning in () if as_json else warnings:
        say(printable(f"warning: {warning}"))
    if not as_json and any(problem.needs_attention for one in previews for problem in one.found.problems):
        say("some readings are missing; try the mapping settings that `tidegate mapping try -h` lists")


def _payload(argument: str | None, file: Path | None, *, has_topic: bool) -> bytes | None:
    """Return the payload, or None if the latest events are meant. A payload that is too large is reported later."""
    if file is not None and argument is not None:
        raise USAGE_ERROR("give either a payload or --file")
    if file is not None:
        try:
            with file.open("rb") as opened:
                return opened.read(PAYLOAD_BYTES_MAX + 1)
        except OSError as error:
            raise ConfigError(f"--file: {file} can't be read: {error.strerror}") from error
    if argument is not None and argument != "-":
        return argument.encode(errors="surrogateescape")
    if argument is None and has_topic:
        return None
    content = b"" if argument is None and sys.stdin.isatty() else sys.stdin.buffer.read(PAYLOAD_BYTES_MAX + 1)
    if argument is None and not content:
        raise USAGE_ERROR("give a payload, --file FILE or --topic FILTER")
    return content


def _ask_if_possible(
    core: str | None, login: LoginOptions, ask: Callable[[MappingRegistry], Awaitable[Evidence]], *, has_payload: bool
) -> Evidence | None:
    """A payload can be tried without a gateway, unless the operator has given its address."""
    try:
        found, login = find_cluster(core, login)
        if found is not None:
            return _ask(found, login, ask)
    except UnreachableError as error:
        if core is not None or not has_payload:
            raise
        say(f"warning: the saved mappings are not applied: {printable(str(error))}")
    if not has_payload:
        raise USAGE_ERROR("the latest events need '--core' or a current context; or give a payload, or - for stdin")
    return None


def _ask[T](core: str, login: LoginOptions, ask: Callable[[MappingRegistry], Awaitable[T]]) -> T:
    async def with_registry(admin: KafkaAdmin) -> T:
        registry = MappingRegistry(admin)
        try:
            return await ask(registry)
        finally:
            show_notices(registry.notices)

    return ask_core(core, login, with_registry)
