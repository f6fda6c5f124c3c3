"""Installs the alarm service, with the rules of an operator's file and the destinations of --notify."""

import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from tidegate_admin.fleet.desired.publishing import publish_folder
from tidegate_admin.install.alarm_destinations import given_in, tables_in, with_given
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.sink import install_reader
from tidegate_admin.notices import Notice
from tidegate_admin.settings.loading import SettingsError, load_settings, parse_toml, read_toml
from tidegate_admin.trust.contexts import store
from tidegate_admin.trust.contexts.option_names import FILE_OPTIONS, LOGIN_OPTIONS
from tidegate_admin.units import number_of
from tidegate_runtime.files import STDIN, read_text
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError

_KEPT: Final = ("core", "metrics_listen", "ready_file", "log_level", "log_format")
"""These settings, like the login, belong to the machine. So a new file of rules need not repeat them."""
_ANY_CLUSTER: Final = {"core": "localhost:9092"}
"""Completes settings that are checked before the cluster is chosen."""


type RuleCheck = Callable[[Sequence[Any], object, Mapping[str, Any]], list[Notice]]
"""Gets the new rules, the installed tables, and the settings that say where events are. It may refuse the rules."""


def install(
    service: Installation,
    file: Path | None,
    given: Mapping[str, str],
    *,
    notify: Sequence[str] = (),
    check: RuleCheck | None = None,
) -> list[Notice]:
    """Write the service's settings and unit. Without a file, the installed rules stay. The file may be a pipe.

    The URLs in `notify` replace those that it gave before, which otherwise stay. One empty URL only removes them.
    An unattended caller gives no `check`, because a refusal would leave the gateway without alarms.

    Raises:
        TidegateError, OSError: the installed settings have not changed.
    """
    before = read_toml(service.config).values if service.config.exists() else {}
    text, installed = None, read_text(service.config) if service.config.exists() else ""
    if file is not None:
        own = tomllib.loads(text := _read_rules(service, file))
        kept = {*_KEPT, *(LOGIN_OPTIONS if own.keys().isdisjoint(LOGIN_OPTIONS) else ())} - own.keys()
        text = with_values(text, {name: value for name, value in before.items() if name in kept})
        given = {name: str(Path(own[name]).absolute()) for name in FILE_OPTIONS if name in own} | dict(given)
    if notify:
        text = with_given(installed if text is None else text, destinations(service, notify))
    elif text is not None and not given_in(text):  # an edited copy of the installed file has them already
        text = with_given(text, given_in(installed))
    notices = []
    if check:
        drafted = service.settings_with({**given, **_ANY_CLUSTER, "client_properties": ""}, {}, replacement=text)
        values = {**(before if text is None else tomllib.loads(text)), **given}
        source = {name: values[name] for name in ("core", "stream", *LOGIN_OPTIONS) if values.get(name)}
        notices += check(dict(service.parse(drafted))["alarm"], before.get("alarm"), source)
    notices += install_reader(service, given, text)
    settings = dict(service.settings())
    if any(rule.labels for rule in settings["alarm"]) and (context := store.find()) and context.ca_dir:
        notices += publish_folder(context.ca_dir)  # versions up to 0.3.0 kept the labels only in the folder
    counts = f"{number_of(len(settings['alarm']), 'rules')} and {number_of(len(settings['notify']), 'destinations')}"
    if from_option := given_in(text := read_text(service.config)):
        counts += f" ({len(from_option)} from --notify)"
    notices.append(Notice("note", f"{service.config} has {counts}"))
    urls = [one["url"] for one in tables_in(text)]
    if removed := sum(one.get("url") not in urls for one in tables_in(installed)):
        notices.append(Notice("note", f"removed {number_of(removed, 'destinations')} of the earlier settings"))
    if not urls:
        remedy = f"add one with `{service.name.install_command} --notify URL`"
        notices.append(Notice("warning", f"nobody is notified of alarms, because there is no destination; {remedy}"))
    elif not settings["alarm"]:
        scope = "the service sends what `tidegate status` finds, such as an offline site"
        notices.append(Notice("note", f"{scope}; for rules on values, see `tidegate manual data/alarms`"))
    return notices


def _read_rules(service: Installation, file: Path) -> str:
    """Read the file once, and check it. An error names a line of this file, and not of the installed one."""
    text, name = read_text(file), "stdin" if file == STDIN else str(file)
    if not text.strip() and not file.is_file():  # a failed pipe must not remove all rules
        raise ConfigError(f"{name} is empty; nothing was installed", hint="pipe the file of rules into the command")
    rules = parse_toml(text.encode(), Path(name))
    flags = {} if "core" in rules.values else _ANY_CLUSTER
    load_settings(service.model, component=service.component, flags=flags, environment={}, file=rules)
    return text


def destinations(service: Installation, urls: Sequence[str]) -> list[dict[str, str]]:
    """Check the URLs, and return a table for each. A `ConfigError` leaves out the URL, which may have a password."""
    tables = [{"url": url} for url in dict.fromkeys(map(str.strip, urls)) if url]
    for number, table in enumerate(tables, 1):
        flags = {**_ANY_CLUSTER, "notify": [table]}
        try:
            load_settings(service.model, component=service.component, flags=flags, environment={}, file=None)
        except SettingsError as error:
            which = f"URL {number}" if tables[1:] else "the URL"
            place = f"{which} for alarms (--notify) can't be used"
            mistakes = [
                replace(mistake, place=place) if mistake.keys == ("notify", 0, "url") else mistake
                for mistake in error.mistakes
            ]
            raise SettingsError(mistakes, hint="see `tidegate manual data/notifications`") from error
    return tables
