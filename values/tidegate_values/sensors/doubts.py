"""Words each of the advisor's reports, with the mapping that settles it.

A `Doubt` only advises. A `Mix` says that a series holds several sensors, and is the only report that withholds
anything. So the functions here that return a `Mix` are the list of the doubts that do.
"""

import json
import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from typing import Final, Literal, NamedTuple

from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.mapping_paths import name_pattern
from tidegate_values.mappings import LATEST_MS, NO_PLACE, TopicMapping
from tidegate_values.payloads.model import WHOLE_PAYLOAD, Source
from tidegate_values.sensors.joined import shortened
from tidegate_values.sensors.sender import Sender, node_topic

_TOPIC_CHARS_MAX: Final = 200
_ESCAPED_BACKTICK: Final = "\\u0060"
_PLAIN_KEY: Final = re.compile(r"[A-Za-z_]\w*|[0-9]+", re.ASCII)
_DOUBTED_FIELD: Final = re.compile(r"(?:^|,)([^,=]+)=([^,]*)")
_WITHHELD: Final = "Until that is settled, these readings have no summaries, and clear no alarm."

TOPIC: Final = "$topic"
CLIENT: Final = "$client"
CONNECTION: Final = "$connection"
"""What may tell the sensors of a `Mix` apart, if no field does."""

Path = tuple[str, ...]


class Doubt(NamedTuple):
    """Something that looks wrong about the sensors of a topic, and the mapping that settles it."""

    kind: Literal["ambiguous", "client_ids", "source", "clock", "quality", "records"]
    detail: str
    """Whole sentences with the command. They may quote the names that a device has sent."""
    needs_attention: bool = True
    """If not, it only records a fact, and ends an earlier doubt of its kind."""

    def about(self, edge: str, topic: str) -> str:
        """Return the detail after the site and the topic."""
        return f"Check the topic {topic[:_TOPIC_CHARS_MAX]!r} at {_quoted(edge)}. {self.detail}"


class Mix(NamedTuple):
    """Some fields of a sensor that hold several. Their summaries have no number, and their readings clear no alarm."""

    sender: Sender
    doubt: Doubt
    fields: tuple[str, ...]
    place: str
    """The name of the field that tells the sensors apart, or else `TOPIC`, `CLIENT` or `CONNECTION`."""
    known: tuple[str, ...] = ()
    """The paths of the sensor's source."""
    since_ms: int = ALWAYS_MS
    until_ms: int = LATEST_MS
    """If one id has replaced another: the time of the new one's first value, and that of the old one's last."""

    def is_in(self, first_ms: int, last_ms: int) -> bool:
        """Whether the values from one time to another, both included, may be from several sensors."""
        return first_ms <= self.until_ms and self.since_ms <= last_ms


class Turn(NamedTuple):
    """An event whose id has changed lately. It may belong to a `Mix`, also to one that is not certain yet."""

    fields: Collection[str]
    content: str
    earlier: str
    """The id, and that of the event before if it was another one."""
    is_known: bool
    """Whether that other one has returned before, or has been steady."""
    is_likely: bool
    """Whether so far nothing speaks against several sensors."""


def verdict_on(place: str, known: Collection[str], mapping: TopicMapping | None) -> str:
    """Return what a topic's mapping says about a `Mix`.

    That is `open`, `one` for one sensor, `apart` if a remap can separate the stored values, or `past` if nothing can.
    """
    if mapping is None:
        return "open"
    is_by_client = place in {CLIENT, CONNECTION}
    if is_by_client and mapping.settles_clients:
        return "one" if not mapping.per_client else "apart" if place == CLIENT else "past"
    is_separated = mapping.declares_source and not (mapping.source and {*mapping.source} <= {*known, NO_PLACE})
    if is_separated or re.split("[./]", place)[-1] in re.findall(r"[$\w]+", " ".join(mapping.name)):
        return "apart"
    return "one" if (mapping.source and not is_by_client) or name_pattern(mapping.not_source).match(place) else "open"


def fields_in(doubt: str) -> dict[str, str]:
    """Return the contents of a payload's `doubt` by their keys."""
    return dict(_DOUBTED_FIELD.findall(doubt))


SEVERAL_CLIENTS: Final = Doubt(
    "client_ids", "Several clients share this topic, and each is a sensor.", needs_attention=False
)
SOURCES_RETURN: Final = Doubt(
    "source", "The topic carries several sensors, whose sources keep returning.", needs_attention=False
)
RECORDS_RETURN: Final = Doubt("records", "The names of the topic's records keep returning.", needs_attention=False)


def about_following_ids(earlier: Sender, sender: Sender) -> Doubt:
    """Describe client ids that are apart, and of which each began after the one before it."""
    start = (
        f"The client id {_quoted(sender.device)} has followed {_quoted(earlier.device)}, and counts as another sensor."
    )
    return _about_clients(start, sender)


def about_alternating_ids(earlier: Sender, sender: Sender, source: Source, fields: tuple[str, ...]) -> Mix:
    """Describe client ids that count as one device, although they publish side by side."""
    detail = (
        f"The client ids {_quoted(earlier.device)} and {_quoted(sender.device)} alternate, but count as one sensor. "
        f"{_WITHHELD} If each is a sensor, run {_command(sender, ['--per-client'])}. "
        "If they are one, give --no-per-client."
    )
    return Mix(sender, Doubt("client_ids", detail), fields, CLIENT, _places(source))


def about_connections(sender: Sender, source: Source, fields: tuple[str, ...]) -> Mix:
    """Describe devices that take a new random client id for each message."""
    detail = (
        f"Each message has a new client id, and the readings seem to come from several devices in turn. {_WITHHELD} "
        f"If there are several, give each a fixed client id, and then run {_command(sender, ['--per-client'])}. "
        "If it is one, give --no-per-client."
    )
    return Mix(sender, Doubt("client_ids", detail), fields, CONNECTION, _places(source))


def about_joined_ids(sender: Sender, first: str) -> Doubt:
    """Describe client ids that version 0.5.0 has joined."""
    start = f"Version 0.5.0 has joined this topic's client ids under {_quoted(first)}, and they stay one sensor here."
    return _about_clients(start, sender)


def about_joined_words(sender: Sender, source: Source) -> Doubt:
    """Describe words that version 0.5.0 has joined."""
    start = f"Version 0.5.0 has joined {_quoted(sender.source)} with other sources, and they stay one sensor here."
    return _about_source(start, sender, [path for path, is_id in source.paths if is_id], source)


def about_joined_to_id(sender: Sender, source: str) -> Doubt:
    """Describe payloads without an id, which an earlier version has given to the topic's only source."""
    return Doubt(
        "source",
        f"An earlier version has joined this topic's payloads without an id to {_quoted(source)}, and they stay one "
        f"sensor here. If they are one, run {_command(sender, _source_options([]))}. If they are two, give --source "
        "with the field of that id.",
    )


def about_word(earlier: Sender, sender: Sender, source: Source, kept: Sequence[Path]) -> Doubt:
    """Describe two sources that differ in a word, or in an optional part. `kept` leads to the parts that both have."""
    first, second = (_quoted(one.source) if one.source else "no source" for one in (earlier, sender))
    return _about_source(f"Payloads with {first} and with {second} count as two sensors.", sender, kept, source)


def about_new_sources(sender: Sender, source: Source, kept: Sequence[Path]) -> Doubt:
    """Describe a source that may be the id of its message."""
    start = (
        f"So far, nearly every message has had a new source, such as {_quoted(sender.source)}, and each is a sensor."
    )
    return _about_source(start, sender, kept, source)


def _about_clients(start: str, sender: Sender) -> Doubt:
    settle = f"If they are one, run {_command(sender, ['--no-per-client'])}. If each is a sensor, give --per-client."
    return Doubt("client_ids", f"{start} {settle}")


def _about_source(start: str, sender: Sender, kept: Sequence[Path], source: Source) -> Doubt:
    one, several = _source_options(map(place_of, kept)), _source_options(_places(source))
    settle = f"If they are one, run {_command(sender, one)}. If each is a sensor, give {shlex.join(several)}."
    return Doubt("source", f"{start} {settle}")


def about_new_records(sender: Sender, name: str) -> Doubt:
    """Describe records whose name has a part that may count messages."""
    return Doubt(
        "records",
        f"So far, nearly every message has had a new field, such as {_quoted(name)}, so each has a series of its own. "
        f"To say what names a record, run {_command(sender, ['--records', 'PATH', '--name', 'KEY'])}.",
    )


def about_field(
    sender: Sender,
    source: Source,
    text: str,
    places: Sequence[str],
    replaced: tuple[str, int, int] | None,
    *,
    unrelated: str,
) -> Mix:
    """Describe a field that is no part of the source. If it does not return, `replaced` has its earlier content.

    `unrelated` is a reading of another sensor in the payload. A source would split it, and falsify a counter's sum.
    """
    known = _places(source)
    one, several = _source_options(known), _source_options([*known, *places])
    settle = (
        f"No mapping separates them without splitting {_quoted(unrelated)} too, so several sensors need topics of "
        f"their own. Only if they measure the same thing, run {_command(sender, one)}."
        if unrelated
        else f"Unless the payload also has an unrelated counter, separate them with {_command(sender, several)}. "
        f"If it is one sensor, give {shlex.join(one)}."
    )
    how = f"has replaced {_quoted(replaced[0])}" if replaced else "keeps returning to earlier values"
    detail = (
        f"The field in {_quoted(text)} {how}, so it seems to name sensors, whose readings are mixed. {_WITHHELD} "
        f"{settle}"
    )
    return Mix(sender, Doubt("ambiguous", detail), (), "", known, *(replaced[1:] if replaced else ()))


def about_topics(sender: Sender, name: str) -> Mix:
    """Describe a name that several topics with bare numbers use at the same time."""
    detail = (
        f"Several topics keep sending the field {WHOLE_PAYLOAD} of {_quoted(name)}, so they are mixed. {_WITHHELD} "
        f"If they measure different things, run {_command(sender, ['--name', f'{TOPIC}[-1]'])}, and the same for the "
        f"other topics. If not, give {shlex.join(_source_options([]))}."
    )
    return Mix(sender, Doubt("ambiguous", detail), (WHOLE_PAYLOAD,), TOPIC)


def about_quality(sender: Sender, key: str, name: str) -> Doubt:
    """Describe a number that the built-in rules have blanked."""
    return Doubt(
        "quality",
        f"The field {_quoted(name)} has no number, because {_quoted(key)} is read as its quality. If that is right, "
        f"run {_command(sender, ['--quality', place_of(tuple(key.split('.')))])}. "
        """If the numbers are valid, give --quality "'good'".""",
    )


def _places(source: Source) -> tuple[str, ...]:
    return tuple(place_of(path) for path, _ in source.paths)


def place_of(path: Path) -> str:
    """Write the keys that lead to a field as a mapping does."""
    if all(map(_PLAIN_KEY.fullmatch, path)):
        return ".".join(path)
    return "".join(f"[{json.dumps(key).replace('`', _ESCAPED_BACKTICK)}]" for key in path)


def _source_options(places: Iterable[str]) -> list[str]:
    return [word for place in list(places) or [NO_PLACE] for word in ("--source", place)]


def _command(sender: Sender, options: list[str]) -> str:
    topic = node_topic(sender.topic)
    topic += "/#" if topic != sender.topic else ""
    is_typable = 0 < len(topic) <= _TOPIC_CHARS_MAX and topic.isprintable() and "`" not in topic and topic[0] != "-"
    return f"`tidegate mapping set {shlex.join([topic if is_typable else 'TOPIC', *options])}`"


def _quoted(name: str) -> str:
    return repr(shortened(name))
