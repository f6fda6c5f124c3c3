"""Decides from the last record of `tidegate.moves` on each cluster whether a move may run, and how. No I/O."""

from __future__ import annotations

from enum import Enum, auto

from tidegate_wire.errors import RefusedError
from tidegate_wire.moves import MoveRecord, Step


class Destination(Enum):
    """What the new cluster is to this gateway."""

    UNKNOWN = auto()
    """Nothing says that state on it belongs to this gateway."""
    FORMER = auto()
    """The gateway has left it, or has begun to move there. Its state is an older copy, which no bridge changes."""
    CURRENT = auto()
    """The gateway has already moved there. Its state is newer than the old cluster's, and must not be replaced."""


def gateway_of(old_id: str, old_last: MoveRecord | None) -> str:
    """Return the id of the gateway that uses the old cluster."""
    return old_id if old_last is None else old_last.gateway


def judge(old_id: str, old_last: MoveRecord | None, new_id: str, new_last: MoveRecord | None) -> Destination:
    """Classify the new cluster.

    Raises:
        RefusedError: the old cluster does not have the gateway's newest state.
    """
    is_former = new_last is not None and new_last.gateway == gateway_of(old_id, old_last) and new_last.closes(new_id)
    if old_last is not None and old_last.closes(old_id):
        if old_last.new_cluster == old_id:
            raise RefusedError(
                "an earlier move to the old cluster is not finished, so it has only part of the gateway's state",
                hint="finish that move first, by running its command again",
            )
        if old_last.step is Step.FINISHED:
            if old_last.new_cluster != new_id:
                raise _moved_on(old_last)
            if new_last is not None and not new_last.closes(new_id):
                return Destination.CURRENT
            if new_last is not None and new_last.old_cluster != old_id:
                raise _moved_on(new_last)
    return Destination.FORMER if is_former else Destination.UNKNOWN


def _moved_on(last: MoveRecord) -> RefusedError:
    return RefusedError(
        f"the old cluster's state is outdated, because the gateway has since moved to {last.new_address}",
        hint="move the gateway from the cluster that it uses now",
    )
