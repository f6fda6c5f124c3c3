"""Builds and parses the uplink's topics, `tidegate/v1/{edge}/{kind}`."""

import hashlib
import re
from enum import StrEnum
from typing import Final

PREFIX: Final = "tidegate/v1"

ROLL_CALL: Final = f"{PREFIX}/_all/welcome"
"""The topic on which bridges ask all edges at a broker for a new handshake.

No edge can have this name, and a broker that lets a bridge answer any edge also lets it publish here.
"""

CLIENT_ID_MAX_LENGTH: Final = 128
"""The longest client id that AWS IoT Core accepts."""

EDGE_ID_MAX_LENGTH: Final = 128
"""Keeps every uplink topic short of 200 bytes, and an edge's id readable in a table."""

_EDGE_ID = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{EDGE_ID_MAX_LENGTH - 1}}}")


class UplinkKind(StrEnum):
    """The kind of an uplink message, which is the last level of its topic."""

    HELLO = "hello"
    WELCOME = "welcome"
    BATCH = "batch"
    ACK = "ack"
    STATUS_REPORT = "presence"
    CONFIG = "config"
    COMMAND = "command"
    POLL = "poll"
    CHECK = "check"


FROM_EDGE: Final = (UplinkKind.HELLO, UplinkKind.BATCH, UplinkKind.STATUS_REPORT, UplinkKind.POLL)
FROM_DIRECT_EDGE: Final = (*FROM_EDGE, UplinkKind.CHECK)
"""What an edge may send when no other broker is in between."""
TO_EDGE: Final = (UplinkKind.WELCOME, UplinkKind.ACK, UplinkKind.CONFIG, UplinkKind.COMMAND)

_KINDS: Final = {kind.value: kind for kind in UplinkKind}
_TOPIC: Final = re.compile(f"{PREFIX}/({_EDGE_ID.pattern})/({'|'.join(_KINDS)})")


def is_edge_id(text: str) -> bool:
    """Whether `text` may name an edge: a letter or digit, then letters, digits, `.`, `_`, `-`; at most 128."""
    return _EDGE_ID.fullmatch(text) is not None


def topic(edge: str, kind: UplinkKind) -> str:
    """The topic on which `edge` and its bridge exchange `kind`."""
    assert is_edge_id(edge), edge
    return f"{PREFIX}/{edge}/" + kind


def filter_for(kind: UplinkKind) -> str:
    """The topic filter that matches `kind` of every edge."""
    return f"{PREFIX}/+/{kind.value}"


def parse_topic(text: str) -> tuple[str, UplinkKind] | None:
    """The edge and kind an uplink topic names; None if it is not an uplink topic."""
    match = _TOPIC.fullmatch(text)
    return None if match is None else (match[1], _KINDS[match[2]])


def client_id(edge: str) -> str:
    """The MQTT client id of an edge's uplink; the end of a very long id is replaced by a digest."""
    whole = f"tidegate-edge-{edge}"
    if len(whole) <= CLIENT_ID_MAX_LENGTH:
        return whole
    digest = f":{hashlib.sha256(edge.encode()).hexdigest()[:32]}"
    return whole[: CLIENT_ID_MAX_LENGTH - len(digest)] + digest
