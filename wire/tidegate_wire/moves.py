"""Defines the records of `tidegate.moves`, which say whether a gateway may use a cluster. No I/O.

`tidegate cluster move` writes each step to both clusters. A cluster's last record decides: bridges may not use a
cluster that the gateway has left, or one that is only half filled.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings, to_json

MOVES_STREAM: Final = "tidegate.moves"
MOVES_POLL_S: Final = 1.0
"""How often a bridge reads the stream."""


class Step(StrEnum):
    """How far a move has progressed."""

    STARTED = "started"
    FINISHED = "finished"
    REOPENED = "reopened"
    """An operator has put the cluster with this record back into service, without copying anything."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveRecord:
    """One step of a move."""

    gateway: str
    """Identifies the gateway across all its moves. It is the id of the first cluster that it left."""
    step: Step
    old_cluster: str
    new_cluster: str
    new_address: str
    restored_ms: int = 0
    """When a cluster that held the commands was last restored from a backup, so that older outcomes may be missing."""
    earlier_clusters: tuple[str, ...] = ()
    """The clusters that the gateway had left before `old_cluster`."""

    @property
    def former_clusters(self) -> tuple[str, ...]:
        """The clusters that the gateway has left as planned. Edges do not resend what those have acknowledged."""
        left = (self.old_cluster,) if self.step is Step.FINISHED else ()
        return tuple(dict.fromkeys((*self.earlier_clusters, *left)))

    def closes(self, cluster: str) -> bool:
        """Whether bridges must stay off the cluster with this id, if this is its last record."""
        if cluster == self.old_cluster:
            return self.step is not Step.REOPENED
        return cluster == self.new_cluster and self.step is Step.STARTED

    def describe(self) -> str:
        """Say why a cluster is closed."""
        if self.step is Step.FINISHED:
            return f"the gateway has moved from this cluster to {self.new_address}"
        return f"the gateway's move to {self.new_address} is not finished"

    def encode(self) -> bytes:
        """Return the record's value."""
        return to_json(asdict(self))

    @classmethod
    def last_of(cls, values: Iterable[bytes | None]) -> Self | None:
        """Return the last readable record among a stream's values."""
        for value in reversed(list(values)):
            with suppress(UplinkMessageError, ValueError):
                fields = from_json(value or b"", "move")
                return cls(
                    **{
                        name: get(fields, name, str)
                        for name in ("gateway", "old_cluster", "new_cluster", "new_address")
                    },
                    step=Step(get(fields, "step", str)),
                    restored_ms=get(fields, "restored_ms", int, 0),
                    earlier_clusters=tuple(strings(get(fields, "earlier_clusters", list, []), "earlier_clusters")),
                )
        return None
