"""Completes the settings of an installed sink or alarm service, above all with a login of its own."""

import asyncio
import os
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.user_streams import DEFAULT_STREAM
from tidegate_admin.cluster.access import Rules
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.kafka import copy_properties
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.sink_retention import offer_compact_history, offer_retention
from tidegate_admin.notices import Notice
from tidegate_admin.service_names import installed_services
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.trust.contexts import store
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.option_names import LOGIN_OPTIONS
from tidegate_admin.trust.readers.properties import companion_paths
from tidegate_admin.trust.readers.registry import ReaderRegistry
from tidegate_admin.trust.readers.rights import ALARMS_READER, principal, reader_acls
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.container_volume import lasting_host_name
from tidegate_runtime.files import replace_file
from tidegate_runtime.kafka_client.client_files import read_bytes
from tidegate_wire.errors import ConfigError, TidegateError
from tidegate_wire.internal_streams import streams_of
from tidegate_wire.kafka.acls import Acl, Operation, Permission, ResourceType, parse_pattern
from tidegate_wire.kafka.stream_records import STREAMS_STREAM
from tidegate_wire.uplink.event import EDGES_STREAM
lazy from tidegate_admin.install import sink_database

_PERSONAL_FOLDERS: Final = ("home", "root", "tmp", "var/tmp")
"""Files there disappear with a user or at a reboot, and a service can't see them."""
_ALL_STREAMS: Final = "*"
_DESTINATIONS: Final = {"sink-postgres": ("dsn", "table"), "sink-parquet": ("to",)}
"""The settings that name the destination, for the sinks that keep their offsets there."""
_LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "::1"})


def install_sink(
    sink: Installation,
    given: Mapping[str, str],
    *,
    create_database: bool = False,
    check: Callable[[BaseModel], None] | None = None,
) -> list[Notice]:
    """As `install_reader`. A sink that has no settings on this machine yet copies all streams.

    With `create_database`, a PostgreSQL sink first gets its role and database. They stay if the installation fails.
    `check` gets the new settings before they are saved, and may raise `TidegateError`.
    """
    notices = []
    if not sink.config.exists() and "stream" not in given:
        notices.append(Notice("note", "the sink copies all streams, also later ones; --set stream=NAME limits it"))
        given = {**given, "stream": _ALL_STREAMS}
    if create_database:
        given, created = _with_database(sink, given)
        notices += created
    if check:
        check(_draft(sink, given))
    notices += install_reader(sink, given)
    if sink.component == "sink-postgres":
        notices += offer_retention(sink, given) + offer_compact_history(sink, given)
    return notices


def _draft(sink: Installation, given: Mapping[str, str]) -> BaseModel:
    """Return the settings that an installation would save, but for the cluster, which is chosen later."""
    return sink.parse(sink.settings_with({**given, **_cluster("localhost:9092")}, {}))


def _with_database(sink: Installation, given: Mapping[str, str]) -> tuple[dict[str, str], list[Notice]]:
    values, before = dict(given), read_toml(sink.config).values if sink.config.exists() else {}
    if not values.get("dsn", before.get("dsn")):
        values["dsn"] = sink_database.default_dsn(sink)
    settings = dict(_draft(sink, values))  # invalid settings must create nothing
    _check_destination(sink, settings)
    further, notices = sink_database.provide_database(sink, settings)
    return values | further, notices


def install_reader(service: Installation, given: Mapping[str, str], replacement: str | None = None) -> list[Notice]:
    """Write a service's settings and unit. Without a login, it gets one as a reader of the current context's cluster.

    `replacement` is a valid text that replaces the installed settings file.

    Raises:
        TidegateError, OSError: nothing was installed.
    """
    settings_with = partial(service.settings_with, defaults={}, replacement=replacement)
    with Rollback() as rollback:
        values, notices = _with_copies(service, given, rollback), []
        is_kept = replacement is None and service.config.exists()
        before = read_toml(service.config).values if is_kept else tomllib.loads(replacement or "")
        chosen = {name: value for name, value in {**before, **values}.items() if value != ""}
        if context := _context_for(service, chosen):
            settings = dict(service.parse(settings_with(values | _cluster(context.core))))
            _check_destination(service, settings)  # before a reader is added
            login = LoginOptions(context.completed({}))
            if login.given and login.resolve().protocol != "PLAINTEXT":
                notices += asyncio.run(_provide_login(service, settings, context, login))
                values |= {"core": "", "client_properties": str(_own_login(service))}
            else:
                values |= _cluster(context.core)
        text = settings_with(values)
        _check_destination(service, dict(service.parse(text)))
        rollback.install(service, text)
    return notices


def _check_destination(service: Installation, settings: Mapping[str, Any]) -> None:
    """Refuse a second service for the same streams and destination. The two would move each other's offsets."""
    keys = _DESTINATIONS.get(service.component, ())
    for name in installed_services(service.root):
        other: dict[str, Any] = {}
        if keys and name.component == service.component and name != service.name:
            with suppress(ConfigError):  # then that service does not run
                other = dict(replace(service, instance=name.instance).settings())
        if not other or any(other[key] != settings[key] for key in keys):
            continue
        own, others = (set(one["stream"] or [_ALL_STREAMS]) for one in (settings, other))
        is_standby = settings["group"] and settings["group"] == other["group"]
        if (own & others or _ALL_STREAMS in own | others) and not is_standby:
            raise ConfigError(
                f"tidegate-{name} already copies these streams to this destination; nothing was installed",
                hint=f"choose another destination with --set {keys[-1]}=...",
            )


def _cluster(core: str) -> dict[str, str]:
    return {"core": core, "client_properties": ""}


def _own_login(service: Installation) -> Path:
    return service.config.with_suffix(".properties")


def _with_copies(service: Installation, given: Mapping[str, str], rollback: Rollback) -> dict[str, str]:
    """Copy the files that the settings name in a home or temporary folder to /etc/tidegate/COMPONENT/."""
    values, folder = dict(given), service.config.with_suffix("")
    for name, value in given.items():
        source = Path(value)
        is_personal = any(source.is_relative_to(service.root / top) for top in _PERSONAL_FOLDERS)
        if not is_personal or not source.is_file() or name not in service.model.model_fields:
            continue
        if name == "client_properties":
            copy_properties(source, copy := folder / "client.properties", rollback)
        else:
            rollback.protect(copy := folder.with_name(f"{service.name}.{name}"))
            content = read_bytes(source)
            is_public = b"-BEGIN CERTIFICATE-" in content and b"PRIVATE KEY" not in content
            copy.parent.mkdir(parents=True, exist_ok=True)
            replace_file(copy, content, mode=0o644 if is_public else 0o600)
        values[name] = str(copy)
    return values


def _context_for(service: Installation, chosen: Mapping[str, Any]) -> store.Context | None:
    """Return the context that the service is to read from, or None if its settings name another cluster or login."""
    login = {name: chosen[name] for name in LOGIN_OPTIONS if name in chosen}
    if login and login != {"client_properties": str(_own_login(service))}:
        return None
    context = store.find()
    if context is None or context.name == store.DEV:
        return None
    core = chosen.get("core", ())
    try:
        addresses = Address.parse_list(core if isinstance(core, str) else ",".join(map(str, core))) if core else []
    except AddressError, TypeError:  # the check of the settings reports it
        return None
    known = Address.parse_list(context.core)
    is_server = ServerLayout(service.root).has_service("core") and context.source == store.ContextFile.of_machine().path
    is_covered = all(
        context.covers(str(one)) or (is_server and one.host in _LOOPBACK and one.port == known[0].port)
        for one in addresses
    )
    return context if is_covered else None


def _reader_name(service: Installation) -> str:
    """A service on another machine has another name, because a new password would lock out the first."""
    name = ALARMS_READER if service.component == "alarms" else str(service.name)
    if ServerLayout(service.root).record.exists():
        return name
    return f"{name}.{re.sub(r'[^A-Za-z0-9._]', '_', lasting_host_name('reader'))}"[:64]


async def _provide_login(
    service: Installation, settings: Mapping[str, Any], context: store.Context, options: LoginOptions
) -> list[Notice]:
    """Add the reader, or extend its rights to the service's streams. It keeps a password that this machine has."""
    name, file, operator = _reader_name(service), _own_login(service), options.resolve()
    groups = [settings["group"]] if settings.get("group") else []
    acls = _rights(
        name, settings["stream"] or [DEFAULT_STREAM], groups, completeness=service.component == "sink-postgres"
    )
    noun = "sink"
    if service.component == "sink-postgres":
        acls += reader_acls(name, streams_of("erasures", "read"), [], completeness=False)[:1]
    if service.component == "alarms":
        noun, acls = "service", list(dict.fromkeys([*acls, *Rules("alarms").acls(name)]))
    file.parent.mkdir(parents=True, exist_ok=True)
    try:
        async with KafkaAdmin(context.core, login=operator) as admin:
            if _ALL_STREAMS in (settings["stream"] or ()) and not await admin.is_built_in_core():
                acls += reader_acls(name, [STREAMS_STREAM], [], completeness=False)[:1]  # the owners of topics
            ca_dirs = [context.ca_dir] if context.ca_dir else []
            registry = ReaderRegistry(admin, operator, core=context.core, ca_dirs=ca_dirs)
            is_known = name in {reader.name for reader in await registry.readers()}
            written = await registry.add(name, acls, file, renew=not (is_known and file.exists()), is_here=True)
    except TidegateError as error:
        error.args = (f"the {noun}'s login could not be created in the context {context.name}: {error}",)
        error.hint = "; ".join(
            filter(None, [error.hint, f"--set client_properties=FILE gives the {noun} another login"])
        )
        raise
    for path in written:  # they belong to the service, and not to the user who called sudo
        os.chown(path, os.geteuid(), os.getegid())
    _trust_as_the_server(ServerLayout(service.root).authorities, file)
    made = [Notice("note", f"the {noun} logs in as the reader {name}, with {file}")] if written else []
    return [*registry.notices, *made]


def _rights(name: str, streams: Sequence[str], groups: Sequence[str], *, completeness: bool) -> list[Acl]:
    """To tell the users' streams from other topics, a sink needs the edges' reports and the topics' settings."""
    if _ALL_STREAMS not in streams:
        return reader_acls(name, streams, groups, completeness=completeness, all_sites=True)
    acls = reader_acls(name, [*streams, EDGES_STREAM], groups, completeness=completeness, all_sites=True)
    topics = parse_pattern(_ALL_STREAMS)
    acls.append(Acl(ResourceType.TOPIC, *topics, principal(name), "*", Operation.DESCRIBE_CONFIGS, Permission.ALLOW))
    return list(dict.fromkeys(acls))


def _trust_as_the_server(authorities: Path, file: Path) -> None:
    """Use the server's own file of CAs instead of a copy, so that the service also learns of a new CA."""
    copy = companion_paths(file)[0]
    if (
        authorities.exists()
        and copy.exists()
        and set(copy.read_bytes().split()) == set(authorities.read_bytes().split())
    ):
        replace_file(file, file.read_bytes().replace(bytes(copy), bytes(authorities)), mode=0o600)
        copy.unlink()
