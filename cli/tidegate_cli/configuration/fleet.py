"""A fleet's wanted settings: the file that says them, what each site has, and what differs. Nothing is sent here."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from tidegate_cli.configuration.loading import ConfigFile
from tidegate_runtime.address import hide_password
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import Command, Outcome, Status
from tidegate_wire.uplink.desired_config import SETTINGS_HANDLER, VERSION_MAX, Document, as_text, check_values
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.topics import is_edge_id


@dataclass(frozen=True, slots=True)
class _Layer:
    patterns: Sequence[str]
    document: Document

    def has(self, site: str) -> bool:
        return any(fnmatchcase(site, pattern) for pattern in self.patterns)


class FleetFile:
    """`[all]`, then each `[groups.NAME]` in the file's order, then `[sites.NAME]`: the last word on a setting counts.

    Args:
        file: What was read.
        mistake_in: What is wrong with a setting's name and value; empty: nothing.

    Raises:
        ConfigError: something is wrong; a line for each.
    """

    def __init__(self, file: ConfigFile, mistake_in: Callable[[str, Any], str]) -> None:
        self._file = file
        self._mistake_in = mistake_in
        self._mistakes = [
            f"{file.place([key])} stands outside [all], [groups.NAME] and [sites.NAME]"
            for key in file.values
            if key not in {"all", "groups", "sites"}
        ]
        if not file.values:
            self._mistakes.append(f"{file.path} is empty; to take all wanted settings away, write the line [all]")
        self._all = self._layer("all")
        self._groups = {name: self._layer("groups", name) for name in self._table("groups")}
        self._sites = {name: self._layer("sites", name) for name in self._table("sites")}
        self._mistakes += [
            f"{file.place(['sites', name])} is no edge's id; patterns go into a group's sites"
            for name in self._sites
            if not is_edge_id(name)
        ]
        if self._mistakes:
            raise ConfigError("\n".join(dict.fromkeys(self._mistakes)))

    def choose(self, known: Iterable[str], sites: Sequence[str], groups: Sequence[str]) -> list[str]:
        """These sites and those of these groups; with neither, all that are `known` or named in the file.

        Raises:
            ConfigError: a name is nobody's, or nobody is chosen.
        """
        named = (name for group in self._groups.values() for name in group.patterns if is_edge_id(name))
        everyone = {*known, *self._sites, *named}
        if strangers := set(sites) - everyone:
            raise ConfigError(f"--site: {min(strangers)} has never reported, and {self._file.path} does not name it")
        if strangers := set(groups) - self._groups.keys():
            raise ConfigError(f"--group: {self._file.path} has no [groups.{min(strangers)}]")
        if sites or groups:
            everyone = {*sites, *(site for site in everyone for group in groups if self._groups[group].has(site))}
        if not everyone:
            raise ConfigError("no such site has reported yet", hint="one that is still to come gets its [sites.NAME]")
        return sorted(everyone)

    def document(self, site: str, **fields: Any) -> Document:
        """What is wanted of a site, with room for any version; `fields` are the document's others.

        Raises:
            ConfigError: it is too large, or `fields` are wrong.
        """
        settings: dict[str, Any] = {}
        devices: dict[str, dict[str, Any]] = {}
        for layer in (self._all, *self._groups.values(), self._sites.get(site)):
            if layer is not None and layer.has(site):
                settings |= layer.document.settings
                for device, values in layer.document.devices.items():
                    devices.setdefault(device, {}).update(values)
        try:
            return Document(version=VERSION_MAX, settings=settings, devices=devices, **fields)
        except UplinkMessageError as error:
            raise ConfigError(f"{site}: {error}") from error

    def _table(self, *keys: str) -> dict[str, Any]:
        found = self._file.values
        for depth, key in enumerate(keys, 1):
            found = found.get(key, {})
            if not isinstance(found, dict):
                self._mistakes.append(f"{self._file.place(keys[:depth])} is no table")
                return {}
        return dict(found)

    def _layer(self, *keys: str) -> _Layer:
        settings, place = self._table(*keys), self._file.place
        settings.pop("devices", None)
        patterns = settings.pop("sites", None) if keys[0] == "groups" else ["*"]
        if not isinstance(patterns, list) or not all(isinstance(pattern, str) for pattern in patterns):
            self._mistakes.append(f'{place(keys)} needs its sites, as in sites = ["plant-7", "truck-*"]')
        devices = self._table(*keys, "devices")
        try:
            check_values(settings, devices)
            for name, value in settings.items():
                if why := self._mistake_in(name, value):
                    self._mistakes.append(f"{place([*keys, name])}: {why}")
            return _Layer(patterns, Document(settings=settings, devices=devices))
        except UplinkMessageError as error:
            self._mistakes.append(f"{place(keys)}: {error}")
            return _Layer((), Document())


@dataclass(slots=True)
class Site:
    """What the core knows of one site's wanted settings."""

    online: bool | None = None
    """What its last status report says; None if the core has no report of it."""
    reported: int | None = None
    """The version in its last presence; None: there is none, or only a last will."""
    answered: Document | None = None
    """What it last said that it runs with."""
    on_its_way: Document | None = None
    failure: str = ""
    """Why the last document that was sent to it did not stay."""
    version_max: int = 0
    """Of all that was sent, except `VERSION_MAX`."""

    @property
    def applied(self) -> Document | None:
        """What it runs with; None: only the edge knows, since its answer has left the core or its card is another."""
        if self.answered is None:
            return Document() if self.reported == 0 else None
        return self.answered if self.reported in (None, self.answered.version) else None

    def take(self, command: Command, outcomes: Iterable[Outcome]) -> None:
        """The site's commands, in the order in which they were sent."""
        if command.device or command.retain or command.topic != SETTINGS_HANDLER:
            return
        end = next((outcome for outcome in outcomes if outcome.final), None)
        with suppress(UplinkMessageError):  # somebody else's, and the edge has told them
            if command.payload:
                sent = Document.decode(command.payload)
                if sent.version < VERSION_MAX:
                    self.version_max = max(self.version_max, sent.version)
                self.on_its_way = sent if end is None else None
                self.failure = "" if end is None or end.ok else f"version {sent.version} {end.status}: {end.reason}"
            if end is not None and end.status is Status.ANSWERED:
                self.answered = Document.decode(end.answer)

    def will_have(self, wanted: Document) -> bool:
        """Whether nothing needs to be sent."""
        last = self.on_its_way or self.applied
        return last is not None and not differences(last, wanted)


def differences(has: Document, wanted: Document) -> list[str]:
    """Lines as a diff has them; passwords are hidden."""
    old, new = dict(_flat(has)), dict(_flat(wanted))
    return [
        hide_password(f"{sign} {'.'.join(keys)} = {side[keys]}")
        for keys in sorted(old.keys() | new.keys())
        if old.get(keys) != new.get(keys)
        for sign, side in (("-", old), ("+", new))
        if keys in side
    ]


def _flat(document: Document) -> Iterator[tuple[tuple[str, ...], str]]:
    yield from (((name,), as_text(value)) for name, value in document.settings.items())
    for device, settings in document.devices.items():
        yield from ((("devices", device, name), as_text(value)) for name, value in settings.items())
        if not settings:
            yield ("devices", device), "{}"
