"""Works out what a command does to a gateway's mappings. It does no I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, Final

from tidegate_admin.mappings.entries import Entry, merged_fields, merged_sensors, still_set
from tidegate_admin.notices import Notice
from tidegate_admin.units import listing
from tidegate_values.mappings import (
    TABLES,
    WHOLE_GATEWAY,
    NamedSensor,
    Selector,
    TopicMapping,
    TopicMappings,
    precedence,
    shipped_mappings,
)
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.mqtt.topics import covers

_SHOWN_FILTERS_MAX: Final = 5
_NEEDED: Final = {"time_step": "records", "value_names": "value", "good": "quality", "separator": "columns"}
"""The settings that have no effect without another one."""


@dataclass(frozen=True, slots=True)
class Change:
    """What became of one topic filter's mapping. None means that there is no usable one."""

    topic: str
    before: TopicMapping | None
    after: TopicMapping | None

    @property
    def is_written(self) -> bool:
        """Whether it needs a record. A removal also does if the saved mapping can't be parsed."""
        return self.after is None or self.before != self.after


class Plan:
    """The mappings as they will be. Its methods raise `ConfigError` or `RefusedError`."""

    def __init__(self, saved: Iterable[TopicMapping], skipped: Collection[str] = ()) -> None:
        self.before = TopicMappings(saved)
        """The mappings as they were before the command."""
        self._saved = {one.topic: one for one in self.before}
        self._skipped = skipped
        self._asked: list[str] = []
        self.notices: list[Notice] = []
        """What the operator should know once the changes are saved."""
        self.mappings = dict(self._saved)

    @property
    def after(self) -> TopicMappings:
        """The mappings as readers will have them."""
        return TopicMappings(self.mappings.values())

    def changes(self) -> list[Change]:
        """Return the filters that the command is about, even if unchanged, and then the others that change."""
        others = [topic for topic, before in self._saved.items() if before != self.mappings.get(topic)]
        return [
            Change(one, self._saved.get(one), self.mappings.get(one)) for one in dict.fromkeys(self._asked + others)
        ]

    def replace(self, given: Sequence[TopicMapping]) -> None:
        """Put each mapping in place of the one with the same filter.

        It keeps the saved `sensors` and `inherit` unless it states them, which a file from version 0.6.0 can't.
        """
        for one in given:
            saved, unstated = self._saved.get(one.topic, one), {"sensors", "inherit"} - one.model_fields_set
            self._put(one.with_settings(**{name: getattr(saved, name) for name in unstated}))
        # `mapping name` has created these. The names join a new broader mapping, whose settings then reach them.
        earlier = {topic for topic, one in self._saved.items() if _offered(one)}
        new = [one.topic for one in given if _offered(one) and one.topic not in earlier]
        self._pass_names_on(
            topic
            for topic, one in self._saved.items()
            if one.settings_used == {"sensors"}
            and topic not in self._asked
            and not one.without
            and all(sensor.topic == topic for sensor in one.sensors)
            and any(covers(broader, topic) for broader in new)
        )
        for one in (self.mappings[one.topic] for one in given):
            if one != self._saved.get(one.topic):
                self._check(one)

    def merge(
        self, topic: str, settings: Mapping[str, Any], dropped: Sequence[Entry] = (), *, replace_undated: bool = False
    ) -> None:
        """Set a mapping that keeps the other settings of the one with the same filter, also those of each field.

        `dropped` has the field entries to remove first. With `replace_undated`, each given entry also removes the
        saved one that has no date and otherwise the same scope.
        """
        self._check_readable(topic)
        base = self._saved.get(topic) or TopicMapping.parse({"topic": topic})
        inherited = [one.fields for one in _givers(base, self._saved) if base.inherit]
        fields = merged_fields(
            base.fields, settings.get("fields", ()), dropped, *inherited, replace_undated=replace_undated
        )
        sensors = merged_sensors(base.sensors, settings.get("sensors", ()), replace_undated=replace_undated)
        self.replace([base.with_settings(**{**settings, "fields": fields, "sensors": sensors})])
        for one in settings.get("fields", ()):
            if stays := ",".join(still_set(one, self.mappings[topic].fields, *inherited)):
                text = f"{topic}: the field {one['name']!r} still has {stays} from another entry"
                self.notices.append(Notice("warning", f"{text}; without={stays} switches that off"))

    def remove(self, topic: str) -> None:
        """Remove the mapping with exactly this filter, even if its record can't be parsed."""
        if topic not in self._saved and topic not in self._skipped:
            raise RefusedError(f"there is no mapping for {topic!r}", hint="`tidegate mapping list` shows the filters")
        self._asked.append(topic)
        self._pass_names_on([topic] if topic in self.mappings else [])

    def name(self, sensor: NamedSensor, *, replace_undated: bool = False) -> None:
        """Add a name to the narrowest mapping for the sensor's topic, or to a new one."""
        assert sensor.topic is not None
        self._check_readable(sensor.topic)
        mapping = applying_to(sensor.topic, self.before) or TopicMapping.parse({"topic": sensor.topic})
        kept = [one for one in mapping.sensors if not replace_undated or one.scope != (sensor.selector, None)]
        for other in kept:
            if other.scope == sensor.scope and other != sensor:
                raise RefusedError(
                    f"this sensor already has the name {other.name!r}"
                    + (f" from {other.since}" if other.since else ""),
                    hint="if the sensor has moved, add --since with the time of the move. "
                    "If that name is a mistake, take it away with `tidegate mapping unname` first",
                )
        self._put(mapping.with_settings(sensors=(*kept, sensor)))

    def unname(self, name: str, selector: Selector, since: str | None = None) -> None:
        """Remove the entries of a name that fit. None, in the selector or as `since`, fits anything."""
        wanted = (name, since, *selector)
        for topic, mapping in self._saved.items():
            kept = [
                one
                for one in mapping.sensors
                if any(a not in (None, b) for a, b in zip(wanted, (one.name, one.since, *one.selector), strict=True))
            ]
            if len(kept) < len(mapping.sensors):
                self._put(rest := mapping.with_settings(sensors=kept))
                if not (rest.settings_used or rest.without) and (rest.inherit or not _givers(rest, self._saved)):
                    del self.mappings[topic]
        if not self._asked and since:
            raise RefusedError(
                f"no such sensor at {selector[0]!r} was given the name {name!r} from {since}",
                hint="--since selects an entry that `tidegate mapping list` shows. "
                "To end a name at a time, give the sensor another one with `tidegate mapping name --since`",
            )
        if not self._asked:
            raise RefusedError(
                f"no such sensor at {selector[0]!r} has the name {name!r}",
                hint="`tidegate mapping list --toml` shows the names",
            )

    def inherited(self, topic: str) -> list[TopicMapping]:
        """Return the broader and the shipped mappings that have a setting for some topics of a mapping."""
        mapping = self.mappings[topic]
        shipped = [one for one in shipped_mappings() if covers(one.topic, topic)]
        return [*(_givers(mapping, self.mappings) if mapping.inherit else ()), *shipped]

    def takes_settings(self, topic: str) -> bool:
        """Whether a mapping will inherit anything."""
        return _takes_settings(topic, self.mappings)

    def heirs(self) -> list[Change]:
        """Return the unchanged mappings that begin or cease to inherit anything, because their records show that."""
        changed = [one.topic for one in self.changes() if one.before != one.after]
        return [
            Change(topic, one, one)
            for topic, one in self._saved.items()
            if topic not in changed
            and any(_overlap(topic, other) for other in changed)
            and _takes_settings(topic, self._saved) != self.takes_settings(topic)
        ]

    def _put(self, mapping: TopicMapping) -> None:
        self._asked.append(mapping.topic)
        self.mappings[mapping.topic] = mapping

    def _check_readable(self, topic: str) -> None:
        for skipped in self._skipped:
            if covers(skipped, topic):
                raise RefusedError(
                    f"the mapping for {skipped!r} can't be read, so its settings can't be kept",
                    hint="`tidegate mapping list` shows why",
                )

    def _pass_names_on(self, removed: Iterable[str]) -> None:
        """Remove some mappings. If another one matches a named sensor's topic, the name moves there."""
        moved = defaultdict(list)
        for sensor in [one for topic in list(removed) for one in self.mappings.pop(topic).sensors]:
            if sensor.topic and (target := applying_to(sensor.topic, self.mappings.values())):
                moved[target.topic].append(sensor)
        for topic, names in moved.items():
            target = self.mappings[topic]
            sensors = {one.scope: one for one in (*target.sensors, *names)}
            sensors |= {one.scope: one for one in target.sensors if topic in self._asked}
            self.mappings[topic] = target.with_settings(sensors=list(sensors.values()))
            self.notices.append(Notice("note", f"names of sensors moved to {topic}, which applies to their topics"))

    def _check(self, mapping: TopicMapping) -> None:
        """Refuse a setting that lacks its companion, and report what the mapping takes from others or gives them."""
        topic, broader = mapping.topic, _givers(mapping, self.mappings)
        inherited = {name for one in broader if mapping.inherit for name in one.settings_used} - set(mapping.without)
        for setting, needed in _NEEDED.items():
            if setting in mapping.settings_used and needed not in mapping.settings_used | inherited:
                raise ConfigError(f"{topic}: {setting} needs {needed}", hint="set it here or in a broader mapping")
        if givers := _listed(broader):
            text = (
                "takes what it leaves unset from" if mapping.inherit else "has --no-inherit, so it takes nothing from"
            )
            self.notices.append(Notice("note" if mapping.inherit else "warning", f"{topic} {text} {givers}"))
        if closed := _listed(one for one in self.mappings.values() if not one.inherit and _gives(mapping, one)):
            text = (
                f"{topic} does not reach the topics of {closed}; `tidegate mapping set FILTER --inherit` changes that"
            )
            self.notices.append(Notice("warning", text))


def applying_to(topic: str, mappings: Iterable[TopicMapping]) -> TopicMapping | None:
    """Return the mapping with this filter, or else the narrowest one that covers it and has settings to offer."""
    covering = (one for one in mappings if one.topic == topic or (_offered(one) and covers(one.topic, topic)))
    return min(covering, key=precedence, default=None)


def _offered(mapping: TopicMapping) -> frozenset[str]:
    """Leave out the `per_client` of `#`, which every mapping gets."""
    return mapping.settings_used - {"per_client"} if mapping.topic == WHOLE_GATEWAY else mapping.settings_used


def _gives(broad: TopicMapping, narrow: TopicMapping) -> bool:
    """Whether the first mapping has a setting that the second can inherit for some topic."""
    if "+" not in broad.topic and "#" not in broad.topic:
        return False
    is_broader = _overlap(broad.topic, narrow.topic) and precedence(broad) > precedence(narrow)
    return is_broader and not _offered(broad) <= narrow.settings_used - TABLES.keys()


def _givers(mapping: TopicMapping, mappings: Mapping[str, TopicMapping]) -> list[TopicMapping]:
    return sorted((one for one in mappings.values() if _gives(one, mapping)), key=precedence)


def _takes_settings(topic: str, mappings: Mapping[str, TopicMapping]) -> bool:
    return mappings[topic].inherit and bool(_givers(mappings[topic], mappings))


def _listed(mappings: Iterable[TopicMapping]) -> str:
    return listing([one.topic for one in mappings], _SHOWN_FILTERS_MAX)


def _overlap(one: str, other: str) -> bool:
    """Whether any topic matches both filters."""
    for levels in zip_longest(one.split("/"), other.split("/")):
        if "#" in levels:
            break
        if None in levels or (levels[0] != levels[1] and "+" not in levels):
            return False
    return one.startswith("$") == other.startswith("$")
