"""Words each guess about a topic's sensors, with the mapping that settles it."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from tidegate.mappings import NO_PLACE
from tidegate.sensors.sender import Sender
from tidegate.sensors.turns import Turns, shortened
from tidegate.values.model import WHOLE_PAYLOAD, Source

_TOPIC_CHARS_MAX: Final = 200
_ESCAPED_BACKTICK: Final = "\\u0060"
_GENERATED: Final = re.compile(r"(?=[a-f]{0,2}[0-9])[0-9a-f]{3}|[0-9a-z]{16}", re.IGNORECASE)
_DOUBTED_KEY: Final = re.compile(r"(?:^|,)([^,=]+)=")
_PLAIN_KEY: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)


class Doubt(NamedTuple):
    """A guess about the sensors of a topic, and the mapping that settles it."""

    kind: Literal["ambiguous", "client_ids", "source", "clock"]
    detail: str
    """Whole sentences with the command. They may quote the names that a device has sent."""
    needs_attention: bool = True
    """If not, it only records a verdict, and ends an earlier doubt of its kind."""

    def about(self, edge: str, topic: str) -> str:
        """Return the detail after the site and the topic."""
        return f"Check the topic {topic[:_TOPIC_CHARS_MAX]!r} at {_quoted(edge)}. {self.detail}"


SEPARATED: Final = Doubt(
    "ambiguous", "The sensors that a field seemed to name have been separated.", needs_attention=False
)


def doubted_keys(doubt: str) -> list[str]:
    """Return the keys in a payload's `doubt`."""
    return _DOUBTED_KEY.findall(doubt)


def about_clients(turns: Turns, sender: Sender) -> Doubt:
    """Describe the verdict on client ids. Random ids are usual, but ids that a person has chosen may be a fleet."""
    if turns.split is not None:
        start = "Several clients share this topic, and each counts as a sensor. If they are one, run"
        return Doubt("client_ids", f"{start} {_command(sender, ['--no-per-client'])}.", needs_attention=False)
    names = [run.name for run in turns.runs]
    is_chosen = names.count(names[-1]) == 1 < len(names) and not any(map(_GENERATED.search, names))
    latest = " and ".join(map(_quoted, names[-2:])) if len(names) > 1 else "they"
    detail = (
        f"Client ids follow one another on this topic, so {latest} count as one sensor. If each is a sensor, run "
        f"{_command(sender, ['--per-client'])}. To confirm that they are one, give --no-per-client."
    )
    return Doubt("client_ids", detail, is_chosen or turns.is_contested)


def about_words(turns: Turns, sender: Sender, source: Source) -> Doubt:
    """Describe the verdict on the words in a source."""
    several = _source_options(_place(path) for path, _ in source.paths)
    one = _source_options(_place(path) for path, is_id in source.paths if is_id)
    if turns.split is not None:
        start = f"Texts such as {_quoted(sender.source)} keep taking turns, so each is a sensor. If they are one, run"
        return Doubt("source", f"{start} {_command(sender, one)}.", needs_attention=False)
    detail = (
        f"The payload has changed to {_quoted(sender.source)}, and still counts as the same sensor. If that text names "
        f"another one, run {_command(sender, several)}. If it does not, give {shlex.join(one)}."
    )
    return Doubt("source", detail, len(turns.runs) > 1)


def about_field(sender: Sender, source: Source, doubt: str) -> Doubt:
    """Describe a field that is no part of the source, and keeps returning."""
    known = [_place(path) for path, _ in source.paths]
    doubted = [f"$..{_place((key,))}" for key in doubted_keys(doubt)]  # it may be inside a list
    return Doubt(
        "ambiguous",
        f"The field in {_quoted(doubt)} keeps returning to earlier values, so it seems to name sensors, whose readings "
        f"are mixed. To separate them, run {_command(sender, _source_options([*known, *doubted]))}. "
        f"If it is one sensor, give {shlex.join(_source_options(known))}.",
    )


def about_topics(sender: Sender, topic: str) -> Doubt:
    """Describe a name that several topics with bare numbers use at the same time."""
    command = _command(sender._replace(topic=topic), ["--name", "$topic[-1]"])
    return Doubt(
        "ambiguous",
        f"Several topics keep sending the field {WHOLE_PAYLOAD} of {_quoted(sender.device)}, so they are mixed. "
        f"If they measure different things, run {command}, and the same for the other topics.",
    )


def _place(path: tuple[str, ...]) -> str:
    if all(map(_PLAIN_KEY.fullmatch, path)):
        return ".".join(path)
    return "".join(f"[{json.dumps(key).replace('`', _ESCAPED_BACKTICK)}]" for key in path)


def _source_options(places: Iterable[str]) -> list[str]:
    return [word for place in list(places) or [NO_PLACE] for word in ("--source", place)]


def _command(sender: Sender, options: list[str]) -> str:
    topic = sender.group[1]
    topic += "/#" if topic != sender.topic else ""
    is_typable = 0 < len(topic) <= _TOPIC_CHARS_MAX and topic.isprintable() and "`" not in topic and topic[0] != "-"
    return f"`tidegate mapping set {shlex.join([topic if is_typable else 'TOPIC', '--merge', *options])}`"


def _quoted(name: str) -> str:
    return repr(shortened(name))
