"""Parses a fleet's desired configuration file, and compares documents. It does no I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from tidegate_admin.fleet.sites.labels import Labels, Selector
from tidegate_admin.settings.loading import ConfigFile, KeyPath
from tidegate_admin.settings.quantities import in_numbers
from tidegate_runtime.address import hide_password
from tidegate_runtime.desired.declarations import DeclaredSettings, Layer
from tidegate_runtime.desired.reconciler import SENDER
from tidegate_runtime.desired.scope import EVERY_SITE, Match, Scope
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import Command, Outcome, Status
from tidegate_wire.uplink.desired_config import SETTINGS_HANDLER, VERSION_MAX, Document, as_text, check_values
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.topics import is_edge_id


class FleetFile:
    """A fleet file. `[sites.NAME]` overrides `[groups.NAME]`, later groups override earlier ones, and `[all]` is last.

    Args:
        file: The parsed file.
        mistake_in: Returns what is wrong with a setting's name and value, or an empty string.
        read_labels: Returns the labels of each site. It is called only if they are needed.
        read_expected: Likewise, returns the labels with which further sites can join.

    Raises:
        ConfigError: the file has mistakes; the message has a line for each.
    """

    def __init__(
        self,
        file: ConfigFile,
        mistake_in: Callable[[str, Any], str],
        read_labels: Callable[[], Mapping[str, Labels]] = dict,
        read_expected: Callable[[], Sequence[Labels]] = tuple,
    ) -> None:
        self._read_labels, self._read_expected = read_labels, read_expected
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
        selectors = {name: Selector(one.match.labels) for name, one in self._groups.items() if one.match.labels}
        self.has_labels = bool(selectors)
        self._labels = read_labels() if selectors else {}
        expected = {f"/{number}": one for number, one in enumerate(read_expected() if selectors else ())}
        for name, selector in selectors.items():
            try:  # with the wrong folder, every site would lose its groups' settings
                selector.check_keys({**self._labels, **expected})
            except ConfigError as error:
                raise ConfigError(f"{file.place(['groups', name, 'labels'])}: {error}", hint=error.hint) from error
        self._whole = DeclaredSettings(
            id="", scope=EVERY_SITE, revision=0, layers=(self._all, *self._groups.values()), sites=self._sites
        )

    def choose(
        self, known: Iterable[str], sites: Sequence[str], groups: Sequence[str], labels: Sequence[str] = ()
    ) -> list[str]:
        """Return the given sites and the members of the given groups; with neither, every known or named site.

        `labels`, as `KEY=VALUE`, narrow that choice. It may be empty, if sites that come later can fall under it.

        Raises:
            ConfigError: a name is unknown, or no site is selected.
        """
        named = (name for group in self._groups.values() for name in group.match.patterns if is_edge_id(name))
        by_labels = [group for group in self._groups.values() if group.match.labels]
        members = (site for site in self._labels if any(self._has(group, site) for group in by_labels))
        labelled = (
            Selector.parse(labels).select(self._labels or self._read_labels(), self._read_expected()) if labels else []
        )
        everyone = {*known, *self._sites, *named, *members, *labelled}
        if strangers := set(sites) - everyone:
            raise ConfigError(
                f"--site: {min(strangers)} has never reported, and {self._file.path} does not name it",
                hint="to configure a site before it first connects, add [sites.NAME] for it",
            )
        if strangers := set(groups) - self._groups.keys():
            raise ConfigError(f"--group: {self._file.path} has no [groups.{min(strangers)}]")
        if sites or groups:
            layers = [self._groups[group] for group in groups]
            everyone = {*sites, *(site for site in everyone if any(self._has(one, site) for one in layers))}
        if labels and not (everyone := everyone & set(labelled)) and sites:
            raise ConfigError("--label: none of the selected sites has these labels")
        return sorted(everyone)

    def scope(self, chosen: Iterable[str], sites: Sequence[str], groups: Sequence[str], labels: Sequence[str]) -> Scope:
        """Return the scope of a choice. Unless it is by name, it includes the sites that come later."""
        matches = [self._groups[group].match for group in groups] if sites or groups else [Match()]
        narrowing = Selector.parse(labels).values
        return Scope(frozenset(sites).intersection(chosen), tuple(one.narrowed(narrowing) for one in matches))

    def declaration(self, scope: Scope, **fields: Any) -> DeclaredSettings:
        """Return the file as a declaration, without the tables of sites that can't be in its scope."""
        sites = {name: one for name, one in self._sites.items() if scope.matches or name in scope.names}
        return replace(self._whole, scope=scope, sites=sites, **fields)

    def document(self, site: str, **fields: Any) -> Document:
        """Build a site's desired configuration, with the largest version number so that its size is checked safely.

        Raises:
            ConfigError: the document is too large, or `fields`, its remaining fields, are invalid.
        """
        try:
            return replace(self._whole, **fields).document(site, self._labels.get(site, {}), VERSION_MAX)
        except UplinkMessageError as error:
            raise ConfigError(f"{site}: {error}") from error

    def _has(self, layer: Layer, site: str) -> bool:
        return layer.match.has(site, self._labels.get(site, {}))

    def _table(self, *keys: str) -> dict[str, Any]:
        found = self._file.values
        for depth, key in enumerate(keys, 1):
            found = found.get(key, {})
            if not isinstance(found, dict):
                self._mistakes.append(f"{self._file.place(keys[:depth])} is not a table")
                return {}
        return dict(found)

    def _layer(self, *keys: str) -> Layer:
        settings, place = self._table(*keys), self._file.place
        settings.pop("devices", None)
        selector = Selector({})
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
            patterns = []
        devices = self._table(*keys, "devices")
        unreadable: dict[KeyPath, str] = {}
        settings = in_numbers(settings, unreadable.__setitem__)
        self._mistakes += [f"{place([*keys, *path])}: {why}" for path, why in unreadable.items()]
        try:
            check_values(settings, devices)
            for name, value in settings.items():
                if all(path[0] != name for path in unreadable) and (why := self._mistake_in(name, value)):
                    self._mistakes.append(f"{place([*keys, name])}: {why}")
            Document(settings=settings, devices=devices)
            return Layer(settings, devices, Match(frozenset(patterns), selector.values))
        except UplinkMessageError as error:
            self._mistakes.append(f"{place(keys)}: {error}")
            return Layer()


class SentDocuments:
    """What the last month's commands show, including those of programs and of earlier versions."""

    def __init__(self, history: Iterable[tuple[Command, Sequence[Outcome]]]) -> None:
        self.answered: dict[str, Document] = {}
        """By site, the last document that the edge has reported."""
        self.accepted: dict[str, Document] = {}
        """The last one that was sent to it, and was not refused."""
        self.pending: dict[str, Document] = {}
        """The last one that was sent to it, if it has no outcome yet."""
        self.version_max = 0
        for command, outcomes in history:
            if not (command.device or command.retain) and command.topic == SETTINGS_HANDLER:
                with suppress(UplinkMessageError):  # a malformed document, which the edge has already refused
                    self._take(command, next((outcome for outcome in outcomes if outcome.final), None))

    def _take(self, command: Command, end: Outcome | None) -> None:
        if command.payload:
            sent = Document.decode(command.payload)
            self.version_max = max(self.version_max, sent.version % VERSION_MAX)
            self.pending.pop(command.edge, None)
            self.pending |= {command.edge: sent} if end is None and command.sender != SENDER else {}
            self.accepted |= {command.edge: sent} if end is None or end.ok else {}
        if end is not None and end.status is Status.ANSWERED:
            self.answered[command.edge] = Document.decode(end.answer)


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
