"""Keeps the Sparkplug births of all sites, and finds the ones that were valid when an event was published.

Bridges copy each birth into `BIRTHS_STREAM` before they produce the batch that holds it. The copy has the payload and
the headers `edge`, `topic`, `sequence` and `received` of the event, and the header `stream`.
"""

from bisect import bisect_left
from collections import Counter
from operator import attrgetter
from typing import Final, NamedTuple

from tidegate_wire.sparkplug.topics import SparkplugTopic

BIRTHS_STREAM: Final = "tidegate.births"
HEADER_STREAM: Final = "stream"

ARCHIVE_BYTES_MAX: Final = 128 * 1024 * 1024
_OVERHEAD_BYTES: Final = 600
_SEQUENCE: Final = attrgetter("sequence")


class Published(NamedTuple):
    """A Sparkplug message as an edge stored it."""

    edge: str
    stream: str
    topic: SparkplugTopic
    sequence: int
    """The edge's number for the event in its stream, not Sparkplug's `seq`."""
    received_ms: int
    payload: bytes

    @property
    def node_id(self) -> tuple[str, str, str]:
        """Identifies the node across all sites."""
        return self.edge, self.topic.group, self.topic.node

    @property
    def size_bytes(self) -> int:
        """About how much memory this takes."""
        return _OVERHEAD_BYTES + len(self.payload) + sum(map(len, self.topic))


_Runs = list[list[Published]]
"""One node's births in one stream. Sequences rise within a run. An edge with a new disk starts a new run."""


class BirthArchive:
    """Holds births in memory. When it is full, the site that takes the most memory loses its oldest births."""

    def __init__(self, bytes_max: int = ARCHIVE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._edges: dict[str, dict[tuple[str, str], dict[str, _Runs]]] = {}
        self._sizes_bytes: Counter[str] = Counter()
        self._size_bytes = 0

    def add(self, birth: Published) -> None:
        """Take the next birth of `BIRTHS_STREAM`. A duplicate is ignored."""
        streams = self._edges.setdefault(birth.edge, {}).setdefault(birth.node_id[1:], {})
        runs = streams.setdefault(birth.stream, [[]])
        run = runs[-1]
        index = bisect_left(run, birth.sequence, key=_SEQUENCE)
        if index == len(run):
            run.append(birth)
        elif (run[index].sequence, run[index].received_ms) == (birth.sequence, birth.received_ms):
            return
        elif run[index].sequence > birth.sequence and birth.received_ms <= run[index].received_ms:
            run.insert(index, birth)  # the copy was written late
        else:
            runs.append([birth])
        self._count(birth.edge, birth.size_bytes)
        while self._size_bytes > self._bytes_max:
            self._shrink(max(self._sizes_bytes, key=self._sizes_bytes.__getitem__))

    def valid_at(self, event: Published) -> list[Published]:
        """Return the node's last NBIRTH before the event, and the DBIRTHs between the two, oldest first."""
        streams = self._edges.get(event.edge, {}).get(event.node_id[1:], {})
        births: list[Published] = []
        for stream, runs in streams.items():
            run = next((run for run in reversed(runs) if run[0].received_ms <= event.received_ms), runs[0])
            if stream == event.stream:
                births += _last_session(run, bisect_left(run, event.sequence, key=_SEQUENCE))
            else:  # sequences of different streams can't be compared
                births += _last_session(run, bisect_left(run, event.received_ms + 1, key=attrgetter("received_ms")))
        if len(streams) > 1:
            births.sort(key=lambda birth: (birth.received_ms, birth.topic.type != "NBIRTH"))
        return _last_session(births, len(births))

    def _count(self, edge: str, size_bytes: int) -> None:
        self._sizes_bytes[edge] += size_bytes
        self._size_bytes += size_bytes

    def _shrink(self, edge: str) -> None:
        """Drop the births that later ones replaced. If that frees less than a quarter, drop whole nodes too."""
        nodes, kept_bytes = self._edges[edge], 0
        for node, streams in reversed(list(nodes.items())):
            last = {stream: _last_session(runs[-1], len(runs[-1])) for stream, runs in streams.items()}
            size_bytes = sum(birth.size_bytes for births in last.values() for birth in births)
            if kept_bytes + size_bytes > self._sizes_bytes[edge] * 3 // 4:
                del nodes[node]
            else:
                nodes[node] = {stream: [births] for stream, births in last.items()}
                kept_bytes += size_bytes
        self._count(edge, kept_bytes - self._sizes_bytes[edge])


def _last_session(births: list[Published], end: int) -> list[Published]:
    """Return the last NBIRTH before index `end`, and each device's last DBIRTH after it."""
    found: dict[str, Published] = {}
    for index in reversed(range(end)):
        found.setdefault(births[index].topic.device, births[index])
        if births[index].topic.type == "NBIRTH":
            break
    return list(reversed(found.values()))
