"""Makes the events of one site, in their order."""

from tidegate import Event
from tidegate_values.mappings import TopicMapping, TopicMappings

START_MS = 1_760_000_000_000


def mappings_of(**settings):
    return TopicMappings([TopicMapping.parse({"topic": "#", **settings})])


class EventFactory:
    def __init__(self, **settings):
        self.sequence, self.now_ms, self.mappings = 0, START_MS, mappings_of(**settings) if settings else None

    def send(self, client="hub", *, topic="t", after_s=1, **payload):
        self.sequence += 1
        self.now_ms += round(1000 * after_s)
        place = {"edge": "shop", "topic": topic, "device": client, "sequence": self.sequence}
        return Event.of(payload or {"c": 1}, received=self.now_ms, mappings=self.mappings, **place)
