"""Works out what a command does to a gateway's mappings. It does no I/O.

Only one mapping applies to a topic. So that no change hides a sensor's name, each name moves to that mapping.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, Final

from tidegate_admin.mappings.entries import Entry, merged_fields, merged_sensors
from tidegate_admin.notices import Notice
from tidegate_values.mappings import WHOLE_GATEWAY, NamedSensor, Selector, TopicMapping, TopicMappings, precedence
from tidegate_wire.errors import RefusedError

_SHOWN_FILTERS_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class Change:
    """What became of one topic filter's mapping. None means that there is no usable one."""

    topic: str
    before: TopicMapping | None
    after: TopicMapping | None


class NameTakenError(RefusedError):
    """The sensor has another name from the same time on."""


class Plan:
    """The mappings as they will be. Its methods raise `ConfigError` or `RefusedError`."""

    def __init__(self, saved: Iterable[TopicMapping], skipped: Collection[str] = ()) -> None:
        self._saved = {one.topic: one for one in saved}
        self._skipped = skipped
        self._asked: list[str] = []
        self.notices: list[Notice] = []
        """What the operator should know once the changes are saved."""
        self.mappings = dict(self._saved)

    @property
    def saved(self) -> list[TopicMapping]:
        """The mappings as they were before the command."""
        return list(self._saved.values())

    def is_absorbed(self, change: Change) -> bool:
        """Whether a mapping is removed only because a broader one has taken its names."""
        return change.after is None and change.topic not in self._asked

    def changes(self) -> list[Change]:
        """Return the filters that the command is about, even if unchanged, and then the others that change."""
        others = [topic for topic, before in self._saved.items() if before != self.mappings.get(topic)]
        return [
            Change(one, self._saved.get(one), self.mappings.get(one)) for one in dict.fromkeys(self._asked + others)
        ]

    def replace(self, given: Sequence[TopicMapping]) -> None:
        """Put each mapping in place of the one with the same filter. It keeps the names unless it states `sensors`."""
        stated = {one.topic for one in given if "sensors" in one.model_fields_set}
        for one in given:
            names = one.sensors if one.topic in stated else self._names_for(one.topic)
            self._put(one.with_settings(sensors=names))
        earlier = {one.topic for one in _hiding_ones(self._saved.values())}
        new = [one.topic for one in _hiding_ones(self.mappings[one.topic] for one in given) if one.topic not in earlier]
        # `mapping name` has created these. They would hide a broader mapping from the very sensors that have names.
        absorbed = [
            self.mappings.pop(topic)
            for topic, one in self._saved.items()
            if one.settings_used == {"sensors"}
            and topic not in self._asked
            and all(sensor.topic == topic for sensor in one.sensors)
            and any(_covers(broader, topic) for broader in new)
        ]
        self._move_names(absorbed, stated)
        for one in _hiding_ones(self.mappings[one.topic] for one in given):
            if one != self._saved.get(one.topic):
                self._report_overlaps(one)

    def merge(
        self, topic: str, settings: Mapping[str, Any], dropped: Sequence[Entry] = (), *, replace_undated: bool = False
    ) -> None:
        """Set a mapping that keeps the other settings of the one that now applies, also those of each field.

        `dropped` has the field entries to remove first. With `replace_undated`, each given entry also removes the
        saved one that has no date and otherwise the same scope.
        """
        self._check_readable(topic)
        base = self._applying(topic) or TopicMapping.parse({"topic": topic})
        inherited = {"per_client": None} if base.topic == WHOLE_GATEWAY != topic else {}
        fields = merged_fields(base.fields, settings.get("fields", ()), dropped, replace_undated=replace_undated)
        sensors = merged_sensors(self._names_for(topic), settings.get("sensors", ()), replace_undated=replace_undated)
        merged = {**inherited, **settings, "topic": topic, "fields": fields, "sensors": sensors}
        self.replace([base.with_settings(**merged)])

    def remove(self, topic: str) -> None:
        """Remove the mapping with exactly this filter, even if its record can't be parsed."""
        if topic not in self._saved and topic not in self._skipped:
            raise RefusedError(f"there is no mapping for {topic!r}", hint="`tidegate mapping list` shows the filters")
        self._asked.append(topic)
        self._move_names([self.mappings.pop(topic)] if topic in self.mappings else [])

    def name(self, sensor: NamedSensor, *, replace_undated: bool = False) -> None:
        """Add a name to the mapping that applies to the sensor's topic, or to a new one."""
        assert sensor.topic is not None
        self._check_readable(sensor.topic)
        mapping = self._applying(sensor.topic) or TopicMapping.parse({"topic": sensor.topic})
        kept = [one for one in mapping.sensors if not replace_undated or one.scope != (sensor.selector, None)]
        for other in kept:
            if other.scope == sensor.scope and other != sensor:
                raise NameTakenError(
                    f"this sensor already has the name {other.name!r}"
                    + (f" from {other.since}" if other.since else ""),
                    hint="if that name is a mistake, take it away with `tidegate mapping unname` first",
                )
        self._put(mapping.with_settings(sensors=(*kept, sensor)))

    def unname(self, name: str, selector: Selector, since: str | None = None) -> None:
        """Remove the entries of a name that fit. None, in the selector or as `since`, fits anything."""
        wanted = (name, since, *selector)
        hiding = {one.topic for one in _hiding_ones(self._saved.values())}
        for topic, mapping in self._saved.items():
            kept = [
                one
                for one in mapping.sensors
                if any(a not in (None, b) for a, b in zip(wanted, (one.name, one.since, *one.selector), strict=True))
            ]
            if len(kept) < len(mapping.sensors):
                self._put(rest := mapping.with_settings(sensors=kept))
                if not rest.settings_used and not any(_covers(one, topic) for one in hiding - {topic}):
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

    def _put(self, mapping: TopicMapping) -> None:
        self._asked.append(mapping.topic)
        self.mappings[mapping.topic] = mapping

    def _check_readable(self, topic: str) -> None:
        for skipped in self._skipped:
            if _covers(skipped, topic):
                raise RefusedError(
                    f"the mapping for {skipped!r} can't be read, so its settings can't be kept",
                    hint="`tidegate mapping list` shows why",
                )

    def _applying(self, topic: str) -> TopicMapping | None:
        return applying_to(topic, self._saved.values())

    def _names_for(self, topic: str) -> Sequence[NamedSensor]:
        """A name without a topic can't move out of a broader mapping, so it is copied."""
        base = self._applying(topic)
        return [one for one in base.sensors if base.topic == topic or one.topic is None] if base else []

    def _move_names(self, removed: Sequence[TopicMapping], stated: Collection[str] = ()) -> None:
        """If a sensor then has two names, the one from a mapping in `stated` wins."""
        applying = TopicMappings(_hiding_ones(self.mappings.values()))
        names: dict[str, dict[object, NamedSensor]] = {topic: {} for topic in self.mappings}
        moved: Counter[str] = Counter()
        for mapping in sorted([*self.mappings.values(), *removed], key=lambda one: one.topic in stated):
            for sensor in mapping.sensors:
                if target := applying.find(sensor.topic) if sensor.topic else self.mappings.get(mapping.topic):
                    names[target.topic][sensor.scope] = sensor
                    moved[target.topic] += target is not mapping
        for topic, sensors in names.items():
            if set(sensors.values()) != set(self.mappings[topic].sensors):
                self.mappings[topic] = self.mappings[topic].with_settings(sensors=list(sensors.values()))
        for topic in +moved:
            self.notices.append(Notice("note", f"names of sensors moved to {topic}, which applies to their topics"))

    def _report_overlaps(self, mapping: TopicMapping) -> None:
        hiding = _hiding_ones(self.mappings.values())
        others = [one for one in hiding if one is not mapping and _overlap(one.topic, mapping.topic)]
        others.sort(key=precedence)
        if winners := [one.topic for one in others if precedence(one) < precedence(mapping)]:
            more = len(winners) - _SHOWN_FILTERS_MAX
            shown = ", ".join(winners[:_SHOWN_FILTERS_MAX]) + (f" and {more:,} more" if more > 0 else "")
            is_default = mapping.topic == WHOLE_GATEWAY and mapping.per_client is not None
            what = f"apart from per_client, {mapping.topic}" if is_default else mapping.topic
            text = f"{what} does not apply to the topics that have a more specific mapping: {shown}"
            self.notices.append(Notice("warning", text))
        for hidden in others[len(winners) :][:_SHOWN_FILTERS_MAX]:
            self.notices.append(_hiding(mapping, hidden))
            if _covers(hidden.topic, mapping.topic):  # it already hides the rest
                break


def applying_to(topic: str, mappings: Collection[TopicMapping]) -> TopicMapping | None:
    """Return the mapping with this filter, or else the most specific one with a broader filter."""
    own = next((one for one in mappings if one.topic == topic), None)
    return own or min(
        (one for one in _hiding_ones(mappings) if _covers(one.topic, topic)), key=precedence, default=None
    )


def _hiding_ones(mappings: Iterable[TopicMapping]) -> list[TopicMapping]:
    """Leave out a mapping that only has the gateway's `per_client`, which neither hides another nor can be hidden."""
    return [one for one in mappings if one.topic != WHOLE_GATEWAY or one.settings_used != {"per_client"}]


def _hiding(mapping: TopicMapping, hidden: TopicMapping) -> Notice:
    inherited = {"per_client"} if hidden.topic == WHOLE_GATEWAY else set()
    lost = sorted(hidden.settings_used - mapping.settings_used - inherited - {"sensors", "fields"})
    declared = {one.scope for one in mapping.fields}
    lost += dict.fromkeys(f"field {one.name}" for one in hidden.fields if one.scope not in declared)
    if {one for one in hidden.sensors if one.topic is None} - set(mapping.sensors):
        lost.append("sensors")
    text = f"{mapping.topic} hides the mapping {hidden.topic} from its topics"
    if lost:
        return Notice("warning", f"{text}, which lose these settings: {', '.join(lost)}")
    but = ", apart from per_client" if inherited & hidden.settings_used and mapping.per_client is None else ""
    return Notice("note", f"{text}, so later changes to {hidden.topic} don't reach them{but}")


def _covers(broad: str, narrow: str) -> bool:
    """Whether the first filter matches every topic of the second."""
    for first, second in zip_longest(broad.split("/"), narrow.split("/")):
        if first == "#":
            break
        if second in (None, "#") or first not in ("+", second):
            return False
    return broad.startswith("$") == narrow.startswith("$")


def _overlap(one: str, other: str) -> bool:
    """Whether any topic matches both filters."""
    for levels in zip_longest(one.split("/"), other.split("/")):
        if "#" in levels:
            break
        if None in levels or (levels[0] != levels[1] and "+" not in levels):
            return False
    return one.startswith("$") == other.startswith("$")
