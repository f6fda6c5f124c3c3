"""Describes the public interface of whichever Tidegate is on the import path.

Run as a script with the DSN of an empty database, it prints the description as JSON. It also runs with the code of a
release, so it imports nothing from the tests. Commands and options count only if the help shows them.

A description maps a subject to a set of words. A word with a leading `!` is something that a caller must give. Any
other word is something that a caller may rely on.
"""

import asyncio
import inspect
import json
import re
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path

import psycopg
import typer.main
from pydantic import BaseModel
from typer.testing import CliRunner

PUBLIC_MODULES = {
    "tidegate": None,
    "tidegate.alarms": ("Alarm",),
    "tidegate.errors": None,
    "tidegate.frames": ("to_arrow", "to_pandas"),
    "tidegate.sensors": ("Sensors",),
    "tidegate.values": ("read_values", "unread_numbers", "values_of"),
    "tidegate_wire.records": ("BatchHeader", "iter_batches", "read_records"),
}
"""The modules that the manual names, with the names that it may show. None stands for `__all__`."""

COMPONENTS = {
    **{name: f"tidegate_{name}" for name in ("alarms", "bridge", "core", "edge", "sim")},
    **{f"sink-{name}": f"tidegate_sinks.{name}" for name in ("mqtt", "parquet", "postgres")},
}

_PROTOCOLS = re.compile(r"__(a?(iter|next|enter|exit)|await|call|contains|getitem|len|eq|lt|hash)__")

_COLUMNS = """
    SELECT CASE relkind WHEN 'v' THEN 'view' ELSE 'table' END || ' ' || relname,
           array_agg(attname || ':' || typname)
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid JOIN pg_type t ON t.oid = atttypid
    WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p', 'v', 'm') AND attnum > 0 GROUP BY 1
"""
_FUNCTIONS = """
    SELECT 'function ' || oid::regprocedure, proargnames || ('returns:' || prorettype::regtype)
    FROM pg_proc WHERE pronamespace = 'public'::regnamespace
"""


def python_names():
    found = {}
    for path, names in PUBLIC_MODULES.items():
        module = import_module(path)
        for name in names or module.__all__:
            if hasattr(module, name):
                found |= _python_name(f"python {path}.{name}", getattr(module, name))
    for call, result in _results().items():
        subject = f"python {call} result"
        found[subject] = _python_name(subject, type(result))[subject]
    return found


def _results():
    """The manual shows the attributes of what these functions return, but gives those classes no name."""
    values = import_module("tidegate.values")
    event = import_module("tidegate").Event.of({"celsius": 4})
    return {
        "tidegate.values.values_of": values.values_of(event)[0],
        "tidegate.values.read_values": (read := values.read_values(event)),
        "tidegate.sensors.identify": import_module("tidegate.sensors").Sensors().identify(event, read),
    }


def _python_name(subject, value):
    """A class is one subject, and so are its constructor and each of its methods."""
    if not inspect.isclass(value):
        return {subject: _signature(value) if inspect.isfunction(value) else set()}
    own = [base for base in value.__mro__ if base.__module__.startswith("tidegate")]
    words = {f"is:{base.__name__}" for base in value.__mro__[1:] if issubclass(base, Exception | tuple | str | Mapping)}
    found = {subject: words}
    members = {name for base in own for name in (*vars(base), *get_annotations(base, format=Format.STRING))}
    if any(vars(base).keys() & {"__init__", "_fields"} for base in own):
        found[f"{subject}()"] = _signature(value)
    for base in own:
        if (init := vars(base).get("__init__")) and Path(init.__code__.co_filename).is_file():
            members |= set(re.findall(r"self\.(\w+)(?::.*)? = ", inspect.getsource(init)))
    for name in members | set(filter(_PROTOCOLS.fullmatch, dir(value))):
        member = getattr(value, name, None)
        if name.startswith("_"):
            if _PROTOCOLS.fullmatch(name) and member not in (None, getattr(object, name, None)):
                words.add(f".{name}")
        elif inspect.isfunction(member) or inspect.ismethod(member):
            found[f"{subject}.{name}"] = _signature(member)
        else:
            words.add(f".{name}")
    return found


def _signature(function):
    """`0:name` may be given by position, and `name=` by keyword. `name=1` is a default."""
    words = {"async" if inspect.iscoroutinefunction(function) else "sync"}
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parameters = [one for one in signature.parameters.values() if one.name != "self"]
    for index, one in enumerate(parameters):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            words.add(f"{index}:*" if one.kind is one.VAR_POSITIONAL else "**")
            if unpacked := re.fullmatch(r"Unpack\[(\w+)\]", str(one.annotation)):
                options = getattr(inspect.getmodule(function), unpacked[1])
                words |= {f"{name}=" for name in get_annotations(options, format=Format.STRING)}
            continue
        if one.kind is not one.KEYWORD_ONLY:
            words.add(f"{index}:{one.name}")
        if one.kind is not one.POSITIONAL_ONLY:
            words.add(f"{one.name}=")
        if one.default is one.empty:
            words.add(f"!{one.name}")
        elif type(one.default) in (bool, int, float, str):
            words.add(f"{one.name}={one.default!r}".replace(" ", "_"))
    return words


def _app(completed=()):
    return import_module("tidegate_cli.commands").make_app(completed=completed)


def _components():
    return {name: import_module(f"{package}.settings") for name, package in COMPONENTS.items()}


def commands():
    return dict(_command(typer.Context(typer.main.get_command(_app(COMPONENTS)), info_name="tidegate")))


def _command(context):
    """`--flag=` takes a value, `--flag*` may be repeated, and a number is an argument's position."""
    command = context.command
    words, arguments = set(), [one for one in command.params if one.param_type_name == "argument"]
    for one in (one for one in command.params if not one.hidden):
        if one in arguments:
            names = [str(arguments.index(one))]
        else:
            names = [flag + ("" if one.is_flag else "=") for flag in (*one.opts, *one.secondary_opts)]
        variables = [one.envvar] if isinstance(one.envvar, str) else one.envvar or ()
        words |= {*names, *(f"${variable}" for variable in variables)}
        if one.multiple or one.nargs == -1:
            words |= {f"{name.rstrip('=')}*" for name in names}
        if one.required:
            words.add(f"!{names[0]}")
    path, outer = [], context
    while outer is not None:
        path, outer = [outer.info_name, *path], outer.parent
    yield " ".join(["command", *path]), words
    for name in command.list_commands(context) if hasattr(command, "commands") else ():
        yield from _command(typer.Context(command.commands[name], parent=context, info_name=name))


def settings(only=COMPONENTS):
    found, app = {}, _app()
    for component, module in _components().items():
        if component in only:
            models = [one for name, one in vars(module).items() if name.endswith("Settings")]
            model = max(models, key=lambda one: len(getattr(one, "model_fields", ())))  # the others are its parts
            found |= _table(f"settings {component}", model)
            explained = json.loads(CliRunner().invoke(app, ["config", "explain", component, "--json"]).stdout)
            for one in explained["settings"]:
                if one["variable"] and "renamed_to" not in one:  # 0.6.0 also lists former names
                    found[f"setting {component} {one['name']}"] = {f"${one['variable']}"}
    return found


def _table(subject, model):
    """Describe the keys of a TOML table with their choices, and those of the tables in it."""
    found = {subject: set()}
    for name, field in model.model_fields.items():
        key = field.alias or name
        found[subject] |= {key, f"!{key}"} if field.is_required() else {key}
        for part in _parts_of(field.annotation):
            if typing.get_origin(part) is typing.Literal:
                found[subject] |= {f"{key}={choice}" for choice in typing.get_args(part)}
            elif isinstance(part, type(BaseModel)):
                found |= _table(f"{subject}.{key}", part)
    return found


def _parts_of(annotation):
    yield annotation
    if isinstance(annotation, typing.TypeAliasType):
        yield from _parts_of(annotation.__value__)
    for inner in typing.get_args(annotation):
        yield from _parts_of(inner)


def metrics():
    modules = [import_module(f"tidegate_{name}.metrics") for name in ("alarms", "bridge", "core", "edge", "sinks")]
    shared = vars(import_module("tidegate_runtime.observability.endpoint")).values()
    found = [metric for module in modules for metric in module.METRICS]
    found += [one for one in shared if isinstance(one, type(found[0]))]
    return {f"metric {metric.name}": {f"is:{metric.kind.value}", *metric.labels} for metric in found}


def create_tables(dsn):
    """Give an empty database all that the PostgreSQL sink creates."""

    async def create(schema):
        async with await psycopg.AsyncConnection.connect(dsn, cursor_factory=psycopg.AsyncRawCursor) as connection:
            if hasattr(schema, "script"):
                await connection.execute(schema.script(writer=None, readers=(), deletes_events=False))
            else:
                await schema.create(connection)

    # Up to 0.4.0, the module was not in a subpackage. The tests of the tables' upgrade run those releases too.
    sink = import_module("tidegate_sinks.postgres")
    inner = ".tables" if Path(sink.__file__).with_name("tables").is_dir() else ""
    asyncio.run(create(import_module(f"{sink.__name__}{inner}.schema").Schema("readings")))


def sql(connection):
    rows = [*connection.execute(_COLUMNS), *connection.execute(_FUNCTIONS)]
    return {f"sql {subject}": {word.replace(" ", "_") for word in words} for subject, words in rows}


if __name__ == "__main__":
    create_tables(sys.argv[1])
    with psycopg.connect(sys.argv[1]) as database:
        described = python_names() | commands() | settings() | metrics() | sql(database)
    json.dump({"source": import_module("tidegate").__file__, "interface": described}, sys.stdout, default=sorted)
