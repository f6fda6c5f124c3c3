"""Words each of the advisor's reports, with the mapping that settles it."""

import json
import re
import shlex
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

from tidegate_values.mappings import NO_PLACE
from tidegate_values.payloads.model import WHOLE_PAYLOAD, Source
from tidegate_values.sensors.joined import shortened
from tidegate_values.sensors.sender import Sender, node_topic

_TOPIC_CHARS_MAX: Final = 200
_ESCAPED_BACKTICK: Final = "\\u0060"
_PLAIN_KEY: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)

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


SEVERAL_CLIENTS: Final = Doubt(
    "client_ids", "Several clients share this topic, and each is a sensor.", needs_attention=False
)
SOURCES_RETURN: Final = Doubt(
    "source", "The topic carries several sensors, whose sources keep returning.", needs_attention=False
)
RECORDS_RETURN: Final = Doubt("records", "The names of the topic's records keep returning.", needs_attention=False)


def about_following_ids(earlier: Sender, sender: Sender) -> Doubt:
    """Describe client ids that are apart, and of which each began after the one before it."""
    return Doubt(
        "client_ids",
        f"The client id {_quoted(sender.device)} has followed {_quoted(earlier.device)}, and counts as another sensor. "
        f"If they are one, run {_command(sender, ['--no-per-client'])}. If each is a sensor, give --per-client.",
    )


def about_alternating_ids(earlier: Sender, sender: Sender) -> Doubt:
    """Describe client ids that count as one device, although they publish side by side."""
    return Doubt(
        "client_ids",
        f"The client ids {_quoted(earlier.device)} and {_quoted(sender.device)} alternate, but count as one sensor. "
        f"If each is a sensor, run {_command(sender, ['--per-client'])}. If they are one, give --no-per-client.",
    )


def about_joined_ids(sender: Sender, first: str) -> Doubt:
    """Describe client ids that version 0.5.0 has joined."""
    return Doubt(
        "client_ids",
        f"Version 0.5.0 has joined this topic's client ids under {_quoted(first)}, and they stay one sensor here. "
        f"If they are one, run {_command(sender, ['--no-per-client'])}. If each is a sensor, give --per-client.",
    )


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


def _about_source(start: str, sender: Sender, kept: Sequence[Path], source: Source) -> Doubt:
    one, several = _source_options(map(_place, kept)), _source_options(_place(path) for path, _ in source.paths)
    settle = f"If they are one, run {_command(sender, one)}. If each is a sensor, give {shlex.join(several)}."
    return Doubt("source", f"{start} {settle}")


def about_new_records(sender: Sender, name: str) -> Doubt:
    """Describe records whose name has a part that may count messages."""
    return Doubt(
        "records",
        f"So far, nearly every message has had a new field, such as {_quoted(name)}, so each has a series of its own. "
        f"To say what names a record, run {_command(sender, ['--records', 'PATH', '--name', 'KEY'])}.",
    )


def about_field(sender: Sender, source: Source, text: str, paths: Iterable[Path]) -> Doubt:
    """Describe fields that are no part of the source, and keep returning. A path of one key may be inside a list."""
    known = [_place(path) for path, _ in source.paths]
    doubted = [f"$..{_place(path)}" if len(path) == 1 else _place(path) for path in paths]
    return Doubt(
        "ambiguous",
        f"The field in {_quoted(text)} keeps returning to earlier values, so it seems to name sensors, whose readings "
        f"are mixed. To separate them, run {_command(sender, _source_options([*known, *doubted]))}. "
        f"If it is one sensor, give {shlex.join(_source_options(known))}.",
    )


def about_topics(sender: Sender, name: str) -> Doubt:
    """Describe a name that several topics with bare numbers use at the same time."""
    return Doubt(
        "ambiguous",
        f"Several topics keep sending the field {WHOLE_PAYLOAD} of {_quoted(name)}, so they are mixed. If they measure "
        f"different things, run {_command(sender, ['--name', '$topic[-1]'])}, and the same for the other topics.",
    )


def about_quality(sender: Sender, key: str, name: str) -> Doubt:
    """Describe a number that the built-in rules have blanked."""
    return Doubt(
        "quality",
        f"The field {_quoted(name)} has no number, because {_quoted(key)} is read as its quality. If that is right, "
        f"run {_command(sender, ['--quality', _place(tuple(key.split('.')))])}. "
        """If the numbers are valid, give --quality "'good'".""",
    )


def _place(path: Path) -> str:
    if all(map(_PLAIN_KEY.fullmatch, path)):
        return ".".join(path)
    return "".join(f"[{json.dumps(key).replace('`', _ESCAPED_BACKTICK)}]" for key in path)


def _source_options(places: Iterable[str]) -> list[str]:
    return [word for place in list(places) or [NO_PLACE] for word in ("--source", place)]


def _command(sender: Sender, options: list[str]) -> str:
    topic = node_topic(sender.topic)
    topic += "/#" if topic != sender.topic else ""
    is_typable = 0 < len(topic) <= _TOPIC_CHARS_MAX and topic.isprintable() and "`" not in topic and topic[0] != "-"
    return f"`tidegate mapping set {shlex.join([topic if is_typable else 'TOPIC', '--merge', *options])}`"


def _quoted(name: str) -> str:
    return repr(shortened(name))
