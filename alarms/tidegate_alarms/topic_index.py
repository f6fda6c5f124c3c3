"""Finds the MQTT topic filters that match a topic, without trying each. It does no I/O."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class TopicIndex:
    """A tree of filters' levels. Each filter has a number, and a set of numbers is an integer with these bits."""

    _bits: int = 0
    _children: dict[str, TopicIndex] = field(default_factory=dict)

    def add(self, topic_filter: str, number: int) -> None:
        """Add a valid filter."""
        node = self
        for level in topic_filter.split("/"):
            node = node._children.setdefault(level, TopicIndex())
        node._bits |= 1 << number

    def find(self, topic: str) -> int:
        """Return the numbers of the filters that match."""
        bits, nodes = 0, [self]
        for level in (*topic.split("/"), None):
            for node in nodes:
                bits |= node._children["#"]._bits if "#" in node._children else 0
                bits |= node._bits if level is None else 0
            nodes = [node._children[key] for node in nodes for key in {level, "+"} if key in node._children]
            if not nodes:
                break
        return bits
