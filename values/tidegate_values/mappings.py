"""Defines mappings, with which an operator says how the payloads of some topics are read. It does no I/O."""

import difflib
import hashlib
import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property
from operator import itemgetter
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final, Literal, Self
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator, model_validator

from tidegate_values.display_names import NamePlace, name_place
from tidegate_values.mapping_fields import ALWAYS_MS, FieldMeaning, Meanings, Since, check_without, period_of, start_ms
from tidegate_values.mapping_paths import reference
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import SHARE_PREFIX, TopicTree, check_topic_filter, covers

EVENT_TIME: Final = "$event"
"""As the setting `time`, it makes the values take the event's time, whatever the payload says."""
NO_PLACE: Final = "$none"
"""As the setting `source`, it says that no field of the payload tells sensors apart."""
HARDWARE_ADDRESS: Final = re.compile(r"[0-9a-f]{2}(?:[:-][0-9a-f]{2}){5,7}", re.IGNORECASE)
WITH_ADDRESS: Final = "\0"
"""Before an address, it asks `sensor_name` for any source with that address, whatever stands beside it."""
WHOLE_GATEWAY: Final = "#"
LATEST_MS: Final = 2**63

_KEEPING_THE_RULES: Final = frozenset({"per_client", "sensors", "not_source", "time_field", "display_name"})
_APPLIED_AFTER_READING: Final = _KEEPING_THE_RULES | {"source", "fields"}
_SCOPE: Final = frozenset({"topic", "inherit", "without"})
"""The settings that say where a mapping stands among the others. They are never inherited."""
_REMEMBERED_TOPICS_MAX: Final = 100_000
_REMEMBERED_TOPIC_CHARS_MAX: Final = 256

_Text = Annotated[str, Field(min_length=1, max_length=1_000)]
_Texts = Annotated[tuple[_Text, ...], Field(max_length=1_000)]
Selector = tuple[str, str | None, str | None, str | None]
_NamesOfSource = dict[tuple[str | None, str | None], list[tuple[int, str]]]
"""The start and the name of each entry, by its device and topic."""


class NamedSensor(BaseModel):
    """Gives a sensor a name at one site. A second entry with the same name is the sensor's replacement."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(min_length=1, max_length=256, description="The name, which becomes the sensor's device.")
    site: _Text = Field(description="The site's name.")
    topic: _Text | None = Field(default=None, description="The sensor's topic. Unset: any of the mapping's.")
    device: _Text | None = Field(default=None, description="Its client id, or the device that is mapped. Unset: any.")
    source: _Text | None = Field(default=None, description="The source that its payloads state. Unset: any.")
    since: Since | None = Field(default=None, description="The time from which it has this name. Unset: always.")

    @property
    def selector(self) -> Selector:
        """The site, topic, device and source."""
        return self.site, self.topic, self.device, self.source

    @property
    def scope(self) -> tuple[Selector, str | None]:
        """The selector and the start. No two entries of a mapping have the same."""
        return self.selector, self.since

    @field_validator("name", "site", "device", "source", mode="before")
    @classmethod
    def _allow_number(cls, given: object) -> object:
        return str(given) if given.__class__ is int else given

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.name.isprintable() or self.name != self.name.strip():
            raise ValueError("a name can't have control characters, or spaces at its ends")
        if self.topic is not None and ("+" in self.topic or "#" in self.topic):
            raise ValueError(f"{self.topic!r} is a filter: give the one topic to which the sensor publishes")
        return self


class TopicMapping(BaseModel):
    """How to read the payloads of the topics that match one filter.

    What it leaves unset comes from the broader mappings, and else from the built-in rules.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    is_shipped: ClassVar[bool] = False
    """Whether it is one of Tidegate's own."""

    topic: _Text = Field(examples=["plant/+/data"], description="The MQTT topic filter.")
    inherit: bool = Field(default=True, description="Whether it takes what it leaves unset from your broader mappings.")
    without: _Texts = Field(
        default=(), examples=[["time"]], description="The settings that it takes from no broader or shipped mapping."
    )
    records: _Text | None = Field(
        default=None, examples=["$.items[*]"], description="A JSONPath that selects the records. Unset: the payload."
    )
    columns: _Texts = Field(
        default=(),
        examples=[["time", "celsius"]],
        description="The names of the columns, if each line of the payload is a record of separated values.",
    )
    separator: str | None = Field(
        default=None,
        min_length=1,
        max_length=1,
        examples=[";"],
        description="What separates the columns. Unset: a comma.",
    )
    comma: Literal["decimal", "thousands"] | None = Field(
        default=None, description="What the comma in a text such as 1,234 marks. Unset: such a text gives no number."
    )
    device: _Texts = Field(
        default=(),
        examples=[["$topic[1]"]],
        description="Where a record's device is: a path, $topic[N] or $key. Several are joined with '/'.",
    )
    source: _Texts = Field(
        default=(),
        examples=[["id"]],
        description="Where the fields are that tell the sensors of a topic apart. $none: no field does.",
    )
    not_source: _Texts = Field(
        default=(), examples=[["job_id"]], description="The fields that tell no sensors apart, and so raise no doubt."
    )
    per_client: bool | None = Field(
        default=None,
        description="Whether each MQTT client id on a topic is a sensor. Unset: yes, except for random ids.",
    )
    display_name: _Texts = Field(
        default=(),
        examples=[["info.name"]],
        description="Where the name is that alarms show for a sensor: a field or $topic[N]. "
        "Several are joined with '/'.",
    )
    name: _Texts = Field(
        default=(),
        examples=[["tag"]],
        description="Where a record's name is: a path, $topic[N] or $key. Several are joined with '/'.",
    )
    value: _Text | None = Field(
        default=None, examples=["reading"], description="Where a record's value is, or the object with its values."
    )
    value_names: _Text | None = Field(
        default=None, examples=["$.header[*].name"], description="Where the names are, if the value is a list."
    )
    time: _Text | None = Field(
        default=None, examples=["measured"], description="Where a record's time is. $event: use the event's time."
    )
    time_field: _Text | None = Field(
        default=None, examples=["last_seen"], description="A key that has the time, if the payload has no usual one."
    )
    time_zone: _Text | None = Field(
        default=None, examples=["Europe/Berlin"], description="The time zone of times that state none."
    )
    time_format: _Text | None = Field(
        default=None,
        examples=["%d.%m.%Y %H:%M:%S"],
        description="The strptime format of times that are neither Unix times nor ISO 8601.",
    )
    time_offset: _Text | None = Field(
        default=None, examples=["dt"], description="Where a number is that is added to a record's time."
    )
    time_step: _Text | None = Field(
        default=None, examples=["interval"], description="Where the time between two records of a list is."
    )
    time_unit: Literal["s", "ms", "us"] | None = Field(
        default=None, description="The unit of time_offset and time_step. Unset: s."
    )
    unit: _Text | None = Field(
        default=None, examples=["'kWh'"], description="Where a record's unit is, or the unit in single quotes."
    )
    quality: _Text | None = Field(
        default=None, examples=["state"], description="Where a record's quality is. 'good' in quotes: always good."
    )
    quality_codes: Literal["opc-da", "opc-ua"] | None = Field(
        default=None, description="What a number as the quality means. Unset: an OPC code, where 0 is bad."
    )
    good: _Texts = Field(
        default=(), examples=[["2", "3"]], description="The contents of quality that mean good. All others mean bad."
    )
    keep: _Texts = Field(
        default=(), examples=[["object.*"]], description="Keep only the fields with these names. * matches any text."
    )
    ignore: _Texts = Field(
        default=(), examples=[["rssi"]], description="Leave out the fields with these names. * matches any text."
    )
    guess: bool | None = Field(
        default=None, description="Whether the built-in rules guess what the mapping leaves unset. Unset: yes."
    )
    fields: tuple[FieldMeaning, ...] = Field(default=(), max_length=1_000, description="What fields mean.")
    sensors: tuple[NamedSensor, ...] = Field(default=(), description="The names of sensors.")

    @property
    def layers(self) -> tuple[TopicMapping, ...]:
        """The mappings from which it has its settings, the narrowest first."""
        return (self,)

    def givers(self, setting: str) -> list[TopicMapping]:
        """Return the layers that give a setting, the narrowest first. Unless it is a table, only the first counts."""
        return _givers(self.layers, setting)

    @cached_property
    def declares_source(self) -> bool:
        """Whether it says which fields of a payload tell its sensors apart. A `device` in the payload does that too."""
        return bool(self.source) or any(reference(text).origin in {"record", "payload"} for text in self.device)

    @cached_property
    def only_describes(self) -> bool:
        """Whether all its settings apply after reading, so that a payload is read as if it had no mapping."""
        return self.settings_used <= _APPLIED_AFTER_READING

    @cached_property
    def only_names(self) -> bool:
        """Whether it only says which sensor a value belongs to, or which field is a time. The shortcuts then apply."""
        return self.settings_used <= _KEEPING_THE_RULES and not self.has_name_in_payload

    @cached_property
    def name_places(self) -> tuple[NamePlace, ...]:
        """The setting `display_name`."""
        return tuple(map(name_place, self.display_name))

    @cached_property
    def has_name_in_payload(self) -> bool:
        """Whether `display_name` needs more than the topic."""
        return any(isinstance(one, tuple) for one in self.name_places)

    @cached_property
    def settings_used(self) -> frozenset[str]:
        """The settings that differ from their defaults, apart from `topic`, `inherit` and `without`."""
        known = TopicMapping.model_fields
        return frozenset(name for name, field in known.items() if getattr(self, name) != field.default) - _SCOPE

    @cached_property
    def settles_clients(self) -> bool:
        """Whether client ids on its topics need no doubt. `per_client = false` for `#` is only a default."""
        return bool(self.per_client) or any(one.topic != WHOLE_GATEWAY for one in self.givers("per_client"))

    @cached_property
    def meanings(self) -> Meanings:
        """The index of the `fields` of all layers."""
        return Meanings(*(one.fields for one in self.givers("fields")))

    def sensor_name(
        self, site: str, topic: str, device: str, sources: Collection[str], time_ms: int = LATEST_MS
    ) -> str | None:
        """Return the name that a sensor has at a time. `sources` has its source with and without words.

        Of the entries that have started, one of a narrower mapping wins, then the most specific, and then the latest.
        A source counts more than a device, and a device more than a topic.
        """
        keys = (device, topic), (device, None), (None, topic), (None, None)
        for by_source in (one._names[site] for one in self._naming if site in one._names):
            for source in (*sorted(sources, key=len, reverse=True), None):
                for key in keys if source in by_source else ():
                    if started := [one for one in by_source[source].get(key, ()) if one[0] <= time_ms]:
                        return max(started, key=itemgetter(0))[1]
        return None

    def names_start_ms(self, site: str, time_ms: int) -> int:
        """Return the time since which the names at a site have been those of `time_ms`."""
        if not self.name_starts_ms:
            return ALWAYS_MS
        return max(period_of(by_site.get(site, [ALWAYS_MS]), time_ms) for by_site in self.name_starts_ms)

    @cached_property
    def name_starts_ms(self) -> list[dict[str, list[int]]]:
        """For each layer with a dated name, the sorted starts of its names by site."""
        return [one._name_starts_ms for one in self._naming if one._name_starts_ms]

    @cached_property
    def _naming(self) -> list[TopicMapping]:
        return self.givers("sensors")

    @cached_property
    def _name_starts_ms(self) -> dict[str, list[int]]:
        starts_ms: dict[str, set[int]] = {}
        for one in (one for one in self.sensors if one.since):
            starts_ms.setdefault(one.site, {ALWAYS_MS}).add(start_ms(one.since))
        return {site: sorted(some) for site, some in starts_ms.items()}

    @cached_property
    def _names(self) -> dict[str, dict[str | None, _NamesOfSource]]:
        names: dict[str, dict[str | None, _NamesOfSource]] = {}
        for one in reversed(self.sensors):
            addresses = [part for part in (one.source or "").split(",") if HARDWARE_ADDRESS.fullmatch(part)]
            for source in (one.source, *(WITH_ADDRESS + part for part in addresses)):
                of_source = names.setdefault(one.site, {}).setdefault(source, {})
                of_source.setdefault((one.device, one.topic), []).append((start_ms(one.since), one.name))
        return names

    @cached_property
    def _digest(self) -> bytes:
        """Readers hash and compare a mapping for each batch, and it may have tens of thousands of names."""
        return hashlib.sha256(self.model_dump_json().encode()).digest() + bytes(self.is_shipped)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicMapping) and self._digest == other._digest

    def __hash__(self) -> int:
        return hash(self._digest)

    def with_settings(self, **settings: Any) -> Self:
        """Return a changed copy, or raise `ConfigError`. `model_copy` would keep the cached properties."""
        return self.parse({name: getattr(self, name) for name in FIELDS} | settings)

    @classmethod
    def parse(cls, settings: Mapping[str, Any]) -> Self:
        """Check the settings of one mapping.

        Raises:
            ConfigError: a setting is unknown or wrong.
        """
        try:
            return cls.model_validate(settings)
        except ValidationError as error:
            raise _explained(error, settings) from None

    def to_dict(self) -> dict[str, Any]:
        """The settings that differ from their defaults, for JSON or TOML."""
        settings = self.model_dump(mode="json", exclude_defaults=True)
        return {
            name: one[0] if isinstance(one, list) and len(one) == 1 and name not in TABLES else one
            for name, one in settings.items()
        }

    @field_validator(
        "without", "columns", "device", "source", "not_source", "display_name", "name", "keep", "ignore", mode="before"
    )
    @classmethod
    def _allow_one(cls, given: object) -> object:
        return (given,) if isinstance(given, str) else given

    @field_validator("good", mode="before")
    @classmethod
    def _allow_codes(cls, given: object) -> object:
        codes = given if isinstance(given, list | tuple) else [given]
        return [str(one).lower() if isinstance(one, int) else one for one in codes]

    @field_validator("topic")
    @classmethod
    def _check_topic(cls, topic: str) -> str:
        try:
            check_topic_filter(topic)
        except MalformedPacketError as error:
            raise ValueError(str(error)) from None
        if topic.startswith(SHARE_PREFIX):
            raise ValueError(f"{topic!r} is a shared subscription: give only its filter")
        return topic

    @field_validator("records")
    @classmethod
    def _check_records(cls, text: str | None) -> str | None:
        if text is not None and reference(text).origin not in {"record", "payload"}:
            raise ValueError(f"{text!r} is not a path in the payload, such as $.items[*]")
        return text

    @field_validator("device", "name", "value", "value_names", "time", "time_offset", "time_step", "unit", "quality")
    @classmethod
    def _check_references(cls, given: Any, info: ValidationInfo) -> Any:
        for text in (given,) if isinstance(given, str) else given or ():
            if text != EVENT_TIME:
                reference(text)
            elif info.field_name != "time":
                raise ValueError(f"only the setting time can be {EVENT_TIME}")
        return given

    @field_validator("display_name")
    @classmethod
    def _check_display_name(cls, texts: tuple[str, ...]) -> tuple[str, ...]:
        for text in texts:
            name_place(text)
        return texts

    @field_validator("source")
    @classmethod
    def _check_source(cls, texts: tuple[str, ...]) -> tuple[str, ...]:
        if NO_PLACE in texts and len(texts) > 1:
            raise ValueError(f"{NO_PLACE} says that there is no source, so it can't stand beside a path")
        for text in texts:
            if text != NO_PLACE and reference(text).origin not in {"record", "payload"}:
                raise ValueError(f"{text!r} is not a path in the payload, such as id or $..id. Give it as device")
        return texts

    @field_validator("fields", "sensors", mode="before")
    @classmethod
    def _check_tables(cls, given: object) -> object:
        if isinstance(given, list | tuple):
            return given
        raise ValueError("give a list of tables that each have a name. In TOML, their headings have double brackets")

    @field_validator("fields")
    @classmethod
    def _check_fields(cls, fields: tuple[FieldMeaning, ...]) -> tuple[FieldMeaning, ...]:
        by_scope: dict[object, FieldMeaning] = {}
        for one in fields:
            if by_scope.setdefault(one.scope, one) is not one:
                raise ValueError(f"{one.name!r} is declared twice: put its settings into one entry")
        return fields

    @field_validator("sensors")
    @classmethod
    def _check_sensors(cls, sensors: tuple[NamedSensor, ...], info: ValidationInfo) -> tuple[NamedSensor, ...]:
        topic_filter = info.data.get("topic", "#")
        unique: dict[object, NamedSensor] = {}
        for one in sensors:
            if one.topic is not None and not covers(topic_filter, one.topic):
                raise ValueError(f"the topic {one.topic!r} of {one.name!r} does not match the filter {topic_filter!r}")
            if (first := unique.setdefault(one.scope, one)).name != one.name:
                raise ValueError(f"one sensor at {one.site!r} can't be named both {first.name!r} and {one.name!r}")
        return tuple(unique.values())

    @field_validator("time_zone")
    @classmethod
    def _check_zone(cls, name: str | None) -> str | None:
        try:
            return name and ZoneInfo(name).key
        except ZoneInfoNotFoundError, ValueError, OSError:
            raise ValueError(f"{name!r} is not a time zone, such as Europe/Berlin or UTC") from None

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        check_without(self.without, TopicMapping.model_fields.keys() - _SCOPE)
        if self.good and self.quality_codes:
            raise ValueError("good replaces quality_codes, so give only one of them")
        if self.separator and self.separator in '"\r\n':
            raise ValueError("separator can't be a quote or a line break")
        return self


FIELDS: Final = tuple(TopicMapping.model_fields)
TABLES: Final[dict[str, type[BaseModel]]] = {"fields": FieldMeaning, "sensors": NamedSensor}
"""The settings that are lists of entries, each with a name and settings of its own."""


class _Shipped(TopicMapping):
    is_shipped = True


class _Combined(TopicMapping):
    """The settings of several mappings. Its `fields` and `sensors` are only the narrowest, so that none is copied."""

    combined: tuple[TopicMapping, ...]

    @property
    def layers(self) -> tuple[TopicMapping, ...]:
        return self.combined

    @cached_property
    def _digest(self) -> bytes:
        return b"".join(one._digest for one in self.layers)


class _CombinedShipped(_Combined):
    is_shipped = True


def _givers(layers: Iterable[TopicMapping], setting: str) -> list[TopicMapping]:
    givers = []
    for one in layers:
        givers += [one] if setting in one.settings_used else []
        if setting in one.without or (setting == "good" and one.quality_codes):  # each replaces the other
            break
    return givers


def _combined(layers: Sequence[TopicMapping]) -> TopicMapping | None:
    """The result is not checked. A setting that lacks its companion has no effect, or gives a problem for an event."""
    if len(layers) < 2:
        return next(iter(layers), None)
    used = {name for one in layers for name in one.settings_used}
    settings = {name: getattr(one, name) for name in used for one in _givers(layers, name)[:1]}
    kind = _CombinedShipped if all(one.is_shipped for one in layers) else _Combined
    return kind.model_construct(topic=layers[0].topic, combined=tuple(layers), **settings)


def _explained(error: ValidationError, settings: Mapping[str, Any]) -> ConfigError:
    first = error.errors()[0]
    path, owner, known = [str(part) for part in first["loc"][:1]], "a mapping", FIELDS
    reason = first["msg"].removeprefix("Value error, ")
    hint = "`tidegate manual reference/mapping-settings` lists the settings of a mapping"
    match first["loc"]:
        case (str(table), int(index), *inner) if table in TABLES:
            entry, owner, known = settings[table][index], "the entry", tuple(TABLES[table].model_fields)
            path.append(repr(entry["name"]) if isinstance(entry, dict) and "name" in entry else f"entry {index + 1}")
            path += map(str, inner[:1])
            hint = f"the settings of an entry are {', '.join(known)}"
    if first["type"] == "extra_forbidden":
        reason = f"{owner} has no such setting"
        hint = "".join(f"did you mean {one}?" for one in difflib.get_close_matches(path[-1], known, 1)) or hint
    return ConfigError(": ".join([*path, reason]), hint=hint)


class TopicMappings:
    """All mappings of a gateway. Of two mappings with the same filter, the later one counts."""

    def __init__(self, mappings: Iterable[TopicMapping] = (), unknown: Mapping[str, str] | None = None) -> None:
        self.unknown = unknown or {}
        """The filters whose mapping the reader can't get, each with the reason and the next step."""
        by_filter = {mapping.topic: mapping for mapping in mappings}
        self._mappings = tuple(by_filter[topic] for topic in sorted(by_filter))
        self._tree = TopicTree[TopicMapping]()
        for one in self._mappings:
            self._tree.set(one.topic, one)
        self._found: dict[str, TopicMapping | None] = {}
        self._by_layers: dict[tuple[TopicMapping, ...], TopicMapping | None] = {}

    def why_unknown(self, topic: str) -> str | None:
        """Return why a topic's events have no values, if a mapping that can't be read may apply to them."""
        matching = (why for one, why in self.unknown.items() if covers(one, topic))
        return self.unknown.get(WHOLE_GATEWAY) or next(matching, None)

    def find(self, topic: str) -> TopicMapping | None:
        """Return the settings for a topic: those of all mappings that match it, of which the narrowest wins."""
        try:
            return self._found[topic]
        except KeyError:
            layers = self._layers(topic)
        if max(len(self._found), len(self._by_layers)) >= _REMEMBERED_TOPICS_MAX:
            self._found, self._by_layers = {}, {}
        found = self._by_layers[layers] = self._by_layers.get(layers) or _combined(layers)
        if len(topic) <= _REMEMBERED_TOPIC_CHARS_MAX:
            self._found[topic] = found
        return found

    def _layers(self, topic: str) -> tuple[TopicMapping, ...]:
        """The `per_client` of `#` reaches every topic, also below a mapping that does not inherit, and `$SYS/load`."""
        layers = []
        for one in self._matching(topic):
            layers.append(one)
            if not one.inherit:
                break
        if (widest := self._tree.get(WHOLE_GATEWAY)) and widest.per_client is not None and widest not in layers:
            layers.append(TopicMapping(topic=WHOLE_GATEWAY, per_client=widest.per_client))
        return *layers, *shipped_mappings()._matching(topic)

    def _matching(self, topic: str) -> list[TopicMapping]:
        return sorted(self._tree.matching(topic), key=precedence)

    @cached_property
    def named_sources(self) -> dict[tuple[str, str], tuple[str, ...]]:
        """By site and name: the sources and devices of a sensor and of its replacements."""
        named: dict[tuple[str, str], tuple[str, ...]] = {}
        for one in (one for mapping in self._mappings for one in mapping.sensors):
            named[one.site, one.name] = (*named.get((one.site, one.name), ()), one.source or one.device or one.name)
        return named

    def __iter__(self) -> Iterator[TopicMapping]:
        return iter(self._mappings)

    def __len__(self) -> int:
        return len(self._mappings)

    def __bool__(self) -> bool:
        return bool(self._mappings or self.unknown)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TopicMappings) and (self._mappings, self.unknown) == (other._mappings, other.unknown)

    def __hash__(self) -> int:
        return hash(self._mappings)

    def __reduce__(self) -> tuple[type[TopicMappings], tuple[object, ...]]:
        return TopicMappings, (self._mappings, self.unknown)

    def __repr__(self) -> str:
        return f"TopicMappings({list(self._mappings)!r})"


_NO_MAPPINGS: Final = TopicMappings()


@cache
def shipped_mappings() -> TopicMappings:
    """Return the mappings for the default topics of common devices. They lie below all those of a gateway."""
    document = tomllib.loads(Path(__file__).with_name("shipped_mappings.toml").read_text())
    return TopicMappings(map(_Shipped.parse, document["mapping"]))


def mapping_for(topic: str, mappings: TopicMappings | None) -> TopicMapping | None:
    """Return the settings that apply to a topic, also on a gateway without mappings."""
    return (_NO_MAPPINGS if mappings is None else mappings).find(topic)


def precedence(mapping: TopicMapping) -> list[int]:
    """At the first level in which two filters differ, a name comes before `+`, and `+` before `#`."""
    return [{"+": 1, "#": 2}.get(level, 0) for level in mapping.topic.split("/")]
