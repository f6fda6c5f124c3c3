"""Selects the mappings that one reader's events need, and defines the records of that reader's copy. It does no I/O.

Nothing declares which sites and topics belong to a customer. So a copy records the sites and topics of the events in
the reader's streams, and holds only the mappings that match them. Each key is a JSON list:

    ["mapping", FILTER]       the mapping without the entries that name a site or a sensor
    ["entries", FILTER, SITE] those of its entries that concern one site
    ["topic", SITE, TOPIC]    the site has published to the topic, and the copy has all mappings for that
    ["more", SITE]            the site has more topics than a copy records

A `topic` record is written after the mappings for it. A reader that waits for that record before it delivers an event
can therefore never miss a mapping. Bridges and operators' commands all write the difference between what a copy has and
what it needs, so they need no lock. Sites have separate keys, so that two bridges don't overwrite each other.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any, Final

from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.mqtt.topics import TopicTree
from tidegate_wire.records import Record
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_TOPIC
from tidegate_wire.uplink.json_fields import UnreadableJsonError, from_json
from tidegate_wire.uplink.latest import LATEST_PREFIX

Origin = tuple[str, str]
"""The site and the topic of an event."""

SITE_BYTES_MAX: Final = 1024 * 1024
COPY_BYTES_MAX: Final = 32 * 1024 * 1024
"""Beyond these, a topic is recorded only if it needs a further mapping. A site has room for about 8,000 topics."""

_TOPIC_OVERHEAD_BYTES: Final = 100
_TABLES: Final = ("fields", "sensors")
_VERSIONS: Final = (1, 2, 3, 4)
"""A later format may name sites in other places, so it is not copied."""
_EDGE, _TOPIC = HEADER_EDGE.encode(), HEADER_TOPIC.encode()
_KEY_LENGTHS: Final = {"mapping": 2, "entries": 3, "topic": 3, "more": 2}

_Key = tuple[str, ...]


def origin_of(record: Record) -> Origin:
    """Return an event's site and topic, as the SDK decodes them."""
    headers = dict(reversed(record.headers))  # a later header of the same name is a device's
    site, topic = ((headers.get(name) or b"").decode(errors="backslashreplace") for name in (_EDGE, _TOPIC))
    return site, topic


def is_read_by(patterns: Iterable[str], stream: str) -> bool:
    """Whether a reader gets a stream's events, or its latest values. A prefix ends in *, and a deny begins with !."""
    stream = stream.removeprefix(LATEST_PREFIX)
    matching = [one for one in patterns if fnmatchcase(stream, one.removeprefix("!"))]
    return bool(matching) and not stream.startswith(OWN_PREFIXES) and not any(one.startswith("!") for one in matching)


def read_patterns(value: bytes | None) -> list[str]:
    """Decode a record of `tidegate.fleet.readers`. One that can't be read covers no stream."""
    return [one for one in _list(_object(value).get("streams")) if isinstance(one, str)]


def encode_patterns(patterns: Iterable[str]) -> bytes:
    """The reverse of `read_patterns`."""
    return _encode({"streams": sorted(patterns)})


class _Source:
    """One mapping of the gateway, divided into the part for all readers and the entries of each site."""

    def __init__(self, value: bytes) -> None:
        self.by_site: defaultdict[str | None, list[tuple[str, dict[str, Any]]]] = defaultdict(list)
        """The table and the entry. Under None are the fields that name a sensor, but not its site."""
        record = _object(value)
        settings = record.get("mapping")
        if record.get("version") not in _VERSIONS or not isinstance(settings, dict):
            self.shared = _encode({"version": None})  # the reader reports it as skipped
            return
        shared = {name: one for name, one in settings.items() if name not in _TABLES}
        for table in _TABLES:
            for entry in (one for one in _list(settings.get(table)) if isinstance(one, dict)):
                if (site := entry.get("site")) is not None:
                    self.by_site[str(site)].append((table, entry))
                elif table == "fields" and entry.get("sensor") is not None:
                    self.by_site[None].append((table, entry))
                elif table == "fields":
                    shared.setdefault(table, []).append(entry)
        copied = {"version": record["version"], "mapping": shared, "has_entries": any(map(settings.get, _TABLES))}
        self.shared = _encode(copied | ({"inherit": True} if record.get("inherit") else {}))

    def sensors(self, site: str, topics: set[str]) -> list[dict[str, Any]]:
        """Return the names of the sensors that may publish to these topics of a site."""
        named = ((one, _text(one.get("topic"))) for table, one in self.by_site.get(site, ()) if table == "sensors")
        return [one for one, topic in named if topic is None or topic in topics]

    def entries(self, site: str, topics: set[str], names: set[str]) -> bytes | None:
        """Return the record with the entries for a site's topics and named sensors, or None if there are none."""
        candidates = (one for key in (site, None) for table, one in self.by_site.get(key, ()) if table == "fields")
        fields = [one for one in candidates if one.get("sensor") is None or str(one["sensor"]) in names]
        sensors = self.sensors(site, topics)
        return _encode({"fields": fields, "sensors": sensors}) if fields or sensors else None

    def names_topic(self, site: str, topic: str) -> bool:
        """Whether an entry is for exactly this topic."""
        return any(one.get("topic") == topic for _, one in self.by_site.get(site, ()))


class GatewayMappings:
    """The records of `tidegate.mappings`."""

    def __init__(self) -> None:
        self.by_filter: dict[str, _Source] = {}
        self.revision = object()
        """It is replaced at each change."""
        self._filters = TopicTree[str]()

    def take(self, record: Record) -> None:
        """Apply the next record."""
        topic_filter = (record.key or b"").decode(errors="backslashreplace")
        if record.value is None:
            self.by_filter.pop(topic_filter, None)
            self._filters.remove(topic_filter)
        else:
            self.by_filter[topic_filter] = _Source(record.value)
            self._filters.set(topic_filter, topic_filter)
        self.revision = object()

    def clear(self) -> None:
        """Forget all records."""
        self.by_filter, self._filters, self.revision = {}, TopicTree(), object()

    def matching(self, topic: str) -> list[str]:
        """Return the filters that match a topic."""
        return self._filters.matching(topic)


class MappingCopy:
    """The records of one reader's copy."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget all records."""
        self.topics: dict[str, set[str]] = {}
        self.crowded: set[str] = set()
        """The sites with more topics than the copy records."""
        self._parts: dict[_Key, bytes] = {}
        self._site_bytes: defaultdict[str, int] = defaultdict(int)
        self._checked: set[str] = set()
        """The sites whose records were found right for `_revision` of the gateway's mappings."""
        self._revision: object = None

    def knows(self, site: str, topic: str) -> bool:
        """Whether the copy has all mappings for an event. It always has those for a record without site and topic."""
        return topic in self.topics.get(site, ()) or not (site or topic)

    def take(self, key: bytes | None, value: bytes | None) -> bool:
        """Apply the next record, and return whether it may have changed a mapping."""
        match parts := _decode_key(key):
            case ("topic", site, topic) if value is not None and not self.knows(site, topic):
                self.topics.setdefault(site, set()).add(topic)
                self._site_bytes[site] += len(topic) + _TOPIC_OVERHEAD_BYTES
                self._checked.discard(site)
            case ("more", site) if value is not None:
                self.crowded.add(site)
            case ("mapping" | "entries", _, *sites):
                self._checked.difference_update(sites)
                if value is None:
                    self._parts.pop(parts, None)
                else:
                    self._parts[parts] = value
                return True
        return False

    def mappings(self) -> dict[str, dict[str, Any]]:
        """Return each filter's record as `tidegate.mappings` would have it, with only the entries of this copy."""
        records = {key[1]: _object(value) for key, value in self._parts.items() if key[0] == "mapping"}
        tables: defaultdict[tuple[str, str], dict[bytes, object]] = defaultdict(dict)
        for key, value in self._parts.items():
            if key[0] == "entries":
                for table, entries in _object(value).items():
                    tables[key[1], table] |= {_encode(one): one for one in _list(entries)}
        for (topic_filter, table), unique in tables.items():
            if unique and isinstance(settings := records.get(topic_filter, {}).get("mapping"), dict):
                settings[table] = [*_list(settings.get(table)), *unique.values()]
        return records

    def changes(self, gateway: GatewayMappings, origins: Iterable[Origin] = ()) -> dict[str, bytes | None]:
        """Return the records to write, in order, so that the copy is right for its events and for further ones."""
        if self._revision is not gateway.revision:
            self._revision, self._checked = gateway.revision, set()
        added, crowded = self._admit(gateway, origins)
        sources = gateway.by_filter
        filters = {*gateway.matching(""), *(key[1] for key in self._parts if key[1] in sources)}
        needed: dict[_Key, bytes | None] = {}
        unchecked = (self.topics.keys() - self._checked) | added.keys()
        for site in sorted(unchecked):
            topics = self.topics.get(site, set()) | added.get(site, set())
            matching = {one for topic in topics for one in gateway.matching(topic)}
            names = {str(each.get("name")) for one in matching for each in sources[one].sensors(site, topics)}
            needed |= {("entries", one, site): sources[one].entries(site, topics, names) for one in sorted(matching)}
            filters |= matching
        needed |= {("mapping", one): sources[one].shared for one in sorted(filters)}
        needed |= {key: None for key in self._parts if key[1] not in sources}
        changed = {key: value for key, value in needed.items() if self._parts.get(key) != value}
        if not changed:
            self._checked |= unchecked
        changed |= {("topic", site, topic): b"1" for site, topics in added.items() for topic in sorted(topics)}
        changed |= {("more", site): b"1" for site in sorted(crowded - self.crowded)}
        return {_encode(key).decode(): value for key, value in changed.items()}

    def _admit(self, gateway: GatewayMappings, origins: Iterable[Origin]) -> tuple[dict[str, set[str]], set[str]]:
        """Return the topics to record for each site, and the sites that are beyond a limit."""
        added: dict[str, set[str]] = {}
        site_bytes, total_bytes = defaultdict(int, self._site_bytes), sum(self._site_bytes.values())
        filters_of: dict[str, set[str]] = {}
        for site, topic in origins:
            if self.knows(site, topic) or topic in added.get(site, ()):
                continue
            if site_bytes[site] >= SITE_BYTES_MAX or total_bytes >= COPY_BYTES_MAX:
                if site not in filters_of:
                    known = (*self.topics.get(site, ()), *added.get(site, ()))
                    filters_of[site] = {one for each in known for one in gateway.matching(each)}
                matching = gateway.matching(topic)
                is_named = any(gateway.by_filter[one].names_topic(site, topic) for one in matching)
                if filters_of[site].issuperset(matching) and not is_named:
                    continue
                filters_of[site].update(matching)
            added.setdefault(site, set()).add(topic)
            site_bytes[site] += len(topic) + _TOPIC_OVERHEAD_BYTES
            total_bytes += len(topic) + _TOPIC_OVERHEAD_BYTES
        return added, set(filters_of)


def _decode_key(key: bytes | None) -> _Key:
    with suppress(ValueError, RecursionError):
        parts = _list(json.loads(key or b""))
        if parts and all(isinstance(one, str) for one in parts) and _KEY_LENGTHS.get(parts[0]) == len(parts):
            return tuple(parts)
    return ()


def _encode(value: Mapping[str, Any] | Sequence[str]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _object(value: bytes | None) -> dict[str, Any]:
    try:
        return from_json(value or b"", "record")
    except UnreadableJsonError:
        return {}


def _list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _text(value: object) -> str | None:
    return None if value is None else str(value)
