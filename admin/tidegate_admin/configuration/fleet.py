"""Parses a fleet's desired configuration file, and compares it with what each site has reported. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from tidegate_admin.settings.loading import ConfigFile
from tidegate_admin.sites.labels import Labels, Selector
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
    selector: Selector | None = None

    def has(self, site: str, labels: Mapping[str, Labels]) -> bool:
        has_labels = self.selector is None or self.selector.matches(labels.get(site, {}))
        return has_labels and any(fnmatchcase(site, pattern) for pattern in self.patterns)


class FleetFile:
    """A fleet file. `[sites.NAME]` overrides `[groups.NAME]`, later groups override earlier ones, and `[all]` is last.

    Args:
        file: The parsed file.
        mistake_in: Returns what is wrong with a setting's name and value, or an empty string.
        read_labels: Returns the labels of each site. It is called only if they are needed.

    Raises:
        ConfigError: the file has mistakes; the message has a line for each.
    """

    def __init__(
        self,
        file: ConfigFile,
        mistake_in: Callable[[str, Any], str],
        read_labels: Callable[[], Mapping[str, Labels]] = dict,
    ) -> None:
        self._read_labels = read_labels
        self._file = file
        self._mistake_in = mistake_in
        self._mistakes = [
            f"{file.place([key])} is outside [all], [groups.NAME] and [sites.NAME]"
            for key in file.values
            if key not in {"all", "groups", "sites"}
        ]
        if not file.values:
            self._mistakes.append(f"{file.path} is empty; to clear the desired configuration, write the line [all]")
        self._all = self._layer("all")
        self._groups = {name: self._layer("groups", name) for name in self._table("groups")}
        self._sites = {name: self._layer("sites", name) for name in self._table("sites")}
        self._mistakes += [
            f"{file.place(['sites', name])} is not an edge id; put patterns in a group's sites"
            for name in self._sites
            if not is_edge_id(name)
        ]
        if self._mistakes:
            raise ConfigError("\n".join(dict.fromkeys(self._mistakes)))
        selectors = {name: group.selector for name, group in self._groups.items() if group.selector is not None}
        self._labels = read_labels() if selectors else {}
        for name, selector in selectors.items():
            try:  # with the wrong folder, every site would lose its groups' settings
                selector.check_keys(self._labels)
            except ConfigError as error:
                raise ConfigError(f"{file.place(['groups', name, 'labels'])}: {error}", hint=error.hint) from error

    def choose(
        self, known: Iterable[str], sites: Sequence[str], groups: Sequence[str], labels: Sequence[str] = ()
    ) -> list[str]:
        """Return the given sites and the members of the given groups; with neither, every known or named site.

        `labels`, as `KEY=VALUE`, narrow that choice.

        Raises:
            ConfigError: a name is unknown, or no site is selected.
        """
        named = (name for group in self._groups.values() for name in group.patterns if is_edge_id(name))
        by_labels = [group for group in self._groups.values() if group.selector is not None]
        members = (site for site in self._labels if any(group.has(site, self._labels) for group in by_labels))
        labelled = Selector.parse(labels).select(self._labels or self._read_labels()) if labels else []
        everyone = {*known, *self._sites, *named, *members, *labelled}
        if strangers := set(sites) - everyone:
            raise ConfigError(f"--site: {min(strangers)} has never reported, and {self._file.path} does not name it")
        if strangers := set(groups) - self._groups.keys():
            raise ConfigError(f"--group: {self._file.path} has no [groups.{min(strangers)}]")
        if sites or groups:
            layers = [self._groups[group] for group in groups]
            everyone = {*sites, *(site for site in everyone if any(one.has(site, self._labels) for one in layers))}
        if labels and not (everyone := everyone & set(labelled)):
            raise ConfigError("--label: none of the selected sites has these labels")
        if not everyone:
            raise ConfigError(
                "no site that matches has reported yet",
                hint="to configure a site before it first connects, add [sites.NAME] for it",
            )
        return sorted(everyone)

    def document(self, site: str, **fields: Any) -> Document:
        """Build a site's desired configuration, with the largest version number so that its size is checked safely.

        Raises:
            ConfigError: the document is too large, or `fields`, its remaining fields, are invalid.
        """
        settings: dict[str, Any] = {}
        devices: dict[str, dict[str, Any]] = {}
        for layer in (self._all, *self._groups.values(), self._sites.get(site)):
            if layer is not None and layer.has(site, self._labels):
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
                self._mistakes.append(f"{self._file.place(keys[:depth])} is not a table")
                return {}
        return dict(found)

    def _layer(self, *keys: str) -> _Layer:
        settings, place = self._table(*keys), self._file.place
        settings.pop("devices", None)
        selector = None
        if keys[0] == "groups" and "labels" in settings:
            settings.setdefault("sites", ["*"])
            try:
                selector = Selector.from_table(settings.pop("labels"))
            except ConfigError as error:
                self._mistakes.append(f"{place([*keys, 'labels'])}: {error}")
        patterns = settings.pop("sites", None) if keys[0] == "groups" else ["*"]
        if not isinstance(patterns, list) or not all(isinstance(pattern, str) for pattern in patterns):
            self._mistakes.append(
                f'{place(keys)} needs a list of sites, such as sites = ["plant-7", "truck-*"], or labels, such as'
                ' labels = {region = "north"}'
            )
        devices = self._table(*keys, "devices")
        try:
            check_values(settings, devices)
            for name, value in settings.items():
                if why := self._mistake_in(name, value):
                    self._mistakes.append(f"{place([*keys, name])}: {why}")
            return _Layer(patterns, Document(settings=settings, devices=devices), selector)
        except UplinkMessageError as error:
            self._mistakes.append(f"{place(keys)}: {error}")
            return _Layer((), Document())


@dataclass(slots=True)
class SiteConfiguration:
    """What the core knows about one site's configuration."""

    reported: int | None = None
    """The configuration version in its last status report; None if there is no report, or only a last will."""
    answered: Document | None = None
    """The configuration that the edge last reported."""
    pending: Document | None = None
    """The configuration that was sent to the edge, and has no outcome yet."""
    failure: str = ""
    """Why the last configuration sent to the edge was refused or rolled back."""
    version_max: int = 0
    """The highest version sent to the edge, not counting `VERSION_MAX`."""

    @property
    def applied(self) -> Document | None:
        """The configuration in use.

        None if the edge's answer has expired from the core, or its SD card was replaced.
        """
        if self.answered is None:
            return Document() if self.reported == 0 else None
        return self.answered if self.reported in (None, self.answered.version) else None

    def take(self, command: Command, outcomes: Iterable[Outcome]) -> None:
        """Update the state from one of the site's commands. Call this in the order in which they were sent."""
        if command.device or command.retain or command.topic != SETTINGS_HANDLER:
            return
        end = next((outcome for outcome in outcomes if outcome.final), None)
        with suppress(UplinkMessageError):  # a malformed document, which the edge has already refused
            if command.payload:
                sent = Document.decode(command.payload)
                if sent.version < VERSION_MAX:
                    self.version_max = max(self.version_max, sent.version)
                self.pending = sent if end is None else None
                self.failure = "" if end is None or end.ok else f"version {sent.version} {end.status}: {end.reason}"
            if end is not None and end.status is Status.ANSWERED:
                self.answered = Document.decode(end.answer)

    def will_have(self, desired: Document) -> bool:
        """Whether the site has this configuration or is about to get it, so that nothing needs to be sent."""
        last = self.pending or self.applied
        return last is not None and not differences(last, desired)


def differences(has: Document, desired: Document) -> list[str]:
    """Return the differences as diff lines, with passwords hidden."""
    old, new = dict(_flat(has)), dict(_flat(desired))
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
