"""Parses Sparkplug B topics: `spBv1.0/GROUP/TYPE/NODE[/DEVICE]`."""

from typing import Final, NamedTuple

PREFIX: Final = "spBv1.0/"

_LEVELS: Final = dict.fromkeys(("NBIRTH", "NDATA", "NDEATH", "NCMD"), 4) | dict.fromkeys(
    ("DBIRTH", "DDATA", "DDEATH", "DCMD"), 5
)


class SparkplugTopic(NamedTuple):
    """The parts of a topic. `device` is empty in a node's own topics."""

    group: str
    type: str
    node: str
    device: str = ""

    def __str__(self) -> str:
        return PREFIX + "/".join(filter(None, self))

    @property
    def is_birth(self) -> bool:
        """Whether the type is NBIRTH or DBIRTH."""
        return self.type.endswith("BIRTH")


def parse_topic(topic: str) -> SparkplugTopic | None:
    """Return None unless the topic carries a protobuf payload. A host's STATE message is JSON, so it gives None."""
    if not topic.startswith(PREFIX):
        return None
    levels = topic.split("/", 5)
    if len(levels) < 4 or _LEVELS.get(levels[2]) != len(levels) or not all(levels):
        return None
    return SparkplugTopic(*levels[1:])
