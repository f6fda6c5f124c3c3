"""Implements `tidegate mapping`, which says how the payloads of some topics are turned into values."""

# ruff: noqa: PLC0415 # `tidegate --help` must not load a Kafka client
from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, TypeVar, get_args, get_origin

import typer

from tidegate_admin.contexts.login import LoginOptions
from tidegate_cli.commands import framework
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.framework import MAPPING_SECTION, command_group
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable, table
from tidegate_cli.commands.tls_options import Command, Core, ask_core, declared, find_cluster, parameters_of, with_login
from tidegate_wire.errors import ConfigError, UnreachableError

if TYPE_CHECKING:
    from tidegate.event import Event
    from tidegate.kafka_admin import KafkaAdmin
    from tidegate.mappings import TopicMapping
    from tidegate_admin.mappings.changes import Change, MappingRegistry

T = TypeVar("T")

HELP = """\b
Examples:
  tidegate mapping try --topic 'plant/+/data'
  tidegate mapping set 'plant/+/data' --records '$.items[*]' --name tag --value reading
  tidegate mapping list

Tidegate reads the values in most payloads without settings. For the others, a mapping says where the records are, and
their device, name, time, unit and quality. The sinks, the monitor and the SDK all apply the gateway's mappings.
"""

LIST_HELP = """\b
Examples:
  tidegate mapping list
  tidegate mapping list --toml > mappings.toml

List the gateway's mappings. If several filters match a topic, the most specific one applies.
"""

SET_HELP = """\b
Examples:
  tidegate mapping set 'plant/+/data' --records '$.items[*]' --name tag --value reading
  tidegate mapping set 'application/+/device/+/event/up' --device '$topic[3]' --keep 'object.*'
  tidegate mapping set --toml mappings.toml

Save a mapping. It replaces the whole mapping with the same filter. Everyone who may read events gets the right to read
the mappings. Check it first with `tidegate mapping try`, which takes the same settings.
"""

REMOVE_HELP = """\b
Examples:
  tidegate mapping remove 'plant/+/data'

Remove the mapping with exactly this filter.
"""

TRY_HELP = """\b
Examples:
  tidegate mapping try '{"temperature": 21.5}'
  tidegate mapping try --file payload.json --records '$.items[*]' --name tag --value reading
  tidegate mapping try --topic 'plant/+/data'

Show the values that are read from a payload, or from the latest events whose topics match --topic. Nothing is saved.

The saved mappings apply, unless you give the settings of another one. A payload needs no gateway. With a payload,
--topic is the topic that it was published to.
"""

_EVENTS_MAX: Final = 1_000
_NAMED_FILTERS_MAX: Final = 5

OptionalCore = Annotated[str | None, get_args(Core)[1]]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
TomlFile = Annotated[
    Path | None,
    typer.Option("--toml", metavar="FILE", help="A file of [[mapping]] tables, in place of the mapping settings."),
]


def make_app() -> typer.Typer:
    """Build the `tidegate mapping` command group."""
    app = command_group(HELP)
    app.command("try", help=TRY_HELP, short_help="Show how payloads are read.", cls=_built_on_use(_try))(lambda: None)
    app.command("set", help=SET_HELP, short_help="Save a mapping.", cls=_built_on_use(_set))(lambda: None)
    app.command("list", help=LIST_HELP, short_help="List the mappings.")(with_login(_list))
    app.command("remove", help=REMOVE_HELP, short_help="Remove a mapping.")(with_login(_remove))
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

    return BuiltOnUse


def _with_settings(command: Command) -> Command:
    """Replace a command's keyword parameter `settings` with an option for each setting of a mapping."""
    from tidegate.mappings import TopicMapping

    fields = {f"setting_{name}": (name, field) for name, field in TopicMapping.model_fields.items() if name != "topic"}

    def run(**arguments: Any) -> None:
        given = {name: arguments.pop(parameter) for parameter, (name, _) in fields.items()}
        command(**arguments, settings={name: value for name, value in given.items() if value not in (None, [])})

    parameters = parameters_of(command)
    template = parameters.pop("settings")
    for parameter, (name, field) in fields.items():
        is_repeated = get_origin(field.annotation) is tuple
        kinds = (field.annotation, *get_args(field.annotation))
        choices = [choice for kind in kinds if get_origin(kind) is Literal for choice in get_args(kind)]
        option = typer.Option(
            _flag(name),
            metavar="|".join(choices) or "TEXT",
            help=f"{field.description} May be repeated." if is_repeated else field.description,
            rich_help_panel=MAPPING_SECTION,
            show_default=False,
        )
        annotation: Any = Annotated[(list[str] if is_repeated else str) | None, option]
        parameters[parameter] = template.replace(name=parameter, annotation=annotation, default=None)
    return declared(run, command, parameters.values())


def _flag(setting: str) -> str:
    return f"--{setting.replace('_', '-')}"


def _as_options(mapping: TopicMapping) -> str:
    """The settings as they are typed after `tidegate mapping set FILTER`."""
    words = [
        word
        for name, given in mapping.to_dict().items()
        if name != "topic"
        for value in (given if isinstance(given, list) else [given])
        for word in (_flag(name), value)
    ]
    return " ".join(f'"{word}"' if _is_plain_constant(word) else shlex.quote(word) for word in words)


def _is_plain_constant(word: str) -> bool:
    """Whether double quotes keep a word with single quotes as it is, which reads better than `shlex.quote`."""
    return "'" in word and not set(word) & set('"$`\\!')


def _given_mappings(topic: str | None, settings: dict[str, Any], toml: Path | None) -> list[TopicMapping]:
    from tidegate.mappings import TopicMapping
    from tidegate_admin.mappings.toml_file import read_toml

    if toml is not None and settings:
        raise USAGE_ERROR(f"give either --toml or {_flag(min(settings))}")
    if toml is not None:
        return read_toml(toml)
    return [] if topic is None else [TopicMapping.parse({"topic": topic, **settings})]


def _list(
    *,
    as_toml: Annotated[bool, typer.Option("--toml", help="Print the file that `set --toml` reads.")] = False,
    as_json: AsJson = False,
    core: Core,
    login: LoginOptions,
) -> None:
    from tidegate_admin.mappings.toml_file import to_toml

    if as_toml and as_json:
        raise USAGE_ERROR("give either --toml or --json")
    mappings = _ask(core, login, lambda registry: registry.mappings())
    if as_json:
        typer.echo(json.dumps({"mappings": [mapping.to_dict() for mapping in mappings]}))
    elif as_toml:
        typer.echo(to_toml(mappings), nl=False)
    elif mappings:
        typer.echo(table(("topic filter", "settings"), [(one.topic, _as_options(one)) for one in mappings]))
    else:
        say("the gateway has no mappings; `tidegate mapping try --topic FILTER` shows how events are read without one")


def _set(
    topic: Annotated[
        str | None, typer.Argument(metavar="[FILTER]", help="The MQTT topic filter.", show_default=False)
    ] = None,
    *,
    toml: TomlFile = None,
    as_json: AsJson = False,
    settings: dict[str, Any],
    core: Core,
    login: LoginOptions,
) -> None:
    if (topic is None) == (toml is None):
        raise USAGE_ERROR("give either a topic filter or --toml FILE")
    mappings = _given_mappings(topic, settings, toml)
    _show_changes(_ask(core, login, lambda registry: registry.save(mappings)), as_json=as_json)


def _remove(
    topic: Annotated[str, typer.Argument(metavar="FILTER", help="The mapping's topic filter.", show_default=False)],
    *,
    as_json: AsJson = False,
    core: Core,
    login: LoginOptions,
) -> None:
    _show_changes([_ask(core, login, lambda registry: registry.remove(topic))], as_json=as_json)


def _show_changes(changes: Sequence[Change], *, as_json: bool) -> None:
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
    changed = [change for change in changes if change.after is None or change.before != change.after]
    for change in changes:
        outcome = "unchanged" if change not in changed else "removed" if change.after is None else "saved"
        earlier = _as_options(change.before) if change.before is not None and change in changed else ""
        say(printable(f"{change.topic}: {outcome}" + (f"; it was {earlier}" if earlier else "")))
    if changed:
        can_name = len(changed) <= _NAMED_FILTERS_MAX and all(change.topic.isprintable() for change in changed)
        only = [word for change in changed for word in ("--topic", change.topic)] if can_name else []
        say("this applies to new events; to apply it to those in PostgreSQL too, run this with each sink's settings:")
        say(
            f"  sudo tidegate sink postgres remap --config /etc/tidegate/sink-postgres.toml {shlex.join(only)}".rstrip()
        )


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
    toml: TomlFile = None,
    as_json: AsJson = False,
    settings: dict[str, Any],
    core: OptionalCore = None,
    login: LoginOptions,
) -> None:
    from tidegate.mappings import TopicMappings
    from tidegate_admin.mappings.preview import event_of, preview
    from tidegate_cli.mapping_report import json_report, text_report

    if (content := _payload(payload, file, has_topic=topic is not None)) is not None:
        events = [event_of(content, topic or "")]
        mappings = _given_mappings((topic or "#") if settings else None, settings, toml)
        if toml is not None and topic is None:
            raise USAGE_ERROR("--toml needs --topic, which chooses one of its mappings")
        if topic is not None and not mappings:
            mappings = _saved_if_any(core, login)
    else:
        assert topic is not None
        drafts = _given_mappings(topic if settings else None, settings, toml)
        saved, events = _latest(core, login, topic, streams or (), count)
        mappings = [*saved, *drafts]
    previews = preview(events, TopicMappings(mappings))
    typer.echo(json_report(previews) if as_json else text_report(previews))
    if not as_json and any(problem.needs_attention for one in previews for problem in one.problems):
        say("some readings are missing; try the mapping settings that `tidegate mapping try -h` lists")


def _payload(argument: str | None, file: Path | None, *, has_topic: bool) -> bytes | None:
    """Return the payload, or None if the latest events are meant. A payload that is too large is reported later."""
    from tidegate.values import PAYLOAD_BYTES_MAX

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


def _saved_if_any(core: str | None, login: LoginOptions) -> list[TopicMapping]:
    try:
        found, login = find_cluster(core, login)
        return [] if found is None else _ask(found, login, lambda registry: registry.mappings())
    except UnreachableError as error:
        if core is not None:
            raise
        say(f"warning: the saved mappings are not applied: {printable(str(error))}")
        return []


def _latest(
    core: str | None, login: LoginOptions, topic: str, streams: Sequence[str], count: int
) -> tuple[list[TopicMapping], list[Event]]:
    from tidegate_admin.mappings.preview import latest_events

    found, login = find_cluster(core, login)
    if found is None:
        raise USAGE_ERROR("the latest events need '--core' or a current context; or give a payload, or - for stdin")

    async def read(registry: MappingRegistry) -> tuple[list[TopicMapping], list[Event]]:
        events = await latest_events(
            registry.admin, registry.core, registry.login, topic_filter=topic, streams=streams, count=count
        )
        return await registry.mappings(), events

    return _ask(found, login, read)


def _ask(core: str, login: LoginOptions, ask: Callable[[MappingRegistry], Awaitable[T]]) -> T:
    from tidegate_admin.mappings.changes import MappingRegistry

    async def with_registry(admin: KafkaAdmin) -> T:
        registry = MappingRegistry(admin, core, login.resolve())
        try:
            return await ask(registry)
        finally:
            show_notices(registry.notices)

    return ask_core(core, login, with_registry)
